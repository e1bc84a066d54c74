"""Tests for the classification of process exits."""

from __future__ import annotations

import pytest

from ps.launch.job.exit_status import ExitKind, Failure, JobOutcome, classify_exit, evaluator_failed, exited_cleanly
from ps.launch.process.supervisor import ProcessExit

FAILED, STOPPED = ("worker 1 failed", True), ("--stop-after 600s is reached", False)


def exit_with(code: int, *tail: str, asked: bool = False) -> ProcessExit:
    return ProcessExit("worker 0", code, asked, 0.0, list(tail))


@pytest.mark.parametrize(
    ("code", "state", "outcome", "settled", "end"),
    [
        (0, "done", None, False, ExitKind.NORMAL),
        (0, "done", STOPPED, False, ExitKind.NORMAL),
        (3, "done", None, False, ExitKind.SCRIPT_ERROR),
        (3, "done", FAILED, False, ExitKind.NORMAL),  # the job's outcome already reports the failure
        (0, "running", None, False, ExitKind.UNDECIDED),
        (0, "running", None, True, ExitKind.LOST),
        (3, "running", None, False, ExitKind.UNDECIDED),
        (3, "running", None, True, ExitKind.LOST),
        (-9, "running", None, False, ExitKind.LOST),
        (-9, "expected", None, False, ExitKind.LOST),
        (3, "lost", None, False, ExitKind.LOST),  # the controller saw its connection close
        (0, "expected", None, False, ExitKind.SCRIPT_ERROR),
        (3, "expected", None, False, ExitKind.SCRIPT_ERROR),
        (0, "running", STOPPED, False, ExitKind.NORMAL),
        (3, "running", STOPPED, False, ExitKind.SCRIPT_ERROR),
        (-9, "lost", STOPPED, False, ExitKind.LOST),  # the job finished before this exit was noticed
    ],
)
def test_worker_exit_classification(
    code: int, state: str, outcome: JobOutcome | None, settled: bool, end: ExitKind
) -> None:
    assert classify_exit(exit_with(code), state, outcome, settled)[0] is end
    assert classify_exit(exit_with(code, asked=True), state, outcome, settled)[0] is ExitKind.NORMAL


def test_uncaught_stopped_error_is_not_a_failure() -> None:
    stopped_exit = exit_with(
        1, "Traceback (most recent call last):", "ps.errors.StoppedError: the job has stopped: ...", ""
    )
    assert classify_exit(stopped_exit, "running", STOPPED, False)[0] is ExitKind.NORMAL
    assert classify_exit(stopped_exit, "done", STOPPED, False)[0] is ExitKind.NORMAL
    assert classify_exit(exit_with(1, "ValueError"), "done", STOPPED, False)[0] is ExitKind.SCRIPT_ERROR


def test_failure_report_and_exit_code() -> None:
    trace = ["Traceback (most recent call last):", "ValueError: 2"]
    assert Failure("why", exit_with(1, "hello", *trace)).format_output() == [
        "[worker 0] exit code 1; last output:", *trace,
    ]  # fmt: skip
    assert Failure("why:\nTraceback", exit_with(1, "hello")).format_output()[1:] == ["Traceback"]
    assert Failure("why", exit_with(-9)).format_output() == ["[worker 0] killed by SIGKILL; no output"]
    assert Failure("why").format_output() == [] and Failure("why").code == 1
    assert Failure("why", exit_with(0)).code == 1 and Failure("why", exit_with(-15)).code == 143


def test_server_exit_is_clean_on_code_0_or_requested_sigterm() -> None:
    assert exited_cleanly(exit_with(0)) and exited_cleanly(exit_with(-15, asked=True))
    assert (
        not exited_cleanly(exit_with(-15))
        and not exited_cleanly(exit_with(-9, asked=True))
        and not exited_cleanly(exit_with(1))
    )


def test_evaluator_fails_only_on_its_own_error() -> None:
    assert (
        evaluator_failed(exit_with(1, "KeyError: 1"))
        and evaluator_failed(exit_with(1, asked=True))
        and evaluator_failed(exit_with(-11))
    )
    assert (
        not evaluator_failed(exit_with(0))
        and not evaluator_failed(exit_with(-15, asked=True))
        and not evaluator_failed(exit_with(-9, asked=True))
    )
    assert not evaluator_failed(exit_with(1, "ps.errors.StoppedError: the job has stopped"))


def test_lost_peer_excludes_script_errors() -> None:
    workers = [{"rank": 0, "state": "done"}, {"rank": 1, "state": "lost"}]
    assert Failure("why", exit_with(-9)).lost_peer(workers) == "worker:0"
    assert Failure("why", exit_with(1)).lost_peer(workers) is None
    assert Failure("why", culprit="worker:0").lost_peer(workers) is None
    assert Failure("why", culprit="worker:1").lost_peer(workers) == "worker:1"
