"""`compression="auto"`: bandwidth measurement, codec selection and precedence of explicit codecs."""

from __future__ import annotations

import numpy as np
import pytest

import ps
from ps.config import RunConfig
from ps.config.auto_compression import select_codec, with_selected_codec
from ps.kernels.dispatch import ACTIVE_BACKEND, NUMPY_BACKEND
from ps.keyspace import Options, Parameter
from ps.sim.network import Host, Network
from ps.worker.ops import bandwidth_probe

GIGABIT = 1.25e8  # bytes per second
WIDE = Parameter("w", (1024, 1024), "float32")
NARROW = Parameter("b", (1000,), "float32")


def train(client: ps.Client) -> dict[str, int]:
    values = {"w": np.zeros((64, 64), np.float32), "own": np.zeros(4096, np.float32), "b": np.zeros(8, np.float32)}
    client.register(values, {"own": Options(push_compression="none")})
    for _ in range(3):
        client.pull()
        client.push({name: np.full_like(value, 0.5) for name, value in values.items()})
        client.tick()
    client.barrier()
    counters = client.metrics.snapshot().counters
    pushed = counters["push_bytes", (("direction", "sent"),)]
    pulled = counters["pull_bytes", (("direction", "received"),)]
    return {"pushed": int(pushed), "pulled": int(pulled)}


@pytest.mark.parametrize("consistency", ["bsp", "async"])
@pytest.mark.parametrize("seed", [1, None])
def test_slow_link_enables_onebit_on_all_workers(
    consistency: str, seed: int | None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(bandwidth_probe, "measure_bandwidth", lambda worker, timeout_s: GIGABIT / 100)
    raw, encoded = 4 * 4096, 20 + 64 * (2 + 8)  # bytes per slice of 4096 elements
    with ps.LocalCluster(workers=2, consistency=consistency, compression="auto", seed=seed) as cluster:
        for sizes in cluster.run(train):
            assert sizes["pushed"] == 3 * (encoded + 64 + raw + 4 * 8)  # with 64 column scales
            first_pull = 2 * encoded * (consistency == "async") + 4 * 8  # repeats the values from `register`
            assert sizes["pulled"] == (2 * raw + 4 * 8) + first_pull + 2 * (2 * encoded + 4 * 8)
    assert capsys.readouterr().err.startswith("ps: compression onebit: ")


@pytest.mark.parametrize("rate", [1e5, 7e5, 1e7])
def test_measured_bandwidth_matches_link_rate(rate: float) -> None:
    """On the slow links a probe takes 21 s and 3 s, so retransmissions must stay bounded."""

    def measure(client: ps.Client) -> float:
        client.register({"w": np.zeros(8, np.float32)})
        client.measure_link()
        return client._worker.bandwidth

    with ps.LocalCluster(seed=1, network=Network(worker=Host(rate), server=Host(rate))) as cluster:
        assert cluster.run(measure) == [pytest.approx(rate, rel=0.05)]


def test_fast_link_disables_compression(capsys: pytest.CaptureFixture[str]) -> None:
    with ps.LocalCluster(workers=2, compression="auto") as cluster:  # in-memory transport
        for sizes in cluster.run(train):
            assert sizes["pushed"] == 3 * 4 * (4096 + 4096 + 8)
            assert sizes["pulled"] == 4 * 4 * (4096 + 4096 + 8)  # `register` returns them, too
    assert capsys.readouterr().err.startswith("ps: compression none: ")


@pytest.mark.parametrize(
    ("parameters", "link", "spec"),
    [
        ([WIDE], GIGABIT / 10, "onebit"),
        ([WIDE], GIGABIT, "none" if ACTIVE_BACKEND == NUMPY_BACKEND else "onebit"),
        ([WIDE], 1000 * GIGABIT, "none"),
        ([NARROW], GIGABIT / 100, "none"),
    ],
)
def test_codec_selection_depends_on_bandwidth_and_size(parameters: list[Parameter], link: float, spec: str) -> None:
    decision = select_codec(parameters, link)
    assert decision.spec == spec and decision.why


def test_explicit_codecs_take_precedence() -> None:
    config = RunConfig.check({"compression": "auto", "pull_compression": "int8"})
    assert with_selected_codec(config, Options(), "onebit") == Options(
        push_compression="onebit", pull_compression="int8"
    )
    assert with_selected_codec(config, Options(push_compression="topk"), "onebit").push_compression == "topk"
    compensated = RunConfig.check({"compression": "auto", "optimizer": "dcasgd:lam=1+sgd:lr=1"})
    assert with_selected_codec(compensated, Options(), "onebit") == Options(
        push_compression="onebit", pull_compression="none"
    )


@pytest.mark.parametrize(
    ("consistency", "servers_mb"), [("bsp", "4.2 MB in the servers"), ("async", "12.6 MB in the servers")]
)
def test_compression_summary_is_printed_once(
    consistency: str, servers_mb: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def register(client: ps.Client) -> None:
        client.register({"w": np.zeros((1024, 1024), np.float32), "b": np.zeros(8, np.float32)})

    with ps.LocalCluster(workers=3, consistency=consistency, compression="onebit") as cluster:
        cluster.run(register)
    (line,) = capsys.readouterr().err.splitlines()
    sizes = "pushes onebit+raw, at most 0.2 MB; pulls onebit+raw, at most 0.2 MB"
    assert f"4.2 MB of parameters: {sizes}" in line and f"8.4 MB in each worker, {servers_mb}" in line
