"""The cost model agrees with worked examples and with a message-by-message calculation."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.compression.traffic_cost_model import (
    HardwareProfile,
    best_scheme,
    factor_bytes,
    multiply_s,
    step_s,
    transfer_s,
)

SIDE = st.integers(1, 1 << 14)
COUNT = st.integers(1, 300)


def test_factor_bytes_matches_worked_example() -> None:
    """A 2048 x 1024 matrix (8 MiB dense) on two servers with K = 8 needs U once, V twice and two headers."""
    assert factor_bytes(8, 2048, 1024, shards=2, slices=2) == 2 * 16 + 4 * 8 * (2048 + 2 * 1024) == 131_104
    assert factor_bytes(0, 2048, 1024, shards=2, slices=2) == 32


@given(k=COUNT, m=SIDE, n=SIDE, shards=COUNT, slices=COUNT)
def test_factor_bytes_equals_sum_over_shards(k: int, m: int, n: int, shards: int, slices: int) -> None:
    rows = [m // shards + (shard < m % shards) for shard in range(shards)]
    assert factor_bytes(k, m, n, shards, slices) == sum(4 * k * (r + n) for r in rows) + 16 * slices


def test_transfer_and_multiplication_times() -> None:
    machine = HardwareProfile(link_bytes_per_s=1e8, server_flops=1e9)
    assert transfer_s(50_000_000, machine.link_bytes_per_s) == 0.5
    assert multiply_s(10, 1000, 1000, 2, machine) == 0.01


@given(
    k=st.integers(0, 5000), m=SIDE, n=SIDE, shards=st.integers(1, 8), extra=st.integers(0, 30),
    share=st.floats(0.01, 1.0), link=st.floats(1e6, 1e11), flops=st.floats(1e8, 1e14),
)  # fmt: skip
def test_best_scheme_minimizes_time(
    k: int, m: int, n: int, shards: int, extra: int, share: float, link: float, flops: float
) -> None:
    dense_bytes, machine = int(4 * m * n * share), HardwareProfile(link, flops)
    choice = best_scheme(k, m, n, shards=shards, slices=shards + extra, dense_bytes=dense_bytes, machine=machine)
    seconds = {
        "dense": dense_bytes / link,
        "factors": (16 * (shards + extra) + 4 * k * m + 4 * k * n * shards) / link + 2 * k * m * n / shards / flops,
    }
    assert seconds[choice.scheme] <= min(seconds.values()) * (1 + 1e-12)
    assert choice[1:] == pytest.approx((dense_bytes, choice.factor_bytes, *seconds.values()))
    if choice.scheme == "factors" and share == 1.0:
        assert k < min(m, n), "dense is smaller for larger k"


@given(k=COUNT, m=SIDE, n=SIDE)
def test_single_server_choice_matches_project_adam_rule(k: int, m: int, n: int) -> None:
    """Evaluates 4 (M N - K (M + N)) / BW > 2 K M N / F, adjusted for the header, in exact integer arithmetic."""
    bandwidth, flops = 1 << 27, 1 << 33
    choice = best_scheme(
        k, m, n, shards=1, slices=1, dense_bytes=4 * m * n, machine=HardwareProfile(float(bandwidth), float(flops))
    )
    wins = (4 * (m * n - k * (m + n)) - 16) * flops > 2 * k * m * n * bandwidth
    assert (choice.scheme == "factors") == wins


def test_tie_selects_dense() -> None:
    free_compute = HardwareProfile(server_flops=float("inf"))
    nbytes = factor_bytes(1, 8, 8, 1, 1)
    assert best_scheme(1, 8, 8, shards=1, slices=1, dense_bytes=nbytes, machine=free_compute).scheme == "dense"
    assert best_scheme(1, 8, 8, shards=1, slices=1, dense_bytes=nbytes + 1, machine=free_compute).scheme == "factors"


def test_empty_batch_selects_factors() -> None:
    assert best_scheme(0, 4, 4, shards=1, slices=1, dense_bytes=64).scheme == "factors"


def reference_step_s(
    k: int, m: int, n: int, workers: int, shards: int, slices: int, machine: HardwareProfile
) -> dict[str, float]:
    """Compute each scheme's step time by summing every message's bytes per NIC and direction."""
    flops, servers = machine.server_flops, [f"server {s}" for s in range(shards)]
    nic_bytes_per_s = machine.link_bytes_per_s * max(workers / shards, 1)
    rows, frames = m // shards, slices // shards  # per server

    def seconds(size: int, others: int = 0) -> float:
        loads: Counter[tuple[str, str]] = Counter()
        for worker in range(workers):
            messages = [(server, size) for server in servers]
            messages += [(f"worker {other}", others) for other in range(workers) if other != worker]
            for to, nbytes in messages:
                loads[f"worker {worker}", "out"] += nbytes
                loads[to, "in"] += nbytes
        return max(loads.values()) / nic_bytes_per_s

    dense, factored, broadcast = 4 * rows * n, 16 * frames + 4 * k * (rows + n), 16 * slices + 4 * k * (m + n)
    multiplied_s = workers * 2 * k * rows * n / flops
    return {
        "dense": 2 * seconds(dense),
        "factors": seconds(factored) + multiplied_s + seconds(dense),
        "workers": seconds(factored, broadcast) + multiplied_s + workers * 2 * k * m * n / flops,
    }


@given(
    k=st.integers(0, 3000), m=st.integers(1, 2000), n=SIDE, workers=st.integers(1, 12), shards=st.integers(1, 6),
    frames=st.integers(1, 3), link=st.floats(1e6, 1e11), flops=st.floats(1e9, 1e15),
)  # fmt: skip
def test_step_times_match_per_message_calculation(
    k: int, m: int, n: int, workers: int, shards: int, frames: int, link: float, flops: float
) -> None:
    m, slices, machine = m * shards, frames * shards, HardwareProfile(link, flops)
    step = step_s(k, m, n, workers=workers, shards=shards, slices=slices, dense_bytes=4 * m * n, machine=machine)
    seconds = reference_step_s(k, m, n, workers, shards, slices, machine)
    assert step._asdict() == pytest.approx(seconds)
    assert seconds[step.scheme] <= min(seconds.values()) * (1 + 1e-9)


def test_broadcast_wins_up_to_64_workers() -> None:
    """For a 4096 x 4096 matrix, K = 32 and one server per worker, K (P - 1) (M + N) < M N holds up to P = 64."""
    free_compute = HardwareProfile(server_flops=float("inf"))

    def scheme(p: int) -> str:
        return step_s(32, 4096, 4096, workers=p, shards=p, slices=p, dense_bytes=4 << 24, machine=free_compute).scheme

    assert [scheme(p) for p in (1, 64, 65, 126, 128)] == ["workers", "workers", "factors", "factors", "dense"]
