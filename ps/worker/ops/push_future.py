"""What became of a push: its future and the verdicts that it gives."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeAlias

from ps.errors import ConfigError
from ps.messages import Code
from ps.worker.core.actions import Left
from ps.worker.encoding.bundling import Held
from ps.worker.io.event_loop import Engine
from ps.worker.ops.push import Pushing


@dataclass(frozen=True, slots=True)
class Applied:
    """The push is in this version of the slice."""

    version: int


@dataclass(frozen=True, slots=True)
class Gathered:
    """The push has arrived and waits for its round to be committed."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The push was refused; with error feedback it comes back with the next one."""

    reason: str


@dataclass(frozen=True, slots=True)
class Accumulated:
    """The gradient stays on the worker until the next push that travels."""


Verdict: TypeAlias = Applied | Gathered | Refused | Accumulated


class PushFuture:
    """The verdicts of one push, slice by slice. Waiting runs the worker, so use it from the worker's thread."""

    def __init__(
        self,
        worker: Engine,
        pushing: Pushing,
        clock: int,
        left: Left | None = None,
        held: Mapping[int, Held] = {},
        local: Verdict | None = None,
    ) -> None:
        """left: what of the push has left at once. held: the bundles of which it has brought some members only."""
        self._worker, self._pushing, self._clock = worker, pushing, clock
        self._left, self._held, self._local = left, held, local

    @property
    def is_done(self) -> bool:
        """Every slice has its final verdict."""
        pushes = self._worker.session.pushes
        if self._left is not None and self._left.push in pushes:
            return False
        left = [(slice_id, held.left) for slice_id, held in self._held.items()]
        return not any(one is None or (one.push in pushes and i in pushes[one.push].open) for i, one in left)

    def verdicts(self) -> dict[str, Verdict]:
        """What is known now, by slice (named as in messages); slices without any verdict are absent."""
        if self._local is not None:
            return {"": self._local}
        describe = self._worker.keyspace.describe
        known: dict[str, Verdict] = {}
        parts: list[tuple[Left, int | None]] = [] if self._left is None else [(self._left, None)]
        parts += [(held.left, slice_id) for slice_id, held in self._held.items() if held.left is not None]
        for left, only in parts:
            entry = self._worker.session.pushes.get(left.push)
            for slice_id in entry.gathered if entry is not None else ():
                if only in (None, slice_id):
                    known[describe(slice_id)] = Gathered()
            for slice_id, (code, version) in left.final.items():
                if only in (None, slice_id):
                    late = Refused(f"late: version {version} was committed without it")
                    known[describe(slice_id)] = Applied(version) if code == Code.APPLIED else late
        return known

    def result(self, timeout: float | None = None) -> dict[str, Verdict]:
        """The final verdict of every slice: Applied or Refused; of a push that did not travel, one under the key "".

        Raises: ConfigError when it cannot come before `tick` (gathering models commit finished clocks); DeadlineError.
        """
        self._worker.check_process()
        session = self._worker.session
        waits_for_tick = session.gathers and session.clock <= self._clock
        if not self.is_done and waits_for_tick:
            raise ConfigError(
                f"result: under this consistency model the push of clock {self._clock} is committed when the clock is "
                f"finished; call tick() first"
            )
        if timeout is not None and not timeout > 0:
            raise ConfigError(f"timeout: expected seconds > 0, got {timeout!r}; `verdicts()` looks without waiting")
        seconds = math.inf if timeout is None else timeout
        if any(held.left is None for held in self._held.values()):
            self._pushing.let_go()
        self._worker.wait(lambda: self.is_done, seconds, lambda: "push: " + self._worker.missing.verdicts())
        return self.verdicts()
