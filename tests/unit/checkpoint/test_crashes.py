"""The last good checkpoint survives a crash after any write or deletion."""

from __future__ import annotations

from collections.abc import Iterable

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from tests.unit.checkpoint.helpers import sample_parameters, write_checkpoint

VALUES = {"bias": sample_parameters()["bias"]}


class Crash(BaseException):
    """A simulated SIGKILL, which ordinary exception handlers do not catch."""


class CrashingStore(CheckpointStore):
    """A store that crashes after `remaining` writes and deletions."""

    remaining: int

    def step(self) -> None:
        if not self.remaining:
            raise Crash
        self.remaining -= 1

    def put(self, name: str, chunks: Iterable[bytes | memoryview]) -> tuple[int, int]:
        self.step()
        return super().put(name, chunks)

    def create(self, name: str, data: bytes) -> None:
        self.step()
        super().create(name, data)

    def delete(self, names: Iterable[str]) -> None:
        for name in names:
            self.step()
            super().delete([name])


def test_last_good_checkpoint_survives_crash_at_any_step(store: CheckpointStore) -> None:
    series = CheckpointSeries(store)
    for clock in range(4):
        write_checkpoint(series, VALUES, clock=clock)
    steps = 0
    for operations in range(100):
        crashing = CrashingStore.__new__(CrashingStore)
        crashing.__dict__.update(store.__dict__, remaining=operations)
        before = series.numbers()
        try:
            write_checkpoint(CheckpointSeries(crashing), VALUES, clock=100 + operations)
            written = True
            CheckpointSeries(crashing).prune()
        except Crash:
            steps += 1
            written = series.numbers()[-1] > before[-1]
        newest, warnings = series.newest()
        assert newest is not None and warnings == []
        assert newest.clock == 100 + operations if written else newest.number == before[-1]
        assert len(series.numbers()) >= 3
        if crashing.remaining:
            break
    assert steps > 10
    series.prune()
    assert {int(name.partition("/")[0]) for name in store.names()} == set(series.numbers())
