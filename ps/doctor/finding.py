"""The result type of `psctl doctor` checks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

from ps.errors import Error

WAIT_S = 3.0  # network timeout for every check
Level = Literal["ok", "warning", "problem"]
Check = Callable[[], Iterable["Finding"]]


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one diagnostic check. The field names are the keys of `psctl doctor --json`.

    Attributes:
        level: The severity.
        what: The subject of the check, such as "memory".
        found: The observed state.
        remedy: How to fix it. Empty only if the level is "ok".
    """

    level: Level
    what: str
    found: str
    remedy: str = ""

    def __str__(self) -> str:
        remedy = f"; {self.remedy}" if self.remedy else ""
        return " ".join(f"{self.level:<7}  {self.what}: {self.found}{remedy}".splitlines())


def ok(subject: str, detail: str) -> Finding:
    return Finding("ok", subject, detail)


def warning(subject: str, detail: str, remedy: str) -> Finding:
    return Finding("warning", subject, detail, remedy)


def problem(subject: str, detail: str, remedy: str) -> Finding:
    return Finding("problem", subject, detail, remedy)


def run_check(subject: str, check: Check) -> Iterator[Finding]:
    """Run a check and yield its findings, reporting import, OS and ps errors as problems."""
    try:
        yield from check()
    except ImportError as error:
        yield problem(
            subject, f"not checked: {error}", "install the missing package: pip install --upgrade paramserver"
        )
    except (Error, OSError) as error:
        yield problem(subject, f"failed: {error}", "fix this error, then run psctl doctor again")
