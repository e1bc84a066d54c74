"""A reader's snapshots against what the servers held at each version, over rough links and while servers die."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.client.reader import Reader
from ps.client.snapshot import Snapshot
from ps.config import RunConfig
from ps.errors import ConfigError, DeadlineError
from ps.keyspace import Options, Piece
from ps.server.core.log_records import Commit
from ps.server.storage.values import Values
from ps.sim.links import LinkFaults
from ps.sim.loop import JOB, Simulator
from ps.sim.script_threads import Script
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


class Held:
    """A cluster in virtual time."""

    def __init__(self, seed: int, faults: LinkFaults = FAULTS, copies: bool = False, **options: Any) -> None:
        config = RunConfig.check({"workers": 2, "servers": 2, "resend_s": 0.05, "optimizer": "add", **options})
        self.sim = Simulator(config, faults, seed=seed, apply_s=APPLY_S, copies=copies)

    def run(self, train: Any, look: Any) -> Any:
        """What `look(reader, script)` returns, beside workers that train."""

        def body(script: Script) -> Any:
            with Reader(script, JOB) as reader:
                return look(reader, script)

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
def bytes_of(monkeypatch: pytest.MonkeyPatch) -> dict[tuple[Piece, int], bytes]:
    """What a commit has made of a slice, by its first piece and the version. Of two the later one counts: the other was
    lost with its server."""
    held: dict[tuple[Piece, int], bytes] = {}
    step = Values.step

    def stepped(self: Values, commit: Commit, *args: Any, **kwargs: Any) -> None:
        step(self, commit, *args, **kwargs)
        held[self.slices[commit.slice].pieces[0], commit.version] = self.current[commit.slice].array.tobytes()

    monkeypatch.setattr(Values, "step", stepped)
    return held


def train(client: Client) -> None:
    """Pushes some of the parameters; another one comes in the middle."""
    rng = np.random.default_rng(client.rank)
    client.register({name: INITIAL[name] for name in ("cut", "a", "b")}, {"cut": Options(slice_elements=1024)})
    while client.clock < CLOCKS:
        if client.clock == CLOCKS // 2:
            client.register({"late": INITIAL["late"]})
        grads = {name: np.asarray(rng.standard_normal(one.shape), np.float32) for name, one in client.pull().items()}
        client.push({name: grad for name, grad in grads.items() if rng.random() < 0.5})
        client.spend(0.002)
        client.tick()


def parts_of(reader: Reader, values: dict[str, Array]) -> dict[int, bytes]:
    """The values as the slices that they came in."""
    keyspace = reader._keyspace
    found = {}
    for number, item in enumerate(keyspace.slices):
        pieces = [(keyspace.parameters[piece.parameter].name, piece) for piece in item.pieces]
        if all(name in values for name, _ in pieces):
            found[number] = b"".join(values[name].reshape(-1)[p.start : p.stop].tobytes() for name, p in pieces)
    return found


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("consistency", ["async", "bsp", "local:every=2,local_lr=0.1"])
@pytest.mark.parametrize("dies", [False, True])
def test_each_slice_is_what_the_servers_held_at_its_version(
    seed: int, consistency: str, dies: bool, bytes_of: dict[tuple[Piece, int], bytes]
) -> None:
    optimizer = "sgd:lr=1" if consistency.startswith("local") else "add"
    held = Held(seed, copies=dies, consistency=consistency, optimizer=optimizer, replicas=1 + dies)
    seen: list[tuple[Snapshot, dict[int, bytes], dict[int, int]]] = []

    def look(reader: Reader, script: Script) -> tuple[dict[int, bytes], list[Piece]]:
        while not reader.should_stop:
            now = reader.snapshot(have=seen[-1][0].version if seen else None)
            if now is not None:
                versions = dict(enumerate(mark - 1 for mark in reader.kept.mark_S))
                seen.append((now, parts_of(reader, now.values), versions))
            if dies and len(seen) in (5, 12):
                held.sim.kill_server(len(seen) % 2)
            script.spend(0.003)
        return parts_of(reader, INITIAL), [item.pieces[0] for item in reader._keyspace.slices]

    initial, pieces = held.run(train, look)
    assert not dies or (held.sim.copies is not None and held.sim.copies.failovers > 1)
    assert len(seen) > 15, len(seen)
    assert {len(now.values) for now, _, _ in seen} == {3, 4}
    for now, parts, versions in seen:
        assert now.version == sum(versions.values()) + len(versions)
        for number, part in parts.items():
            expected = bytes_of.get((pieces[number], versions[number]), initial[number])
            assert part == expected, f"seed {seed}: slice {number} at version {versions[number]}"
    for (before, _, _), (after, _, _) in pairwise(seen):
        assert before.version < after.version and before.clock <= after.clock


def test_a_closed_reader_says_so_and_gives_the_last_snapshot() -> None:
    def look(reader: Reader, script: Script) -> int:
        seen = reader.snapshot()
        reader.close()
        for call in (reader.pull, reader.snapshot):
            with pytest.raises(ConfigError, match="this reader is closed"):
                call()
        return reader.snapshot(max_age=np.inf).version - seen.version

    assert Held(0).run(train, look) == 0


def test_a_server_that_does_not_answer_is_named() -> None:
    def look(reader: Reader, script: Script) -> str:
        reader.snapshot()
        held.sim.servers.pop(1)  # and nobody is told
        with pytest.raises(DeadlineError) as raised:
            reader.snapshot(timeout=2.5)
        return str(raised.value)

    def rests(client: Client) -> None:
        client.register({name: np.zeros(5000, np.float32) for name in "ab"})

    held = Held(0, LinkFaults())
    assert held.run(rests, look).startswith("read: after 2.5 s no answer from server 1")
