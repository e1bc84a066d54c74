"""Embedding table throughput with Adagrad, compared with torch's `nn.EmbeddingBag` in alternating rounds.

    python -m benchmarks.embeddings                                  # server side only, then end to end
    python -m benchmarks.embeddings --columns 64
    python -m benchmarks.embeddings --grow 100_000_000 --rowwise     # time per row and longest pause during growth

A step looks up 4096 x 26 ids and updates their rows. Rates are lookups with update per second on one thread, from the
best round, which limits the effect of other load. All `--rows` rows are created before timing.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Callable

import numpy as np

import ps
from ps.keyspace import Keyspace, Options
from ps.optim import optimizer
from ps.optim.base import Step
from ps.tables.bucket import TableBucket
from ps.tables.worker_table_api import Lookup, Rows, Table
from ps.types import Array

BATCH, LR = (4096, 26), 0.01
ROUNDS, STEPS = 8, 8  # rounds per implementation; steps per round
PAUSE_ROWS = 64  # rows per call when measuring pauses


def batches(rows: int, zipf: bool, count: int = 8) -> list[Array]:
    """Return batches of ids below `rows`, distributed uniformly or by Zipf's law with exponent 1."""
    rng = np.random.default_rng(0)
    if not zipf:
        return [rng.integers(0, rows, BATCH) for _ in range(count)]
    return [np.exp(rng.random(BATCH) * np.log(rows)).astype(np.int64) * 2654435761 % rows for _ in range(count)]


def make_torch_step(rows: int, columns: int) -> Callable[[Array], None]:
    """Return a function that runs one torch lookup and update step."""
    import torch

    torch.set_num_threads(1)
    torch.sparse.check_sparse_tensor_invariants.disable()  # already the default; setting it avoids a warning
    bag = torch.nn.EmbeddingBag(rows, columns, mode="sum", sparse=True, _weight=torch.zeros(rows, columns))
    adagrad, offsets = torch.optim.Adagrad(bag.parameters(), LR), torch.arange(BATCH[0] * BATCH[1])

    def step(ids: Array) -> None:
        embeddings = bag(torch.from_numpy(ids.reshape(-1)), offsets)
        embeddings.backward(torch.full_like(embeddings, 1e-3))
        adagrad.step()
        adagrad.zero_grad()

    return step


class ServerTable:
    """The server-side buckets of one table, without networking."""

    def __init__(self, columns: int, rowwise: bool) -> None:
        self.keyspace, self.rule = Keyspace(), optimizer(f"adagrad:lr={LR}")
        self.keyspace.extend([Table(columns, rowwise=rowwise).parameter("t", Options())])
        self.buckets = [TableBucket(item, 1, 0) for item in self.keyspace.slices]

    def fill(self, rows: int) -> None:
        """Create a row for every id below `rows`."""
        grad = np.zeros((1 << 20, self.keyspace.parameters[0].shape[1]), np.float32)
        for begin in range(0, rows, 1 << 20):
            lookup = Lookup("", self.keyspace.parameters[0], np.arange(begin, min(begin + (1 << 20), rows)))
            self.step(lookup.key_U, lookup.edge_B, grad)

    def step(self, key_U: Array, edge_B: list[int], grad: Array) -> None:
        """Look up and update the given rows."""
        columns = self.keyspace.parameters[0].shape[1]
        for bucket, begin, end in zip(self.buckets, edge_B, edge_B[1:], strict=False):
            values = np.empty((end - begin) * columns, np.float32)
            bucket.read(key_U[begin:end], values)
            bucket.step(self.rule, key_U[begin:end], grad[begin:end].reshape(-1), Step(LR))


def best_times(steps: dict[str, Callable[[int], None]], clock: Callable[[], float]) -> dict[str, float]:
    """Return each implementation's seconds per step in its fastest round."""
    times = dict.fromkeys(steps, float("inf"))
    for _ in range(ROUNDS):
        for name, step in steps.items():
            started = clock()
            for index in range(STEPS):
                step(index)
            times[name] = min(times[name], (clock() - started) / STEPS)
    return times


def print_rates(label: str, seconds: dict[str, float], lookups: int) -> None:
    rates = ", ".join(f"{name} {lookups / elapsed / 1e6:.1f} M/s" for name, elapsed in seconds.items())
    print(f"{label}: {rates}: {seconds['torch'] / seconds['ps']:.1f} times", flush=True)


def measure_server(rows: int, columns: int, rowwise: bool) -> None:
    """Measure only the server-side work, with uniform ids, so that nearly all rows of a step are distinct."""
    ids, server, torch_step = batches(rows, zipf=False), ServerTable(columns, rowwise), make_torch_step(rows, columns)
    server.fill(rows)
    lookups = [Lookup("", server.keyspace.parameters[0], batch) for batch in ids]
    grad = np.full((BATCH[0] * BATCH[1], columns), 1e-3, np.float32)

    def step(index: int) -> None:
        lookup = lookups[index % len(ids)]
        server.step(lookup.key_U, lookup.edge_B, grad[: len(lookup.key_U)])

    def baseline(index: int) -> None:
        torch_step(ids[index % len(ids)])

    print_rates(
        f"rows of {columns}, server side", best_times({"torch": baseline, "ps": step}, time.thread_time), ids[0].size
    )


def worker(rows: int, columns: int, rowwise: bool) -> None:
    """Measure end-to-end steps in wall-clock time. Runs as a worker of `psctl run`."""
    ids, torch_step = batches(rows, zipf=True), make_torch_step(rows, columns)
    grad = np.full((*BATCH, columns), 1e-3, np.float32)
    with ps.connect() as client:
        client.register({"t": ps.Table(columns, rowwise=rowwise)})
        for begin in range(0, rows, 1 << 20):
            chunk = np.arange(begin, min(begin + (1 << 20), rows))
            client.push({"t": Rows(chunk, np.zeros((len(chunk), columns), np.float32))})
            client.tick()

        def step(index: int) -> None:
            client.pull(rows={"t": ids[index % len(ids)]})
            client.push({"t": Rows(ids[index % len(ids)], grad)})
            client.tick()
            if index == STEPS - 1:
                client.pull(rows={"t": [0]})  # wait for the server to finish

        def baseline(index: int) -> None:
            torch_step(ids[index % len(ids)])

        seconds = best_times({"torch": baseline, "ps": step}, time.perf_counter)
    print_rates(f"rows of {columns}, end to end", seconds, ids[0].size)


def grow(rows: int, columns: int, rowwise: bool) -> None:
    """Grow a table to `rows` rows, timing small inserts to detect pauses."""
    server, batch, grad = (
        ServerTable(columns, rowwise),
        BATCH[0] * BATCH[1],
        np.full((1 << 17, columns), 1e-3, np.float32),
    )
    table, pause, next_report = server.keyspace.parameters[0], 0.0, 1 << 20
    for begin in range(0, rows, batch):
        lookup = Lookup("", table, np.arange(begin, begin + batch))
        bucket_keys = lookup.key_U[: lookup.edge_B[1]]
        for start in range(0, len(bucket_keys), PAUSE_ROWS):
            chunk, started = bucket_keys[start : start + PAUSE_ROWS], time.thread_time()
            server.buckets[0].step(server.rule, chunk, grad[: len(chunk)].reshape(-1), Step(LR))
            pause = max(pause, time.thread_time() - started)
        server.step(lookup.key_U, lookup.edge_B, grad[: len(lookup.key_U)])
        if begin + batch >= min(next_report, rows):
            elapsed = float("inf")
            for probe in [Lookup("", table, ids) for ids in batches(begin + batch, zipf=False)]:
                started = time.thread_time()
                server.step(probe.key_U, probe.edge_B, grad[: len(probe.key_U)])
                elapsed = min(elapsed, (time.thread_time() - started) / len(probe.key_U))
            count, nbytes = sum(map(len, server.buckets)), sum(bucket.nbytes for bucket in server.buckets)
            print(
                f"{count:>11,} rows: {elapsed * 1e9:4.0f} ns per lookup and update, {nbytes / count:.0f} bytes each, "
                f"longest call for {PAUSE_ROWS} rows so far {pause * 1e3:.1f} ms",
                flush=True,
            )
            next_report *= 4


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, help="number of table rows (default: as many as fill 512 MB)")
    parser.add_argument("--columns", type=int, default=16)
    parser.add_argument("--rowwise", action="store_true", help="row-wise Adagrad: one accumulator per row")
    parser.add_argument("--grow", type=int, default=0, metavar="ROWS", help="only measure table growth up to ROWS rows")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    table_args, args.rows = (args.columns, args.rowwise), args.rows or (1 << 27) // args.columns
    if args.worker:
        worker(args.rows, *table_args)
    elif args.grow:
        grow(args.grow, *table_args)
    else:
        measure_server(args.rows, *table_args)
        run = [sys.executable, "-m", "ps.cli.main", "run", "--workers", "1", "--servers", "1", "--quiet"]
        flags = ["--consistency", "async", "--optimizer", f"adagrad:lr={LR}", "-m", "benchmarks.embeddings"]
        subprocess.run([*run, *flags, *sys.argv[1:], "--worker"], check=True)


if __name__ == "__main__":
    main()
