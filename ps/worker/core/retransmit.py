"""When what is unanswered is sent again: ever later, and not while it moves."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeAlias

from ps.buffers import UnderWay

BACKOFF_MAX = 5  # resends wait resend_s * 2^0 ... 2^5
INIT = -1

Key: TypeAlias = tuple[Any, ...]  # (kind, shard, ...); the last part names a push, or INIT


@dataclass(slots=True)
class Due:
    """When something unanswered is sent again."""

    at: float
    tries: int = 0
    sent: float = 0.0  # when it was handed over last
    held_s: float = 0.0  # after that the transport still had it, when we last looked


class Resends:
    """The timers of a session, by what they are for."""

    def __init__(self, resend_s: float) -> None:
        self.resend_s = resend_s
        self.sending = UnderWay()  # (push or INIT, shard)
        self._due: dict[Key, Due] = {}
        self.earliest = float("inf")  # `take_due` has nothing before

    def sent(self, key: Key, now: float) -> None:
        """It has just been handed over."""
        due = self._due.get(key)
        if due is None:
            due = self._due[key] = Due(now)
        due.at = at = now + self.resend_s * (1 << min(due.tries, BACKOFF_MAX))
        due.tries += 1
        due.sent, due.held_s = now, 0.0
        if at < self.earliest:
            self.earliest = at

    def moves(self, key: Key, now: float) -> None:
        """A part of it has just left or been answered: on a slow link the rest only takes its time."""
        due = self._due.get(key)
        if due is not None:
            due.at = max(due.at, now + self.resend_s)

    def at_once(self, key: Key, now: float) -> None:
        """It is known to be missing."""
        self._due.setdefault(key, Due(now)).at = self.earliest = now

    def waits(self, key: Key) -> None:
        """It was not sent, as something else has to come first."""
        self._due[key].tries = 0

    def anew(self, shard: int, now: float) -> None:
        """Another server has taken this shard's place: all that is unanswered there is due, as if never sent."""
        for key in self._due:
            if key[1] == shard:
                self._due[key] = Due(now)
        self.earliest = now

    def answered(self, key: Key) -> None:
        """It need not be sent again."""
        self._due.pop(key, None)

    def take_due(self, now: float, is_open: Callable[[Key], bool]) -> list[Key]:
        """What is to be sent again now."""
        if now < self.earliest:
            return []
        for key in [key for key in self._due if not is_open(key)]:
            del self._due[key]
        due = [key for key, one in self._due.items() if one.at <= now and not self._travels(key, one, now)]
        self.earliest = min((one.at for one in self._due.values() if one.at > now), default=float("inf"))
        return due  # they are sent now, which sets their next time

    def _travels(self, key: Key, one: Due, now: float) -> bool:
        """It is under way, or was until just now. Its last bytes then are still in the kernel's buffers, and the answer
        comes behind them: on a slow link that takes seconds, but less than all of it has taken."""
        if not one.tries:  # whoever has it under way is gone
            return False
        if (key[-1], key[1]) in self.sending:
            one.held_s, one.at = now - one.sent, now + self.resend_s
        elif one.held_s:
            one.held_s, one.at = 0.0, now + max(self.resend_s, one.held_s)
        return one.at > now
