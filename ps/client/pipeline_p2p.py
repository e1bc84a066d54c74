"""Point-to-point messages between the stages of a pipeline."""

from __future__ import annotations

from typing import Any

import numpy as np

from ps.client.base import ClientBase
from ps.errors import ConfigError, StoppedError
from ps.keyspace import NAME_BYTES_MAX
from ps.types import Array
from ps.worker.io.pipeline_p2p import DTYPES, IMMEDIATE_ACK_BYTES, UNCONSUMED_BYTES_MAX


class P2PMixin(ClientBase):
    """Client methods that exchange arrays between pipeline stages through named mailboxes."""

    def send(self, name: str, array: Array, to: int, *, timeout: float | None = None) -> None:
        """Send a copy of an array to another stage of this worker's pipeline.

        The receiver gets a mailbox's arrays in order, during the same clock. The call blocks only if more than 1 GiB
        would be waiting to be received.

        Args:
            name: The mailbox.
            array: A numeric array.
            to: The zero-based destination stage.
            timeout: Seconds to wait.

        Raises:
            ConfigError: The run has only one stage, or an argument is invalid.
            DeadlineError: The receiver did not catch up in time.
        """
        self._check_open("send")
        seconds, worker, stages = self._timeout(timeout), self._worker, self.config.parts
        destination: Any = to
        if not isinstance(destination, int | np.integer) or not 0 <= to < stages or to == self.part:
            others = ", ".join(str(stage) for stage in range(stages) if stage != self.part)
            if not others:
                raise ConfigError("send: This run has only one pipeline stage. Start it with --pipeline-stages N.")
            raise ConfigError(f"send: to: expected another stage of the pipeline ({others}), got {to!r}")
        _check_name("send", name)
        array = np.asarray(array, order="C")
        if array.dtype.name not in DTYPES:
            raise ConfigError(f"send {name!r}: expected an array of numbers, got dtype {array.dtype}")
        array, rank = array.astype(array.dtype.newbyteorder("="), copy=False), self.data_rank * stages + int(to)
        mailboxes = worker.p2p
        assert mailboxes is not None

        def has_room() -> bool:
            waiting = mailboxes.unconsumed_bytes[rank]
            return not waiting or waiting + array.nbytes <= UNCONSUMED_BYTES_MAX or rank in mailboxes.ended_peers

        worker.wait(has_room, seconds, worker.stalls.describe_p2p, lambda: mailboxes.request_status(rank))
        mailboxes.put(rank, name, array)
        worker.outbox.flush()

    def receive(self, name: str, *, timeout: float | None = None) -> Array:
        """Wait for and return the next array that another stage sent to the mailbox `name` in this clock.

        Raises:
            DeadlineError: Nothing arrived in time. The message names the missing worker.
            StoppedError: The sender exited or was lost. `should_stop` is then true, unless the sender finished
                normally.
        """
        self._check_open("receive")
        seconds, worker = self._timeout(timeout), self._worker
        if worker.p2p is None:
            raise ConfigError("receive: This run has only one pipeline stage. Start it with --pipeline-stages N.")
        _check_name("receive", name)
        worker.poll()
        mailboxes, worker.blocker = worker.p2p, None

        worker.wait(
            lambda: mailboxes.has_next(name) or mailboxes.is_closed(name),
            seconds,
            lambda: worker.stalls.describe_p2p(name, mailboxes.unread),
            lambda: mailboxes.request_status(mailboxes.sender_of.get(name, -1)),
        )
        if not mailboxes.has_next(name):
            ended = "; ".join(f"worker {rank}: {body.reason}" for rank, body in sorted(mailboxes.ended_peers.items()))
            raise StoppedError(f"receive {name!r}: No more messages can arrive at clock {self.clock}: {ended}")
        array = mailboxes.take(name)
        if array.nbytes >= IMMEDIATE_ACK_BYTES:  # smaller arrays are acknowledged with the next outgoing message
            worker.outbox.flush()
        return array


def _check_name(call: str, name: str) -> None:
    text: Any = name
    if not isinstance(text, str) or not 0 < len(text.encode(errors="replace")) <= NAME_BYTES_MAX:
        raise ConfigError(f"{call}: name: expected text of 1 to {NAME_BYTES_MAX} bytes, got {str(name)[:40]!r}")
