"""On a slow link, timeouts count from the last progress and every payload crosses once."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.client.reader import Reader
from ps.config import RunConfig
from ps.errors import DeadlineError
from ps.sim.network import Host, Network
from ps.sim.script_threads import Script
from ps.sim.simulator import JOB, Simulator
from ps.types import PeerId
from tests.sim.helpers import end_scripts

CHUNK_BYTES = 256 << 10
CHUNK_S = 4.0
MODEL = {f"w{i}": np.ones(CHUNK_BYTES // 4, np.float32) for i in range(8)}
MODEL_BYTES = len(MODEL) * CHUNK_BYTES


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("ps.worker.core.session", "ps.server.core.pulls", "ps.server.pull_replies"):
        monkeypatch.setattr(f"{module}.CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr("ps.sim.network._has_no_host", lambda peer: peer == "controller")  # readers use a slow link too


def run(train: Any, read: Any = None, **options: Any) -> Simulator:
    """Run a job whose model takes 32 s to cross a worker's link, with a timeout of 10 s."""
    config = RunConfig.check({"optimizer": "add", "timeout_s": 10.0, "slice_elements": CHUNK_BYTES // 4, **options})
    link = Host(rate=CHUNK_BYTES / CHUNK_S)
    sim = Simulator(config, network=Network(worker=link, server=link if read else Host()))
    for rank in range(config.workers):
        sim.run_worker(rank, train)
    if read is not None:
        sim.spawn(PeerId("reader:1"), read)
    try:
        sim.run()
    finally:
        end_scripts(sim)
    for script in sim.scripts.values():
        if script.error is not None:
            raise script.error
    return sim


def copies_carried(sim: Simulator) -> float:
    assert sim.wires is not None
    return sim.wires.bytes / MODEL_BYTES


@pytest.mark.parametrize("consistency", ["bsp", "async", "quorum:n=1"])
def test_each_payload_crosses_once_however_long_it_takes(consistency: str) -> None:
    def train(client: Client) -> None:
        client.register(MODEL)  # one worker uploads, and both download
        client.push_pull(MODEL)
        client.push(MODEL)
        client.tick()  # closing waits for this push

    sim = run(train, workers=2, consistency=consistency)
    assert copies_carried(sim) == pytest.approx(1 + 2 * 4, rel=0.01)


def test_reader_downloads_once_however_long_it_takes(capsys: pytest.CaptureFixture[str]) -> None:
    def train(client: Client) -> None:
        client.register(MODEL)
        client.spend(100.0)

    def read(script: Script) -> None:
        script.spend(40.0)
        with Reader(script, JOB) as reader:
            assert all((values == 1).all() for values in reader.pull().values())

    assert copies_carried(run(train, read, workers=1)) == pytest.approx(2, rel=0.01)
    assert re.search(r"ps: reader: received 25% of the parameters after 1\d s", capsys.readouterr().err)


def test_explicit_timeout_is_absolute() -> None:
    def train(client: Client) -> None:
        client.register(MODEL)
        with pytest.raises(DeadlineError, match="Timed out after 15 s"):
            client.pull(timeout=15.0)

    run(train, workers=1)


def test_long_transfer_prints_progress(capsys: pytest.CaptureFixture[str]) -> None:
    run(lambda client: client.register(MODEL), workers=1)
    assert "ps: worker 0: sent 25% of the initial values after 10 s" in capsys.readouterr().err
