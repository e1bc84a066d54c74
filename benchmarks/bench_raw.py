"""Memory copy bandwidth, the default baseline for other benchmarks."""

from __future__ import annotations

import numpy as np

from benchmarks.harness import Bench, checksum


def bench_memcpy(bench: Bench) -> None:
    source_N = np.arange(bench.size(smoke=8 * 1024, full=8 * 1024 * 1024), dtype=np.int64)  # elements; 64 MiB
    target_N = np.ones_like(source_N)  # fault in the pages now: page faults cost far more than the copy
    with bench.timed(bytes_moved=source_N.nbytes):
        np.copyto(target_N, source_N)
    bench.check(checksum(target_N))
