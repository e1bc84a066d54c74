"""Which clock a checkpoint is of, and when it is whole, whoever is late, goes, or cannot write."""

from __future__ import annotations

from typing import Any

from ps.checkpoint.series import shard_file, worker_file
from ps.config.every import Every
from ps.controller.core.checkpoint import Checkpoints, Made
from ps.messages import Cut, KeepState, Written


class Job:
    """Two workers and two shards, of which one holds slices."""

    def __init__(self, every: Every = Every(clocks=10), exact: bool = True, stretch: int = 1, parts: int = 1) -> None:
        self.at, self.held = {0: 3, 1: 4}, [1]
        self.posted: list[tuple[str, Any]] = []
        self.finished: list[Made] = []
        self.checkpoints = Checkpoints(self, every, exact, stretch, 7, self.finished.append, parts)

    def clocks(self) -> dict[int, int]:
        return self.at

    def holders(self) -> list[int]:
        return self.held

    def leased(self) -> dict[str, Any]:
        return {}

    def post(self, to: str, body: Any) -> None:
        self.posted.append((to, body))

    def write(self, cut: int, *names: str, why: str = "") -> None:
        for name in names:
            self.checkpoints.written(Written(cut, name, 10, 0, why), 2.0)

    def took(self) -> list[tuple[str, Any]]:
        posted, self.posted = self.posted, []
        return posted


ALL = (worker_file(7, 0), worker_file(7, 1), shard_file(7, 1))


def test_a_cut_of_all_is_told_ahead_and_whole_with_its_last_part() -> None:
    job = Job()
    job.checkpoints.on_clock(1.0)
    assert job.took() == [
        ("worker:0", KeepState(1, 7, 10)),
        ("worker:1", KeepState(1, 7, 10)),
        ("server:1", _cut(1, 10)),
    ]
    job.checkpoints.kept(0, 1, 10, 1.5)
    job.checkpoints.kept(1, 1, 10, 1.5)
    job.write(1, *ALL[:2])
    assert not job.finished
    job.write(1, ALL[2])
    [made] = job.finished
    assert (made.number, made.clock, made.clocks, made.nbytes, made.seconds) == (7, 10, {0: 10, 1: 10}, 30, 1.0)


def test_who_was_faster_than_the_news_moves_the_cut() -> None:
    job = Job(Every(seconds=5.0), stretch=4)
    job.checkpoints.begin(0.0)
    assert job.checkpoints.next_timer() == 5.0
    job.checkpoints.on_timer(5.0)
    assert [body.clock for _, body in job.took()[:2]] == [8, 8]
    job.at = {0: 50, 1: 51}
    job.checkpoints.kept(0, 1, 52, 5.1)
    later = job.took()
    assert later[0][1].cut == 2 and later[0][1].clock > 52 + 8 and later[0][1].clock % 4 == 0
    job.write(1, *ALL)  # of the cut that was given up
    assert not job.finished
    job.checkpoints.passed(2, 5.2)
    assert [type(body) for _, body in job.took()] == [KeepState, KeepState, Cut]


def test_slices_wait_for_the_clock_that_each_worker_names() -> None:
    job = Job(exact=False)
    job.checkpoints.on_clock(1.0)
    assert job.took() == [], "not every worker is at clock 10"
    job.at = {0: 12, 1: 30}
    job.checkpoints.on_clock(1.0)
    assert job.took() == [("worker:0", KeepState(1, 7, 0)), ("worker:1", KeepState(1, 7, 0))]
    job.checkpoints.kept(1, 1, 31, 1.5)
    job.checkpoints.kept(0, 1, 13, 1.5)
    assert job.took() == [("server:1", _cut(1, 13, 31))]


def test_parts_of_a_replica_are_asked_for_a_clock_at_which_both_exchange() -> None:
    """At any other they keep no state, and each would name a later one, for ever."""
    job = Job(exact=False, stretch=4, parts=2)
    job.at = {0: 12, 1: 13, 2: 30, 3: 28}
    job.checkpoints.on_clock(1.0)
    assert [body.clock for _, body in job.took()] == [16, 16, 32, 32]


def test_without_the_state_of_a_worker_that_is_gone_another_begins() -> None:
    job = Job(exact=False)
    job.at = {0: 12, 1: 12}
    job.checkpoints.on_clock(1.0)
    job.checkpoints.kept(1, 1, 13, 1.5)
    job.took()
    job.at = {1: 13}
    job.checkpoints.gone(0)
    assert job.took() == [("worker:1", KeepState(2, 7, 0))]
    job.checkpoints.kept(1, 2, 14, 1.6)
    assert job.took() == [("server:1", _cut(2, 0, 14))]
    job.write(2, ALL[1])
    job.checkpoints.gone(1)
    job.write(2, ALL[2])
    assert [made.clocks for made in job.finished] == [{1: 14}]


def test_what_cannot_be_written_is_said_and_the_next_one_is_tried() -> None:
    job = Job()
    job.checkpoints.on_clock(1.0)
    job.write(1, ALL[0], why="OSError: No space left on device")
    assert [made.why for made in job.finished] == [f"checkpoint 7: {ALL[0]}: OSError: No space left on device"]
    job.took()
    job.checkpoints.on_clock(2.0)
    assert job.took() == [], "its parts are being deleted"
    job.checkpoints.number = 8
    job.checkpoints.on_clock(2.0)
    assert [body.number for _, body in job.took()] == [8, 8, 8]


def test_one_that_cannot_go_on_is_tried_again() -> None:
    """A shard has got slices that have no values yet: there is nothing to keep until they have."""
    job = Job()
    job.checkpoints.on_clock(1.0)
    job.took()
    job.held = []
    job.checkpoints.passed(1, 1.5)
    assert job.took() == [] and job.checkpoints.next_timer() < 10.0
    job.held = [1]
    job.checkpoints.on_timer(job.checkpoints.next_timer())
    assert [body.cut for _, body in job.took()] == [2, 2, 2]


def test_slow_storage_delays_one_checkpoint_and_brings_no_more_of_them() -> None:
    job = Job(exact=False)
    job.at, job.checkpoints.number = {0: 12, 1: 12}, 0  # the one before is still being finished
    job.checkpoints.on_clock(1.0)
    job.checkpoints.number = 7
    job.checkpoints.on_timer(job.checkpoints.next_timer())
    for rank in (0, 1):
        job.checkpoints.kept(rank, 1, 13, 3.0)
    job.write(1, *ALL)
    assert len(job.finished) == 1
    job.took()
    job.checkpoints.number = 8
    assert job.checkpoints.next_timer() == float("inf"), "the next is due at clock 20"
    job.checkpoints.on_clock(4.0)
    assert job.took() == []


def test_the_last_one_is_of_a_near_clock_however_far_ahead_others_were() -> None:
    job = Job()
    job.checkpoints.on_clock(1.0)
    job.checkpoints.kept(0, 1, 500, 1.5)
    job.at = {0: 1003, 1: 1004}
    job.took()
    job.checkpoints.hurry(2.0)
    assert [body.clock for _, body in job.took()[:2]] == [1005, 1005]


def test_one_that_is_being_written_is_the_last() -> None:
    job = Job()
    job.checkpoints.on_clock(1.0)
    job.write(1, ALL[0])
    job.took()
    job.checkpoints.hurry(2.0)
    assert job.took() == []
    job.write(1, *ALL[1:])
    assert len(job.finished) == 1 and job.checkpoints.next_timer() == float("inf")


def test_job_end_waits_until_checkpoint_is_finalized() -> None:
    job = Job()
    job.checkpoints.on_clock(1.0)
    job.write(1, *ALL)
    assert job.checkpoints.outlasts(2.0)
    job.checkpoints.on_finalized(8, "")
    assert not job.checkpoints.outlasts(2.0)


def _cut(cut: int, *clocks: int) -> Any:
    class Same:
        def __eq__(self, other: object) -> bool:
            return isinstance(other, Cut) and (other.cut, other.number, other.clock_W.tolist()) == (cut, 7, [*clocks])

        def __repr__(self) -> str:
            return f"Cut({cut}, 7, {clocks})"

    return Same()
