"""Reader snapshots match the servers' values at each version, under lossy links and failovers."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.client.reader import Reader
from ps.client.reader_snapshot import Snapshot
from ps.config import RunConfig
from ps.errors import ConfigError, DeadlineError
from ps.keyspace import Options, Piece
from ps.server.core.log_records import Commit
from ps.server.storage.values import ParameterStore
from ps.sim.link_faults import LinkFaults
from ps.sim.script_threads import Script
from ps.sim.simulator import JOB, Simulator
from ps.types import Array, PeerId
from tests.sim.helpers import APPLY_S, FAULTS, end_scripts

READER = PeerId("reader:1")
CLOCKS = 40
INITIAL: dict[str, Array] = {
    "cut": np.ones((60, 50), np.float32),
    "a": np.zeros(5, np.float32),
    "b": np.zeros((), np.float32),
    "late": np.full(7, 3, np.float32),
}


class ReaderCluster:
    """A simulated cluster with one reader."""

    def __init__(self, seed: int, faults: LinkFaults = FAULTS, copies: bool = False, **options: Any) -> None:
        config = RunConfig.check({"workers": 2, "servers": 2, "resend_s": 0.05, "optimizer": "add", **options})
        self.sim = Simulator(config, faults, seed=seed, apply_s=APPLY_S, failover=copies)

    def run(self, train: Any, read: Any) -> Any:
        """Run `read(reader, script)` while the workers train, and return its result."""

        def body(script: Script) -> Any:
            with Reader(script, JOB) as reader:
                return read(reader, script)

        for rank in range(self.sim.config.workers):
            self.sim.run_worker(rank, train)
        reader = self.sim.spawn(READER, body)
        try:
            self.sim.run()
        finally:
            end_scripts(self.sim)
        for script in self.sim.scripts.values():
            if script.error is not None:
                raise script.error
        return reader.result


@pytest.fixture
def committed_bytes(monkeypatch: pytest.MonkeyPatch) -> dict[tuple[Piece, int], bytes]:
    """The bytes of every committed slice, keyed by (first piece, version).

    If a version is committed twice, the later one counts, because the first was lost with its server.
    """
    committed: dict[tuple[Piece, int], bytes] = {}
    step = ParameterStore.step

    def recording_step(self: ParameterStore, commit: Commit, *args: Any, **kwargs: Any) -> None:
        step(self, commit, *args, **kwargs)
        committed[self.slices[commit.slice].pieces[0], commit.version] = self.current[commit.slice].array.tobytes()

    monkeypatch.setattr(ParameterStore, "step", recording_step)
    return committed


def train(client: Client) -> None:
    """Push random subsets of the parameters, and register another parameter halfway through."""
    rng = np.random.default_rng(client.rank)
    client.register({name: INITIAL[name] for name in ("cut", "a", "b")}, {"cut": Options(slice_elements=1024)})
    while client.clock < CLOCKS:
        if client.clock == CLOCKS // 2:
            client.register({"late": INITIAL["late"]})
        grads = {
            name: np.asarray(rng.standard_normal(value.shape), np.float32) for name, value in client.pull().items()
        }
        client.push({name: grad for name, grad in grads.items() if rng.random() < 0.5})
        client.spend(0.002)
        client.tick()


def slice_bytes(reader: Reader, values: dict[str, Array]) -> dict[int, bytes]:
    """Return the bytes of each slice that `values` fully covers."""
    keyspace = reader._keyspace
    slices = {}
    for number, item in enumerate(keyspace.slices):
        pieces = [(keyspace.parameters[piece.parameter].name, piece) for piece in item.pieces]
        if all(name in values for name, _ in pieces):
            slices[number] = b"".join(values[name].reshape(-1)[p.start : p.stop].tobytes() for name, p in pieces)
    return slices


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("consistency", ["async", "bsp", "local:every=2,local_lr=0.1"])
@pytest.mark.parametrize("dies", [False, True])
def test_snapshot_slices_match_committed_versions(
    seed: int, consistency: str, dies: bool, committed_bytes: dict[tuple[Piece, int], bytes]
) -> None:
    optimizer = "sgd:lr=1" if consistency.startswith("local") else "add"
    cluster = ReaderCluster(seed, copies=dies, consistency=consistency, optimizer=optimizer, replicas=1 + dies)
    seen: list[tuple[Snapshot, dict[int, bytes], dict[int, int]]] = []

    def read(reader: Reader, script: Script) -> tuple[dict[int, bytes], list[Piece]]:
        while not reader.should_stop:
            snapshot = reader.snapshot(have=seen[-1][0].version if seen else None)
            if snapshot is not None:
                versions = dict(enumerate(mark - 1 for mark in reader.kept.mark_S))
                seen.append((snapshot, slice_bytes(reader, snapshot.values), versions))
            if dies and len(seen) in (5, 12):
                cluster.sim.kill_server(len(seen) % 2)
            script.spend(0.003)
        return slice_bytes(reader, INITIAL), [item.pieces[0] for item in reader._keyspace.slices]

    initial, pieces = cluster.run(train, read)
    assert not dies or (cluster.sim.replication is not None and cluster.sim.replication.failovers > 1)
    assert len(seen) > 15, len(seen)
    assert {len(snapshot.values) for snapshot, _, _ in seen} == {3, 4}
    for snapshot, slices, versions in seen:
        assert snapshot.version == sum(versions.values()) + len(versions)
        for number, data in slices.items():
            expected = committed_bytes.get((pieces[number], versions[number]), initial[number])
            assert data == expected, f"seed {seed}: slice {number} at version {versions[number]}"
    for (before, _, _), (after, _, _) in pairwise(seen):
        assert before.version < after.version and before.clock <= after.clock


def test_closed_reader_raises_but_serves_cached_snapshot() -> None:
    def read(reader: Reader, script: Script) -> int:
        seen = reader.snapshot()
        reader.close()
        for call in (reader.pull, reader.snapshot):
            with pytest.raises(ConfigError, match="This reader is closed"):
                call()
        return reader.snapshot(max_age=np.inf).version - seen.version

    assert ReaderCluster(0).run(train, read) == 0


def test_timeout_names_unresponsive_server() -> None:
    def read(reader: Reader, script: Script) -> str:
        reader.snapshot()
        cluster.sim.servers.pop(1)  # without notifying any peer
        with pytest.raises(DeadlineError) as raised:
            reader.snapshot(timeout=2.5)
        return str(raised.value)

    def register_only(client: Client) -> None:
        client.register({name: np.zeros(5000, np.float32) for name in "ab"})

    cluster = ReaderCluster(0, LinkFaults())
    assert cluster.run(register_only, read).startswith("read: after 2.5 s no answer from server 1")
