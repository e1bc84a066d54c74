"""Step throughput of an in-process cluster with 1,000 parameters of 64 bytes, one of 4 MB, and no compute.

Each step (pull, push, tick) transfers the model twice per worker, which `bytes_moved` counts. The baselines are the
unavoidable memory copies (`copies`) and single-process SGD (`bare_sgd`). Under `bsp`, or with one worker, the cluster
must produce the same checksum as `bare_sgd`.
"""

from __future__ import annotations

import numpy as np

import ps
from benchmarks.harness import Bench, Function, checksum, seeded_normal
from ps.types import Array, Float

LR = 0.1


def make_model(bench: Bench) -> tuple[dict[str, Float], dict[str, Float]]:
    """Return initial values and gradients for many small arrays, which are sent as one bundle, and a large one."""
    small, rows = bench.size(smoke=20, full=1_000), bench.size(smoke=64, full=1_024)
    shapes = {f"small{i}": (16,) for i in range(small)} | {"large": (rows, 1_024)}
    sizes = [int(np.prod(shape)) for shape in shapes.values()]
    offsets = np.cumsum(sizes)[:-1]

    def unflatten(flat_N: Float) -> dict[str, Float]:
        chunks = np.split(flat_N, offsets)
        return {name: chunk.reshape(shape) for (name, shape), chunk in zip(shapes.items(), chunks, strict=True)}

    return unflatten(seeded_normal(sum(sizes), seed=1)), unflatten(seeded_normal(sum(sizes), seed=2))


def nbytes(arrays: dict[str, Float]) -> int:
    return sum(array.nbytes for array in arrays.values())


def num_steps(bench: Bench) -> int:
    """Return the number of steps per worker."""
    return bench.size(smoke=2, full=50)


def bench_copies(bench: Bench) -> None:
    """Baseline: two contiguous copies of the model per step, for the gradients and the parameters."""
    values, _ = make_model(bench)
    steps, source_N = num_steps(bench), np.concatenate([array.reshape(-1) for array in values.values()])
    target_N = np.zeros_like(source_N)
    with bench.timed(bytes_moved=2 * steps * source_N.nbytes):
        for _ in range(2 * steps):
            np.copyto(target_N, source_N)
    bench.check(checksum(target_N))


def bench_bare_sgd(bench: Bench) -> None:
    """Baseline: local SGD without any transfer. It reports the cluster's byte count so that rates are comparable."""
    values, grads = make_model(bench)
    steps, scratch = num_steps(bench), {name: np.zeros_like(grad) for name, grad in grads.items()}
    with bench.timed(bytes_moved=2 * steps * nbytes(values)):
        for _ in range(steps):
            for name, grad in grads.items():
                np.multiply(grad, LR, out=scratch[name])
                np.subtract(values[name], scratch[name], out=values[name])
    bench.check(checksum(*values.values()))


def cluster_steps(consistency: str, workers: int, *, virtual: bool = False, reuse: bool = False) -> Function:
    """Create a one-server benchmark, timed between two barriers. With `reuse`, pulls write into the same arrays."""

    def bench_cluster(bench: Bench) -> None:
        values, grads = make_model(bench)
        steps = num_steps(bench)
        bytes_moved = 2 * steps * workers * nbytes(values)

        def loop(client: ps.Client) -> None:
            params: dict[str, Array] | None = None
            for _ in range(steps):
                params = client.pull(out=params if reuse else None)
                client.push(grads)
                client.tick()
            client.barrier()

        def train(client: ps.Client) -> None:
            client.register(values)
            client.barrier()
            if client.rank == 0:
                with bench.timed(bytes_moved=bytes_moved):
                    loop(client)
            else:
                loop(client)

        seed = 1 if virtual else None
        optimizer = f"sgd:lr={LR}"
        with ps.LocalCluster(workers=workers, seed=seed, consistency=consistency, optimizer=optimizer) as cluster:
            cluster.run(train)
            bench.check(int(cluster.checksum(), 16))

    return bench_cluster


bench_threads_bsp_1 = cluster_steps("bsp", workers=1)
bench_threads_bsp_1_reuse = cluster_steps("bsp", workers=1, reuse=True)
bench_threads_bsp_2 = cluster_steps("bsp", workers=2)
bench_threads_async_1 = cluster_steps("async", workers=1)
bench_threads_async_2 = cluster_steps("async", workers=2)
bench_virtual_bsp_1 = cluster_steps("bsp", workers=1, virtual=True)
bench_virtual_bsp_2 = cluster_steps("bsp", workers=2, virtual=True)
bench_virtual_async_1 = cluster_steps("async", workers=1, virtual=True)
bench_virtual_async_2 = cluster_steps("async", workers=2, virtual=True)
