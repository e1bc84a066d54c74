"""Checkpoint coordination with fast, slow and lost workers and with failing storage."""

from __future__ import annotations

from typing import Any

from ps.checkpoint.numbered_checkpoints import shard_file, worker_file
from ps.config.every import CheckpointInterval
from ps.controller.core.checkpoint import CheckpointAttempt, CheckpointCoordinator
from ps.messages import CaptureState, CheckpointCut, CheckpointFileWritten, Holding, HoldReleased


class FakeJob:
    """A fake job with two workers and two shards, of which only shard 1 holds slices."""

    def __init__(
        self,
        every: CheckpointInterval = CheckpointInterval(clocks=10),
        exact: bool = True,
        exchange_period: int = 1,
        stages: int = 1,
    ) -> None:
        self.worker_clocks, self.shards = {0: 3, 1: 4}, [1]
        self.posted: list[tuple[str, Any]] = []
        self.finished: list[CheckpointAttempt] = []
        self.checkpoints = CheckpointCoordinator(self, every, exact, exchange_period, 7, self.finished.append, stages)

    def clocks(self) -> dict[int, int]:
        return self.worker_clocks

    def nonempty_shards(self) -> list[int]:
        return self.shards

    def completed_ranges(self) -> dict[str, Any]:
        return {}

    def data_records(self) -> dict[str, Any]:
        return {}

    def departed_clock(self) -> int:
        return 0

    def waiting_rank(self) -> int:
        return -1

    def post(self, to: str, body: Any) -> None:
        self.posted.append((to, body))

    def write(self, cut: int, *names: str, why: str = "") -> None:
        for name in names:
            self.checkpoints.on_file_written(CheckpointFileWritten(cut, name, 10, 0, why), 2.0)

    def take_posted(self) -> list[tuple[str, Any]]:
        posted, self.posted = self.posted, []
        return posted


ALL_FILES = (worker_file(7, 0), worker_file(7, 1), shard_file(7, 1))


def test_common_cut_is_announced_ahead_and_completes_with_last_file() -> None:
    job = FakeJob()
    job.checkpoints.on_clock(1.0)
    assert job.take_posted() == [
        ("worker:0", CaptureState(1, 7, 10)),
        ("worker:1", CaptureState(1, 7, 10)),
        ("server:1", _cut(1, 10)),
    ]
    job.checkpoints.on_state_saved(0, 1, 10, 1.5)
    job.checkpoints.on_state_saved(1, 1, 10, 1.5)
    job.write(1, *ALL_FILES[:2])
    assert not job.finished
    job.write(1, ALL_FILES[2])
    [attempt] = job.finished
    assert (attempt.number, attempt.clock, attempt.clocks, attempt.nbytes, attempt.seconds) == (
        7,
        10,
        {0: 10, 1: 10},
        30,
        1.0,
    )


def test_cut_moves_ahead_if_worker_or_shard_has_passed_it() -> None:
    job = FakeJob(CheckpointInterval(seconds=5.0), exchange_period=4)
    job.checkpoints.start_interval(0.0)
    assert job.checkpoints.next_timer() == 5.0
    job.checkpoints.on_timer(5.0)
    assert [body.clock for _, body in job.take_posted()[:2]] == [8, 8]
    job.worker_clocks = {0: 50, 1: 51}
    job.checkpoints.on_state_saved(0, 1, 52, 5.1)
    later = job.take_posted()
    assert later[0][1].cut == 2 and later[0][1].clock > 52 + 8 and later[0][1].clock % 4 == 0
    job.write(1, *ALL_FILES)  # files of the abandoned attempt
    assert not job.finished
    job.checkpoints.on_cut_missed(2, 5.2)
    assert [type(body) for _, body in job.take_posted()] == [CaptureState, CaptureState, CheckpointCut]


def test_asynchronous_cut_uses_each_workers_reported_clock() -> None:
    job = FakeJob(exact=False)
    job.checkpoints.on_clock(1.0)
    assert job.take_posted() == [], "not every worker is at clock 10"
    job.worker_clocks = {0: 12, 1: 30}
    job.checkpoints.on_clock(1.0)
    assert job.take_posted() == [("worker:0", CaptureState(1, 7, 0)), ("worker:1", CaptureState(1, 7, 0))]
    job.checkpoints.on_state_saved(1, 1, 31, 1.5)
    job.checkpoints.on_state_saved(0, 1, 13, 1.5)
    assert job.take_posted() == [("server:1", _cut(1, 13, 31))]


def test_pipeline_stages_save_at_common_exchange_clock() -> None:
    """Stages cannot save between exchanges, so any other clock would be retried forever."""
    job = FakeJob(exact=False, exchange_period=4, stages=2)
    job.worker_clocks = {0: 12, 1: 13, 2: 30, 3: 28}
    job.checkpoints.on_clock(1.0)
    assert [body.clock for _, body in job.take_posted()] == [16, 16, 32, 32]


def test_checkpoint_restarts_if_worker_leaves_before_writing() -> None:
    job = FakeJob(exact=False)
    job.worker_clocks = {0: 12, 1: 12}
    job.checkpoints.on_clock(1.0)
    job.checkpoints.on_state_saved(1, 1, 13, 1.5)
    job.take_posted()
    job.worker_clocks = {1: 13}
    job.checkpoints.on_worker_exit(0)
    released = [("worker:0", HoldReleased(1)), ("worker:1", HoldReleased(1))]
    assert job.take_posted() == [*released, ("worker:1", CaptureState(2, 7, 0))]
    job.checkpoints.on_state_saved(1, 2, 14, 1.6)
    assert job.take_posted() == [("server:1", _cut(2, 0, 14))]
    job.write(2, ALL_FILES[1])
    job.checkpoints.on_worker_exit(1)
    job.write(2, ALL_FILES[2])
    assert [attempt.clocks for attempt in job.finished] == [{1: 14}]


def test_write_failure_is_reported_and_next_checkpoint_starts() -> None:
    job = FakeJob()
    job.checkpoints.on_clock(1.0)
    job.write(1, ALL_FILES[0], why="OSError: No space left on device")
    assert [attempt.error for attempt in job.finished] == [
        f"checkpoint 7: {ALL_FILES[0]}: OSError: No space left on device"
    ]
    job.take_posted()
    job.checkpoints.on_clock(2.0)
    assert job.take_posted() == [], "its files are still being deleted"
    job.checkpoints.on_finalized(8, "")
    job.checkpoints.on_clock(2.0)
    assert [body.number for _, body in job.take_posted()] == [8, 8, 8]


def test_checkpoint_is_retried_after_new_slices_are_initialized() -> None:
    job = FakeJob()
    job.checkpoints.on_clock(1.0)
    job.take_posted()
    job.shards = []
    job.checkpoints.on_cut_missed(1, 1.5)
    assert job.take_posted() == [] and job.checkpoints.next_timer() < 10.0
    job.shards = [1]
    job.checkpoints.on_timer(job.checkpoints.next_timer())
    assert [body.cut for _, body in job.take_posted()] == [2, 2, 2]


def test_slow_storage_delays_checkpoint_without_adding_extra_ones() -> None:
    job = FakeJob(exact=False)
    job.worker_clocks, job.checkpoints.number = {0: 12, 1: 12}, 0  # the previous one is still being finalized
    job.checkpoints.on_clock(1.0)
    job.checkpoints.number = 7
    job.checkpoints.on_timer(job.checkpoints.next_timer())
    for rank in (0, 1):
        job.checkpoints.on_state_saved(rank, 1, 13, 3.0)
    job.write(1, *ALL_FILES)
    assert len(job.finished) == 1
    job.take_posted()
    job.checkpoints.number = 8
    assert job.checkpoints.next_timer() == float("inf"), "the next is due at clock 20"
    job.checkpoints.on_clock(4.0)
    assert job.take_posted() == []


def test_final_checkpoint_uses_next_clock_regardless_of_earlier_lead() -> None:
    job = FakeJob()
    job.checkpoints.on_clock(1.0)
    job.checkpoints.on_state_saved(0, 1, 500, 1.5)
    job.worker_clocks = {0: 1003, 1: 1004}
    job.take_posted()
    job.checkpoints.request_final(2.0)
    assert [body.clock for _, body in job.take_posted()[:2]] == [1005, 1005]


def test_checkpoint_being_written_serves_as_final_checkpoint() -> None:
    job = FakeJob()
    job.checkpoints.on_clock(1.0)
    job.write(1, ALL_FILES[0])
    job.take_posted()
    job.checkpoints.request_final(2.0)
    assert job.take_posted() == []
    job.write(1, *ALL_FILES[1:])
    assert len(job.finished) == 1 and job.checkpoints.next_timer() == float("inf")


def test_job_end_waits_until_checkpoint_is_finalized() -> None:
    job = FakeJob()
    job.checkpoints.on_clock(1.0)
    job.write(1, *ALL_FILES)
    assert job.checkpoints.is_busy
    job.checkpoints.on_finalized(8, "")
    assert not job.checkpoints.is_busy


def test_checkpoint_fails_only_when_its_writes_make_no_progress() -> None:
    job = FakeJob()
    job.checkpoints.on_clock(1.0)
    assert job.checkpoints.next_timer() == float("inf"), "the workers may be far from the cut"
    for rank in (0, 1):
        job.checkpoints.on_state_saved(rank, 1, 10, 2.0)
    job.write(1, *ALL_FILES[:2])
    job.checkpoints.on_write_progress(200.0)
    job.checkpoints.on_timer(400.0)
    assert not job.finished
    job.checkpoints.on_timer(job.checkpoints.next_timer())
    assert [attempt.error for attempt in job.finished] == [f"checkpoint 7: {ALL_FILES[2]}: no progress for 300 s"]


def _cut(cut: int, *clocks: int) -> Any:
    class CutMatcher:
        def __eq__(self, other: object) -> bool:
            return isinstance(other, CheckpointCut) and (other.cut, other.number, other.clock_W.tolist()) == (
                cut,
                7,
                [*clocks],
            )

        def __repr__(self) -> str:
            return f"CheckpointCut({cut}, 7, {clocks})"

    return CutMatcher()


def held_job() -> FakeJob:
    """Return an asynchronous job in which worker 1 holds for a checkpoint that worker 0 has yet to capture."""
    job = FakeJob(exact=False)
    job.worker_clocks = {0: 12, 1: 12}
    job.checkpoints.on_clock(1.0)
    job.checkpoints.on_state_saved(1, 1, 13, 1.5)
    job.take_posted()
    return job


def test_hold_is_released_for_blocked_worker_and_retried_once_it_advances() -> None:
    job = held_job()
    job.checkpoints.on_worker_waiting(0, blocked_on=1)
    job.checkpoints.on_clock(2.0)
    assert job.take_posted() == [("worker:0", HoldReleased(1)), ("worker:1", HoldReleased(1))]
    job.worker_clocks = {0: 13, 1: 14}
    job.checkpoints.on_clock(3.0)
    assert [body for _, body in job.take_posted()] == [CaptureState(2, 7, 0)] * 2


def test_hold_for_attempt_of_previous_controller_is_released() -> None:
    job = held_job()
    job.checkpoints.on_holding(Holding(1, 1, 1, False), 2.0)
    assert job.take_posted() == []
    job.checkpoints.on_holding(Holding(1, 1, 99, False), 2.0)
    assert job.take_posted() == [("worker:1", HoldReleased(99))]
