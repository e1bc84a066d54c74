"""Classification of process exits, based on the exit status and the controller's view of the job."""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from ps.errors import StoppedError
from ps.launch.process.output import error_tail, is_traceback
from ps.launch.process.supervisor import ProcessExit
from ps.types import worker_peer

JobOutcome = tuple[str, bool]  # (stop reason, whether the job failed)


class ExitKind(Enum):
    """The classification of a worker's exit."""

    NORMAL = "finished normally, or exited because the job ended"
    UNDECIDED = "undecided, because its last message may still be in flight"
    SCRIPT_ERROR = "script error that a restart would repeat"
    LOST = "died unexpectedly and may be restarted"


@dataclass
class Failure:
    """The reason a run failed, with the exit of the responsible process if known."""

    reason: str
    exit: ProcessExit | None = None
    culprit: str | None = None  # peer id of the failed worker or server, if the controller identified one

    @property
    def code(self) -> int:
        return (self.exit.shell_code if self.exit is not None else 0) or 1

    def lost_peer(self, workers: Sequence[Mapping[str, Any]]) -> str | None:
        """Return the id of the peer whose loss failed the run, or None for other causes, such as a script error.

        `workers` is the worker list of the controller's status.
        """
        if self.culprit is not None:
            not_lost = {worker_peer(worker["rank"]) for worker in workers if worker["state"] != "lost"}
            return None if self.culprit in not_lost else self.culprit
        if self.exit is None or self.exit.code != -signal.SIGKILL:
            return None
        role, _, number = self.exit.name.partition(" ")
        return f"{role}:{number}" if role in ("worker", "server") else None

    def format_output(self) -> list[str]:
        """Return the lines that end the failure report: the process's traceback or last output."""
        reported = self.reason.splitlines()[1:]  # a traceback forwarded by the controller
        if self.exit is None:
            return reported
        header = f"[{self.exit.name}] {self.exit.description}"
        printed = error_tail(self.exit.tail)
        if printed and (is_traceback(printed) or not reported):
            return [f"{header}; last output:", *printed]
        return [f"{header}; reported error:", *reported] if reported else [f"{header}; no output"]


def classify_exit(exit: ProcessExit, state: str, outcome: JobOutcome | None, settled: bool) -> tuple[ExitKind, str]:
    """Classify a worker's exit and return the classification with an explanation.

    Args:
        exit: The exit status of the worker's process.
        state: The worker's state according to the controller.
        outcome: The job's outcome, or None while it is running.
        settled: Whether enough time has passed for the worker's last message to arrive.
    """
    if exit.requested:
        return ExitKind.NORMAL, "terminated by the launcher"
    if outcome is not None and outcome[1]:
        return ExitKind.NORMAL, "the job has failed already"  # the controller identifies the culprit
    if outcome is not None and (exit.code == 0 or raised_stopped_error(exit)):
        return ExitKind.NORMAL, "the job has ended"
    if state == "done":
        return (
            ExitKind.NORMAL if exit.code == 0 else ExitKind.SCRIPT_ERROR
        ), f"{exit.description} after its last clock"
    if outcome is not None and state == "lost":  # the job finished before this exit was noticed
        return ExitKind.LOST, f"{exit.description} without leaving the cluster"
    if outcome is not None:
        return ExitKind.SCRIPT_ERROR, f"{exit.description} while the job was ending"
    if exit.code >= 0 and state == "running" and not settled:
        return ExitKind.UNDECIDED, ""
    if exit.code == 0 and state == "expected":
        return ExitKind.SCRIPT_ERROR, "exited without joining the cluster; the script must call ps.connect()"
    if exit.code > 0 and state == "expected":
        return ExitKind.SCRIPT_ERROR, f"{exit.description} before it joined the cluster"
    return ExitKind.LOST, f"{exit.description} without leaving the cluster"


def describe_missed_faults(faults: int, pending: Sequence[str], clocks: Sequence[int], reason: str) -> str:
    """Return the failure message for a run that ended before all scheduled faults were injected.

    Such a run must fail, or it would appear to have survived those faults.
    """
    low, high = min(clocks, default=0), max(clocks, default=0)
    clock_range = f"clock {low}" if low == high else f"clocks {low} to {high}"
    return (
        f"faults: {len(pending)} of {faults} not injected: {', '.join(pending)}. "
        f"The run ended at {clock_range}: {reason}"
    )


def exited_cleanly(exit: ProcessExit) -> bool:
    """Return whether a server exited cleanly, either with code 0 or from the launcher's SIGTERM."""
    return exit.code == 0 or (exit.requested and exit.code in (-signal.SIGTERM, 128 + signal.SIGTERM))


def evaluator_failed(evaluator: ProcessExit) -> bool:
    """Return whether the evaluator crashed, as opposed to exiting because the job ended."""
    return not raised_stopped_error(evaluator) and (
        evaluator.code > 0 or (evaluator.code < 0 and not evaluator.requested)
    )


def raised_stopped_error(exit: ProcessExit) -> bool:
    """Return whether a process exited with an uncaught StoppedError.

    This is not a failure: the script simply does not check `client.should_stop`.
    """
    last = next((line for line in reversed(exit.tail) if line.strip()), "")
    return StoppedError.__name__ in last
