"""Helpers for the transport checks: opening peers, numbering messages and waiting with a deadline."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from threading import Condition, Event
from typing import Protocol

import numpy as np

from ps import wire
from ps.errors import OutboxFull
from ps.messages.data_plane import TransferProgress
from ps.transport.base import Message, Transport, Unreachable
from ps.types import Array, PeerId

DEADLINE_S = 30.0  # for anything that must happen eventually
RETRY_S = 0.001  # pause before retrying a refused send
SLACK_BYTES = 64 << 20  # allowed beyond the queue limit, for kernel buffers on both ends and the like
BYTES_MAX = 256 << 20  # per-connection queue limit for checks that should not reach it
SERVER = PeerId("server:0")
WORKER = PeerId("worker:0")


class OpenPeer(Protocol):
    """A factory for the peers of one network. Closing a peer frees its address, and closing twice is allowed."""

    def __call__(self, address: PeerId, *, queued_bytes_max: int) -> Transport: ...


OpenNetwork = Callable[[], OpenPeer]  # creates a network in which every address is free


@contextmanager
def open_peers(open_network: OpenNetwork, queued_bytes_max: int = BYTES_MAX) -> Iterator[Callable[[str], Transport]]:
    """Yield a function that opens peers on a new network, and close those peers in reverse order on exit."""
    open_in_network = open_network()
    with ExitStack() as peers:

        def open_peer(address: str) -> Transport:
            peer = open_in_network(PeerId(address), queued_bytes_max=queued_bytes_max)
            peers.callback(peer.close)
            return peer

        yield open_peer


class ReleaseCounter:
    """A factory for messages numbered from 0 that counts how often each one is released."""

    def __init__(self) -> None:
        self.times: list[int] = []  # by message number
        self._changed = Condition()

    def message(self) -> Message:
        number = len(self.times)
        self.times.append(0)
        return numbered_message(number, [payload(number)], lambda: self._count(number))

    def assert_each_released_once(self, sender: Transport | None = None) -> None:
        """Wait until every message is released, and check that none was released twice.

        Pass `sender` if it is still open: some transports notice free buffers only while receiving.
        """
        deadline = time.monotonic() + DEADLINE_S
        while not all(self.times) and time.monotonic() < deadline:
            if sender is not None:
                assert sender.recv(0.0) is None
            with self._changed:
                self._changed.wait_for(lambda: all(self.times), RETRY_S)
        with self._changed:
            wrong = {number: times for number, times in enumerate(self.times) if times != 1}
        assert not wrong, f"expected each message to be released once, got {{number: times}} {wrong}"

    def _count(self, number: int) -> None:
        with self._changed:
            self.times[number] += 1
            self._changed.notify_all()


def numbered_message(
    number: int, buffers: Sequence[Array] = (), on_release: Callable[[], None] | None = None
) -> Message:
    return Message(number.to_bytes(4, "big"), buffers, on_release)


def number_of(message: Message) -> int:
    return int.from_bytes(message.header, "big")


def payload(number: int) -> Array:
    return np.full(8192, number, np.int64)  # 64 KiB


def bytes_of(buffers: Sequence[Array]) -> list[bytes]:
    """Return the buffers' bytes. Transports need not preserve shape or dtype."""
    return [buffer.tobytes() for buffer in buffers]


def attempts(condition: str) -> Iterator[None]:
    """Yield repeatedly, with short pauses, until the caller stops. Raises AssertionError at the deadline."""
    deadline = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline:
        yield
        time.sleep(RETRY_S)
    raise AssertionError(f"Timed out after {DEADLINE_S} s waiting until {condition}.")


def try_send(transport: Transport, to: PeerId, message: Message) -> bool:
    try:
        transport.send_nowait(to, message)
    except OutboxFull:
        return False
    return True


def send(transport: Transport, to: PeerId, message: Message) -> None:
    """Send a message, retrying after OutboxFull until the deadline."""
    if not try_send(transport, to, message):
        for _ in attempts(f"{to} accepts a message"):
            if try_send(transport, to, message):
                return


def send_numbers(transport: Transport, to: PeerId, numbers: range) -> None:
    for number in numbers:
        send(transport, to, numbered_message(number))


def send_error(transport: Transport, to: PeerId, message: Message) -> OutboxFull | Unreachable | None:
    try:
        transport.send_nowait(to, message)
    except (OutboxFull, Unreachable) as error:
        return error
    return None


def send_until_unreachable(transport: Transport, releases: ReleaseCounter) -> None:
    """Send to the server until an Unreachable error names it, releasing each refused message."""
    for _ in attempts(f"{SERVER} is unreachable"):
        error = send_error(transport, SERVER, message := releases.message())
        if error is not None:
            assert releases.times[-1] == 0, "The transport must not release a message that it refuses."
            message.release()
        if isinstance(error, Unreachable):
            assert SERVER in str(error), f"expected an error that names {SERVER}, got: {error}"
            return


def receive(transport: Transport) -> tuple[PeerId, Message]:
    """Return the next message, skipping the progress notices that a transport may add on a slow machine."""
    notice = wire.encode(getattr(transport, "job", b""), TransferProgress())
    while (arrived := transport.recv(DEADLINE_S)) is not None and bytes(arrived[1].header) == notice:
        pass
    assert arrived is not None, f"No message arrived within {DEADLINE_S} s."
    return arrived


def receive_numbers(transport: Transport, count: int) -> dict[PeerId, list[int]]:
    """Receive and release `count` messages, and return their numbers grouped by sender."""
    numbers: dict[PeerId, list[int]] = {}
    for _ in range(count):
        sender, message = receive(transport)
        numbers.setdefault(sender, []).append(number_of(message))
        message.release()
    return numbers


def receive_or_none(transport: Transport, about_to_wait: Event) -> tuple[PeerId, Message] | None:
    about_to_wait.set()
    return transport.recv(10 * DEADLINE_S)
