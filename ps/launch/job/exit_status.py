"""Classification of process exits, based on the exit status and the controller's view of the job."""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from ps.errors import StoppedError
from ps.launch.process.output import is_traceback, last_words
from ps.launch.process.supervisor import Exit

Outcome = tuple[str, bool]  # (stop reason, whether the job failed)


class End(Enum):
    """The classification of a worker's exit."""

    FINE = "finished normally, or exited because the job ended"
    UNCLEAR = "undecided, because its last message may still be in flight"
    BROKEN = "script error that a restart would repeat"
    LOST = "died unexpectedly and may be restarted"


@dataclass
class Failure:
    """The reason a run failed, with the exit of the responsible process if known."""

    why: str
    exit: Exit | None = None
    culprit: str | None = None  # peer id of the failed worker or server, if the controller identified one

    @property
    def code(self) -> int:
        return (self.exit.shell_code if self.exit is not None else 0) or 1

    def last_words(self) -> list[str]:
        """Return the lines that end the failure report: the process's traceback or last output."""
        reported = self.why.splitlines()[1:]  # a traceback forwarded by the controller
        if self.exit is None:
            return reported
        header = f"[{self.exit.name}] {self.exit.words}"
        printed = last_words(self.exit.tail)
        if printed and (is_traceback(printed) or not reported):
            return [f"{header}; last output:", *printed]
        return [f"{header}; reported error:", *reported] if reported else [f"{header}; no output"]


def judge(exit: Exit, state: str, outcome: Outcome | None, settled: bool) -> tuple[End, str]:
    """Classify a worker's exit and return the classification with an explanation.

    Args:
        exit: The exit status of the worker's process.
        state: The worker's state according to the controller.
        outcome: The job's outcome, or None while it is running.
        settled: Whether enough time has passed for the worker's last message to arrive.
    """
    if exit.asked:
        return End.FINE, "terminated by the launcher"
    if outcome is not None and outcome[1]:
        return End.FINE, "the job has failed already"  # the controller identifies the culprit
    if outcome is not None and (exit.code == 0 or heard_of_the_end(exit)):
        return End.FINE, "the job has ended"
    if state == "done":
        return (End.FINE if exit.code == 0 else End.BROKEN), f"{exit.words} after its last clock"
    if outcome is not None and state == "lost":  # the job finished before this exit was noticed
        return End.LOST, f"{exit.words} without leaving the cluster"
    if outcome is not None:
        return End.BROKEN, f"{exit.words} while the job was ending"
    if exit.code >= 0 and state == "running" and not settled:
        return End.UNCLEAR, ""
    if exit.code == 0 and state == "expected":
        return End.BROKEN, "exited without joining the cluster; the script must call ps.connect()"
    if exit.code > 0 and state == "expected":
        return End.BROKEN, f"{exit.words} before it joined the cluster"
    return End.LOST, f"{exit.words} without leaving the cluster"


def missed(faults: int, pending: Sequence[str], clocks: Sequence[int], reason: str) -> str:
    """Return the failure message for a run that ended before all scheduled faults were injected.

    Such a run must fail, or it would appear to have survived those faults.
    """
    low, high = min(clocks, default=0), max(clocks, default=0)
    clock_range = f"clock {low}" if low == high else f"clocks {low} to {high}"
    return (
        f"faults: {len(pending)} of {faults} not injected: {', '.join(pending)}. "
        f"The run ended at {clock_range}: {reason}"
    )


def ended(exit: Exit) -> bool:
    """Return whether a server exited cleanly, either with code 0 or from the launcher's SIGTERM."""
    return exit.code == 0 or (exit.asked and exit.code in (-signal.SIGTERM, 128 + signal.SIGTERM))


def failed(evaluator: Exit) -> bool:
    """Return whether the evaluator crashed, as opposed to exiting because the job ended."""
    return not heard_of_the_end(evaluator) and (evaluator.code > 0 or (evaluator.code < 0 and not evaluator.asked))


def heard_of_the_end(exit: Exit) -> bool:
    """Return whether a process exited with an uncaught StoppedError.

    This is not a failure: the script simply does not check `client.should_stop`.
    """
    last = next((line for line in reversed(exit.tail) if line.strip()), "")
    return StoppedError.__name__ in last
