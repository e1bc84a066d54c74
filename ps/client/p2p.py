"""Calls for models that are cut into parts: arrays between the workers of one replica."""

from __future__ import annotations

from typing import Any

import numpy as np

from ps.client.base import Calls
from ps.errors import ConfigError, StoppedError
from ps.keyspace import NAME_BYTES_MAX
from ps.types import Array
from ps.worker.io.p2p import DTYPES, MAIL_BYTES_MAX, PROMPT_BYTES


class MailCalls(Calls):
    """Named mailboxes."""

    def send(self, name: str, array: Array, to: int, *, timeout: float | None = None) -> None:
        """Puts a copy of the array into this mailbox of another part of the replica, and returns.

        to: the part, from 0. Arrays of a mailbox are received in the order in which they were sent, in the same clock.
        Waits only where the other one has not received 1 GiB of earlier ones. Raises: ConfigError, DeadlineError.
        """
        self._open("send")
        seconds, worker, parts = self._timeout(timeout), self._worker, self.config.parts
        given: Any = to
        if not isinstance(given, int | np.integer) or not 0 <= to < parts or to == self.part:
            others = ", ".join(str(part) for part in range(parts) if part != self.part)
            if not others:
                raise ConfigError("send: expected a run with several parts, got parts=1; start it with --parts N")
            raise ConfigError(f"send: to: expected another part of the replica ({others}), got {to!r}")
        _check_name("send", name)
        array = np.asarray(array, order="C")
        if array.dtype.name not in DTYPES:
            raise ConfigError(f"send {name!r}: expected an array of numbers, got dtype {array.dtype}")
        array, rank = array.astype(array.dtype.newbyteorder("="), copy=False), self.data_rank * parts + int(to)
        mail = worker.mail
        assert mail is not None

        def has_room() -> bool:
            waiting = mail.waiting_bytes[rank]
            return not waiting or waiting + array.nbytes <= MAIL_BYTES_MAX or rank in mail.over

        worker.wait(has_room, seconds, worker.missing.at_mail, lambda: mail.ask(rank))
        mail.put(rank, name, array)
        worker.outbox.flush()

    def receive(self, name: str, *, timeout: float | None = None) -> Array:
        """The next array that another part has sent to this mailbox in this clock; waits for it.

        Raises: DeadlineError naming who is missing; StoppedError where that one has ended or was lost, so that nothing
        comes any more: `should_stop` is true then, unless it has ended by itself.
        """
        self._open("receive")
        seconds, worker = self._timeout(timeout), self._worker
        if worker.mail is None:
            raise ConfigError("receive: expected a run with parts=2 or more, whose workers share a model, got parts=1")
        _check_name("receive", name)
        worker.poll()
        mail, worker.behind = worker.mail, None

        worker.wait(
            lambda: mail.is_here(name) or mail.is_over(name),
            seconds,
            lambda: worker.missing.at_mail(name, mail.unread),
            lambda: mail.ask(mail.sender_of.get(name, -1)),
        )
        if not mail.is_here(name):
            ended = "; ".join(f"worker {rank}: {body.why}" for rank, body in sorted(mail.over.items()))
            raise StoppedError(f"receive {name!r}: nothing comes any more at clock {self.clock}: {ended}")
        array = mail.take(name)
        if array.nbytes >= PROMPT_BYTES:  # else it leaves with the next message
            worker.outbox.flush()
        return array


def _check_name(call: str, name: str) -> None:
    text: Any = name
    if not isinstance(text, str) or not 0 < len(text.encode(errors="replace")) <= NAME_BYTES_MAX:
        raise ConfigError(f"{call}: name: expected text of 1 to {NAME_BYTES_MAX} bytes, got {str(name)[:40]!r}")
