"""The future that `client.push` returns, and the per-slice push results that it reports."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeAlias

from ps.errors import ConfigError
from ps.messages import PushStatus
from ps.worker.core.actions import PushHandle
from ps.worker.encoding.shared_slice_pushes import PendingBundle
from ps.worker.io.event_loop import EventLoop
from ps.worker.ops.push import Pusher


@dataclass(frozen=True, slots=True)
class Applied:
    """A push result: the update is included in `version` of the slice."""

    version: int


@dataclass(frozen=True, slots=True)
class Gathered:
    """A push result: the server has received the update, but has not yet committed its round."""


@dataclass(frozen=True, slots=True)
class Refused:
    """A push result: the update was rejected. With error feedback, a late update is added to the next push."""

    reason: str


@dataclass(frozen=True, slots=True)
class Accumulated:
    """A push result: the gradient was accumulated on the worker and will be sent at the end of the round."""


Verdict: TypeAlias = Applied | Gathered | Refused | Accumulated


class PushFuture:
    """The pending per-slice results of one push.

    Waiting runs the worker's event loop, so use the future only from the worker's thread.
    """

    def __init__(
        self,
        worker: EventLoop,
        pusher: Pusher,
        clock: int,
        handle: PushHandle | None = None,
        held: Mapping[int, PendingBundle] = {},
        local: Verdict | None = None,
    ) -> None:
        """Track one push.

        Args:
            handle: The slices that were sent.
            held: Bundles, by slice, that are buffered until their other members are pushed.
            local: The result of a push that was accumulated or dropped instead of sent.
        """
        self._worker, self._pusher, self._clock = worker, pusher, clock
        self._handle, self._held, self._local = handle, held, local

    @property
    def is_done(self) -> bool:
        """Whether every slice of the push has a final result."""
        pushes = self._worker.session.pushes
        if self._handle is not None and self._handle.push in pushes:
            return False
        handles = [(slice_id, held.handle) for slice_id, held in self._held.items()]
        return not any(
            handle is None or (handle.push in pushes and i in pushes[handle.push].open) for i, handle in handles
        )

    def verdicts(self) -> dict[str, Verdict]:
        """Return the push results that are known so far, without waiting.

        Returns:
            The results by slice name, as used in error messages. Slices without a result are omitted.
        """
        if self._local is not None:
            return {"": self._local}
        describe = self._worker.keyspace.describe
        results: dict[str, Verdict] = {}
        handles: list[tuple[PushHandle, int | None]] = [] if self._handle is None else [(self._handle, None)]
        handles += [(held.handle, slice_id) for slice_id, held in self._held.items() if held.handle is not None]
        for handle, only_slice in handles:
            entry = self._worker.session.pushes.get(handle.push)
            for slice_id in entry.gathered if entry is not None else ():
                if only_slice in (None, slice_id):
                    results[describe(slice_id)] = Gathered()
            for slice_id, (code, version) in handle.final.items():
                if only_slice in (None, slice_id):
                    late = Refused(f"late: version {version} was committed without it")
                    results[describe(slice_id)] = Applied(version) if code == PushStatus.APPLIED else late
        return results

    def result(self, timeout: float | None = None) -> dict[str, Verdict]:
        """Block until every slice of the push has a final result.

        Args:
            timeout: Seconds to wait. By default, wait as long as the other workers make progress.

        Returns:
            `Applied` or `Refused` by slice name. A push that was not sent has a single result under the key "".

        Raises:
            ConfigError: The timeout is not positive, or the consistency model cannot commit the push before `tick`.
            DeadlineError: The results did not arrive in time.
        """
        self._worker.check_process()
        session = self._worker.session
        waits_for_tick = session.is_synchronous and session.clock <= self._clock
        if not self.is_done and waits_for_tick:
            raise ConfigError(
                f"result: This consistency model commits the push of clock {self._clock} only when the clock is "
                f"finished. Call tick() first."
            )
        if timeout is not None and not timeout > 0:
            raise ConfigError(
                f"timeout: expected seconds > 0, got {timeout!r}; use `verdicts()` to check without waiting"
            )
        seconds = math.inf if timeout is None else timeout
        if any(held.handle is None for held in self._held.values()):
            self._pusher.flush_bundles()
        self._worker.wait(lambda: self.is_done, seconds, lambda: "push: " + self._worker.stalls.describe_pushes())
        return self.verdicts()
