"""Combinations of features, each with one fault, and the training script that runs under all of them.

`combinations.txt` lists the rows, which cover every pair of values. Each step adds 1 to its example's element of
`count`, so the saved model shows a lost or doubled update. Usage as a worker: combinations.py FOLDER VALUE...
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

import ps

CLOCKS, WIDTH = 80, 256
MODELS = {
    "bsp": "bsp",
    "ssp": "ssp:staleness=2",
    "async": "async",
    "quorum": "quorum:n=2",
    "downpour": "downpour:push_every=4,pull_every=4,local_lr=0",
    "local": "local:every=4,local_lr=1",
    "fragments": "local:every=4,fragments=2,local_lr=1",
    "async_local": "async_local:every=4,local_lr=1",
    "easgd": "easgd:alpha=0.5,every=4,local_lr=1",
}


class Row(NamedTuple):
    """One combination. The fault strikes once worker 1 has reached `clock`."""

    model: str
    fault: str  # `term` is SIGTERM to the launcher or controller, and `swap_worker` to a worker that is then replaced
    codec: str
    shape: str
    launch: str  # `psctl run`, or `psctl controller` with --state, with a worker range, or with agents
    servers: str
    data: str
    transport: str
    replicas: str
    checkpoints: str
    key: str
    clock: str = "25"

    def __str__(self) -> str:
        return "-".join(self[:-1])

    @property
    def is_survivable(self) -> bool:
        """Whether the manual accepts this combination and says that it survives its fault."""
        has_replicas, has_checkpoints = self.replicas == "2", self.checkpoints == "yes"
        survives = {
            "kill_server": has_replicas or has_checkpoints,
            "kill_all": has_checkpoints,
            "term": has_checkpoints or self.launch == "state",
            "kill_controller": self.launch == "state",
            "term_server": self.launch != "run" and (has_replicas or self.servers == "1:2"),
            "swap_worker": self.launch in ("state", "elastic"),
        }
        supports = {
            "table": self.model in ("bsp", "ssp", "async", "quorum"),
            "factors": self.model == "bsp" and self.codec in ("none", "powersgd"),
            "parts": self.model != "quorum" and self.launch != "elastic" and self.data != "leased",
        }
        return survives.get(self.fault, True) and supports.get(self.shape, True)

    @property
    def loses_worker(self) -> bool:
        return self.fault in ("kill_worker", "swap_worker")

    @property
    def is_deterministic(self) -> bool:
        """Whether the job must end bitwise like an undisturbed one. A lost worker takes its residuals with it."""
        keeps_residuals = self.codec == "none" or not self.loses_worker
        return self.model in ("bsp", "local") and self.data != "leased" and keeps_residuals

    @property
    def training_options(self) -> dict[str, object]:
        """The options that the undisturbed run shares. Where the result is exact, the optimizer has state."""
        stateful = "adagrad:lr=0.1" if self.shape == "table" else "nesterov:lr=0.7,decay=0.9"
        return {
            "consistency": MODELS[self.model],
            "compression": "topk:ratio=0.1" if self.codec == "topk" else self.codec,
            "optimizer": stateful if self.is_deterministic else "add",
            "parts": 2 if self.shape == "parts" else 1,
            "factors": "workers" if self.shape == "factors" else "server",
            "slice_elements": WIDTH * WIDTH // 2,
            "seed": 1,
        }


def read_rows() -> list[Row]:
    _, *lines = Path(__file__).with_suffix(".txt").read_text().splitlines()
    return [Row(*line.split()) for line in lines]


def train(client: ps.Client, row: Row, after_step=lambda client: None) -> None:
    count, weight = f"count{client.part}", f"w{client.part}"
    examples = CLOCKS if row.shape == "parts" else 2 * CLOCKS
    is_table = row.shape == "table"
    counts = ps.Table(1, init="zeros", buckets=4) if is_table else np.zeros(examples)  # float64 is never compressed
    client.register({count: counts, weight: np.zeros((WIDTH, WIDTH), np.float32)})
    for (ids,) in _batches(client, row, examples):
        if client.should_stop:
            return
        values = client.pull([weight], rows={count: ids}) if is_table else client.pull([count, weight])
        inputs = np.random.default_rng(ids).standard_normal((1, WIDTH), np.float32) / 16
        error = np.tanh(inputs @ values[weight].T - inputs) / 8
        if row.shape == "parts":
            client.send(weight, error, to=1 - client.part)
            error = error + client.receive(f"w{1 - client.part}") / 2
        increment = ps.Rows(ids, np.ones((1, 1), np.float32)) if is_table else np.eye(1, examples, ids[0])[0]
        gradient = ps.Factors(error, inputs) if row.shape == "factors" else error.T @ inputs
        client.push({count: increment, weight: gradient})
        client.tick()
        after_step(client)


def _batches(client: ps.Client, row: Row, examples: int):
    if row.data == "clock":
        return [(np.array([clock * client.data_ranks + client.data_rank]),) for clock in range(client.clock, CLOCKS)]
    return getattr(ps.data, row.data)((np.arange(examples),), client, batch=1, epochs=1)


def run_worker(folder: Path, row: Row) -> None:
    """Train, and ask for the fault by writing the file `due`. Until `struck` exists, steps are slow but continue."""

    def pace(client: ps.Client) -> None:
        is_due = client.clock >= int(row.clock) and not (folder / "struck").exists()
        if is_due and client.rank == 1:
            (folder / "due.partial").write_text(f"{os.getpid()} {os.environ['PS_CONTROLLER']}")
            (folder / "due.partial").rename(folder / "due")
        time.sleep(0.4 if is_due else 0.01)

    with suppress(ps.StoppedError), ps.connect() as client:
        train(client, row, pace)


if __name__ == "__main__":
    run_worker(Path(sys.argv[1]), Row(*sys.argv[2:]))
