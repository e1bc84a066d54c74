"""The transport between processes: ZeroMQ over tcp or ipc.

A server binds one ROUTER, everybody else dials it with a DEALER. Workers only dial out, but for those that send each
other something. libzmq's thread does the network without Python; beside it only pyzmq's own, which frees buffers, and
no queue of ours. Large buffers are not copied: libzmq reads them where they are, and a message is released once it has.
What arrives stays in libzmq's memory until it is released.

A routing id is the job id and the address, so that nobody who does not know the job can take a peer's place.

With a key both ends of tcp prove that they have it before a message is read (`curve`). An ipc place has no file whose
mode could guard it; there the kernel tells which user dials, key or not.
"""

from __future__ import annotations

import os
import re
import select
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import zmq
import zmq.utils.garbage  # its thread frees what is sent without a copy; imported first, so that it ends last
from zmq.utils.monitor import recv_monitor_message

from ps.buffers import own_memory
from ps.errors import ConfigError, OutboxFull
from ps.transport.base import Message, Unreachable
from ps.transport.connections import Flight, Way
from ps.transport.curve import Door, lock, unlock
from ps.transport.fabric import Card, Far
from ps.transport.key import Key
from ps.transport.packing import FAR, LARGE_BYTES, OFFER, PLACED, PLAIN, READ, kind_of, packed, unpacked
from ps.transport.shm_buffers import Neighbour, ends_of
from ps.transport.shm_peers import HAS_READ, NO_OFFER, Neighbours
from ps.transport.shm_region import PLACED_BYTES
from ps.transport.sockets import FLUSH_S, UNREAD_MAX, end_monitor, is_readable, monitor_of, new_socket, option_of
from ps.transport.sockets import FRAME_BYTES_MAX as FRAME_BYTES_MAX  # programs know it from here
from ps.transport.wakeup import Bell
from ps.types import Array, PeerId

CONNECT_S = 2.0  # a peer that has been away for so long is unreachable; until then its messages wait
LOOK_S = 0.1  # connections are looked after so often
SILENT_S = 30  # who dials gives up a connection that has taken nothing for so long, and dials again
CARD_S = 1.0  # a card, and those who read by theirs, are looked after so often
CLOSING_S = 0.001
SIZES = {OFFER: len(NO_OFFER), READ: HAS_READ.size}  # of what transports say to each other
STRANGER = "stranger:"
LOCAL = "ipc://"
NOBLOCK, SNDMORE = int(zmq.NOBLOCK), int(zmq.SNDMORE)  # enums take a microsecond each


class ZmqTransport:
    """One peer. `listen` makes it reachable; `endpoint_of` tells where a peer listens, None: nobody knows.

    key: of the cluster; both ends have it, or neither.
    """

    def __init__(
        self,
        address: PeerId,
        job: bytes,
        endpoint_of: Callable[[PeerId], str | None] = lambda to: None,
        *,
        queued_bytes_max: int = 256 << 20,
        key: Key | None = None,
    ) -> None:
        self.address, self.job, self._endpoint_of = address, job, endpoint_of  # the first two hold for new ways
        self.queued_bytes_max, self._key = queued_bytes_max, key
        self._neighbours: Neighbours | None = None
        self._first_offer: bytes | None = None  # for whom this process dials; None: it does not share
        self._card: Card | None = None
        self._context = zmq.Context(io_threads=1)
        self._router: zmq.Socket[bytes] | None = None
        self._door: Door | None = None
        self._ways: dict[PeerId, Way] = {}
        self._sockets: dict[int, zmq.Socket[bytes]] = {}  # to receive from, by the descriptor that tells of news
        self._stirred: list[zmq.Socket[bytes]] = []  # may have a message that their descriptors tell nothing of
        self._at: dict[zmq.Socket[bytes], PeerId] = {}  # dialled sockets: who is there
        self._lock = threading.Lock()  # sockets are for one thread at a time
        self._is_due = False  # a connection has taken something while messages wait for it
        self._landed = threading.RLock()  # guards the counts of what is under way; the garbage collector may end a view
        self._flights: set[Flight] = set()
        self._backlogged: dict[PeerId, Way] = {}  # ways with messages that wait
        self._handed: deque[tuple[PeerId, Message]] = deque()  # from other threads of this process
        self._bell = Bell()
        self._poll = select.poll()
        self._poll.register(self._bell.fd, select.POLLIN)
        self._waits = False
        self._awake = self._closed = False

    def share(self, has_card: bool = False) -> None:
        """From now on other processes of this host read large buffers where they lie, if they can and share, too.

        has_card: those of other hosts, too. Raises: ConfigError, see `Card`.
        """
        self._first_offer = NO_OFFER
        with suppress(OSError):
            self._neighbours = Neighbours(has_card)
            self._first_offer = self._neighbours.offer()
            self._card = self._neighbours.card
            if self._card is not None:
                self._poll.register(self._card.fd, select.POLLIN)

    def empty(self, size: int, dtype: np.dtype[Any] | str) -> Array:
        """As `own_memory`. What lies in such an array need not be copied to be shared."""
        return own_memory(size, dtype) if self._neighbours is None else self._neighbours.region.empty(size, dtype)

    @property
    def neighbours(self) -> int:
        """Processes that read large buffers of this one where they lie."""
        return 0 if self._neighbours is None else self._neighbours.readers

    def is_read_by(self, peer: PeerId) -> bool:
        """It is known to read large buffers of this process where they lie."""
        return self._neighbours is not None and self._neighbours.at(peer) is not None

    @property
    def is_closed(self) -> bool:
        """True after `close`."""
        return self._closed

    def listen(self, endpoint: str) -> str:
        """Makes this peer reachable at "tcp://host:port" (port 0: a free one) or "ipc://..."; returns where.

        Raises: ConfigError when the place is taken or is none.
        """
        socket = new_socket(self._context, zmq.ROUTER, self._key is not None)
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        socket.setsockopt(zmq.ROUTER_HANDOVER, 1)  # who starts again takes its old place
        if endpoint.startswith(LOCAL):
            socket.setsockopt(zmq.IPC_FILTER_UID, os.getuid())  # anybody can read its name in /proc/net/unix
        elif self._key is not None:
            lock(socket, self._key)
            if self._door is None:
                self._door = Door(self._context, self._key)
                self._poll.register(self._door.fd, select.POLLIN)
        try:
            socket.bind(f"{endpoint[:-1]}*" if endpoint.endswith(":0") else endpoint)
        except zmq.ZMQError as error:
            socket.close(0)
            raise ConfigError(
                f"listen: expected a free address of this machine, got {endpoint!r} ({error}); choose another"
            ) from None
        self._router = socket
        self._receive_from(socket)
        return re.sub(r"\[::ffff:([\d.]+)\]", r"\1", socket.getsockopt_string(zmq.LAST_ENDPOINT))  # an IPv4 place

    # ---- sending ----------------------------------------------------------------------------------------------------

    def send_nowait(self, to: PeerId, message: Message) -> None:
        """See `Transport`."""
        try:
            is_copied = self._send_now(to, message)
        finally:
            self._catch_up()
        if is_copied:
            message.release()

    def _send_now(self, to: PeerId, message: Message) -> bool:
        """True: nobody reads its buffers any more. Raises: as `send_nowait`."""
        nbytes = message.nbytes
        with self._lock:
            way = self._way(to)
            self._check_connection(way)
            other = None if self._neighbours is None else self._neighbours.at(to)
            queued_bytes = way.queued_bytes + way.backlog.nbytes + (0 if other is None else other.unseen_bytes)
            if queued_bytes and queued_bytes + nbytes > self.queued_bytes_max:
                if other is not None:
                    other.nudge(partial(self._leave, way, kind=other.KIND))
                    self._take_in(way.socket)
                raise OutboxFull(
                    f"{to}: expected at most {self.queued_bytes_max} bytes not yet sent, got {queued_bytes} and a "
                    f"message of {nbytes}; retry once it has read some"
                )
            with self._landed:  # else the last message that is under way could land unseen
                if message.priority and (way.backlog or not way.allowance.allows(way.queued_bytes, nbytes)):
                    way.backlog.put(message)
                    self._backlogged[to] = way
                    return False
            return self._pass_on(way, other, message)

    def _pass_on(self, way: Way, other: Neighbour | Far | None, message: Message) -> bool:
        """Lets the peer read a message where it lies, or hands it to libzmq. True: its buffers are free."""
        if other is not None and message.nbytes >= PLACED_BYTES and other.reads(message):
            other.lend(message, partial(self._leave, way, kind=other.KIND))
            return False
        return self._leave(way, message)

    def _catch_up(self) -> None:
        """Does what came up while the lock was taken; whoever had it calls this, too. The garbage collector may end a
        view, and lead here, while this very thread has one of the two locks: then it is done later."""
        while self._is_due and not (self._lock.locked() or self._landed._is_owned()):  # type: ignore[attr-defined]
            with self._lock:
                self._is_due = False
                self._go_on()

    def _go_on(self) -> None:
        """Passes on what waits, as far as connections have taken what was before."""
        for to, way in list(self._backlogged.items()):
            other = None if self._neighbours is None else self._neighbours.at(to)
            while way.backlog and way.allowance.allows(way.queued_bytes, way.backlog.first.nbytes):
                try:
                    is_copied = self._pass_on(way, other, way.backlog.first)
                except OutboxFull:  # it reads nothing: tried again when something happens
                    break
                except Unreachable:
                    is_copied = True
                message = way.backlog.pop()
                if is_copied:
                    message.release()
            if not way.backlog:
                del self._backlogged[to]
                self._forget(way)

    def _take_in(self, socket: zmq.Socket[bytes]) -> None:
        """Hears what a peer on another host has read, though nobody calls `recv`."""
        if self._card is not None:
            if socket not in self._stirred:
                self._stirred.append(socket)  # more may be left than is taken here
            while len(self._handed) < UNREAD_MAX and (item := self._take(socket)) is not None:
                if item[1] is not None:
                    self._handed.append((item[0], item[1]))
            if self._handed:
                self._bell.ring()

    def _leave(self, way: Way, message: Message, kind: int = PLAIN) -> bool:
        """Hands the message to libzmq. True: nobody reads its buffers any more."""
        nbytes = message.nbytes
        frames: list[bytes | Array] = [*way.prefix, *packed(message.header, message.buffers, kind)]
        flight = self._flight(way, message, frames, nbytes)
        if way.socket not in self._stirred:
            self._stirred.append(way.socket)
        try:
            self._send(way, frames)
        except BaseException:
            if flight is not None:  # the message stays the caller's
                with self._landed:
                    if flight in self._flights:
                        self._flights.discard(flight)
                        way.queued_bytes -= nbytes
            raise
        finally:
            if self._waits and is_readable(way.socket):
                self._bell.ring()  # this thread took the event that the waiting one is to see
        if flight is None:
            self._forget(way)
        return flight is None

    def _flight(self, way: Way, message: Message, frames: list[bytes | Array], nbytes: int) -> Flight | None:
        """None where all frames are copied."""
        read = [frame for frame in frames if not isinstance(frame, bytes)]
        if not read:
            return None
        flight = Flight(message, way, nbytes, len(read))

        def landed(_: object) -> None:  # called where the last reference to a view goes: often in pyzmq's thread
            with self._landed:
                flight.left -= 1
                last = flight.left == 0 and flight in self._flights
                if last:
                    self._flights.discard(flight)
                    way.queued_bytes -= nbytes
                    way.allowance.took(nbytes, time.monotonic())
                    self._forget(way)
            if last:
                message.release()
                self._is_due |= bool(way.backlog)
                self._catch_up()

        flight.views = [weakref.ref(frame, landed) for frame in read]
        del read  # who reads them has to be the last to hold them
        with self._landed:
            self._flights.add(flight)
            way.queued_bytes += nbytes
        return flight

    def _forget(self, way: Way) -> None:
        """Nothing is kept of whom this peer only answers: strangers come and go."""
        if way.prefix and not (way.queued_bytes or way.backlog) and self._ways.get(way.to) is way:
            self._ways.pop(way.to, None)

    def _send(self, way: Way, frames: list[bytes | Array]) -> None:
        """Hands the frames to libzmq and lets go of them: arrays are read where they are, and its reference has to be
        the last one. Only the first frame can be refused: a message is whole or not at all."""
        flags = NOBLOCK
        frames.reverse()
        while frames:
            frame = frames.pop()
            try:
                if frames:
                    flags |= SNDMORE
                if isinstance(frame, bytes):
                    way.socket.send(frame, flags)
                else:
                    way.socket.send(frame.data, flags, copy=False)
            except zmq.Again:
                raise OutboxFull(
                    f"{way.to}: expected room in its outbox, got none; retry once it has read some"
                ) from None
            except zmq.ZMQError as error:
                raise Unreachable(f"{way.to}: expected a peer that is connected, got none ({error})") from None
            flags = 0
            del frame

    def _check_connection(self, way: Way) -> None:
        """Raises: Unreachable when nobody has been there for longer than a connection takes."""
        now = time.monotonic()
        if way.monitor is None or now - way.looked_at < LOOK_S:
            return
        way.looked_at = now
        while way.monitor.poll(0):
            up = recv_monitor_message(way.monitor)["event"] == zmq.Event.HANDSHAKE_SUCCEEDED
            way.down_since = float("inf") if up else min(way.down_since, now)
            if up and way.has_been_up:
                self._begin(way)
            way.has_been_up |= up
        if now - way.down_since > CONNECT_S:
            way.looked_at = 0.0  # the next one is told, too
            peer = "a peer" if self._key is None else "a peer with the same key"
            raise Unreachable(f"{way.to}: expected {peer} at {way.endpoint}, got no answer for {CONNECT_S:g} s")

    def _way(self, to: PeerId) -> Way:
        """Raises: Unreachable when nobody knows where the peer is."""
        if self._closed:
            raise Unreachable(f"{self.address}: expected to be open when it sends, got closed; open it again")
        way = self._ways.get(to)
        endpoint = self._endpoint_of(to)
        if way is not None and (endpoint is None or endpoint == way.endpoint):
            return way
        if endpoint is None:
            if self._router is None:
                raise Unreachable(f"{to}: expected a peer whose address is known, got none; ask where it is")
            way = Way(to, self._router, (self._routing_id(to),))
        else:
            if way is not None:  # it listens elsewhere now
                self._drop(way)
            way = self._dial(to, endpoint)
        self._ways[to] = way
        return way

    def _dial(self, to: PeerId, endpoint: str) -> Way:
        socket = new_socket(self._context, zmq.DEALER, self._key is not None)
        socket.setsockopt(zmq.ROUTING_ID, self._routing_id(self.address))
        socket.setsockopt(zmq.RECONNECT_IVL, 50)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1000)
        socket.setsockopt(zmq.TCP_MAXRT, SILENT_S * 1000)  # not of who listens: workers that compute take nothing
        if self._key is not None and not endpoint.startswith(LOCAL):
            unlock(socket, self._key)
        monitor = monitor_of(self._context, socket)
        try:
            socket.connect(endpoint)
        except zmq.ZMQError as error:
            end_monitor(socket, monitor)
            socket.close(0)
            raise Unreachable(f"{to}: expected an address like tcp://host:port, got {endpoint!r} ({error})") from None
        self._receive_from(socket)
        self._at[socket] = to
        way = Way(to, socket, (), endpoint, monitor, down_since=time.monotonic())
        self._begin(way)
        return way

    def _begin(self, way: Way) -> None:
        """Another process may be there now."""
        if self._neighbours is not None:
            self._neighbours.forget(way.to)
        if self._first_offer is not None:
            with suppress(OutboxFull, Unreachable):
                self._leave(way, Message(self._first_offer), OFFER)

    def _give_up(self, way: Way) -> None:
        """What waits for it leaves no more."""
        self._backlogged.pop(way.to, None)
        while way.backlog:
            way.backlog.pop().release()

    def _drop(self, way: Way) -> None:
        self._give_up(way)
        fd = option_of(way.socket, zmq.FD)
        self._poll.unregister(fd)
        del self._sockets[fd], self._at[way.socket]
        if way.socket in self._stirred:
            self._stirred.remove(way.socket)
        end_monitor(way.socket, way.monitor)
        way.socket.close(0)

    def leave(self, to: PeerId) -> None:
        """Hangs up: nothing that the peer has sent and nobody has read yet comes in any more."""
        with self._lock:
            way = self._ways.pop(to, None)
            if way is not None and way.endpoint:
                self._drop(way)

    # ---- receiving --------------------------------------------------------------------------------------------------

    def recv(self, timeout: float) -> tuple[PeerId, Message] | None:
        """See `Transport`."""
        deadline = time.monotonic() + timeout if timeout > 0 else 0.0
        news: list[tuple[int, int]] = []
        while True:
            self._catch_up()
            if (item := self._arrived(news)) is not None or self._closed or self._awake:
                self._awake = False
                return item
            left = deadline - time.monotonic() if timeout > 0 else 0.0
            wait_s = left if self._card is None else min(left, CARD_S)
            news = self._poll.poll(wait_s * 1e3 + 1 if left > 0 else 0)
            if left <= 0:
                item = self._arrived(news) if news else None
                self._waits = False
                return item

    def hand_in(self, sender: PeerId, message: Message) -> None:
        """Gives `recv` a message that came another way; from any thread."""
        self._handed.append((sender, message))
        self._bell.ring()

    def wake(self) -> None:
        """Lets a waiting `recv` return before its time; from any thread."""
        self._awake = True
        self._bell.ring()

    def close(self) -> None:
        """See `Transport`. Waits at most FLUSH_S for what is not yet sent."""
        with self._lock:
            if self._closed:
                return
            self._wait_until_read()
            self._closed = True
            for way in list(self._ways.values()):  # pyzmq's thread forgets some
                self._give_up(way)
                end_monitor(way.socket, way.monitor)
            for socket in self._sockets.values():
                socket.close(int(FLUSH_S * 1e3))
            self._sockets.clear()
            if self._door is not None:
                self._door.close()
            if self._neighbours is not None:
                self._neighbours.close()
                self._neighbours = self._card = None
        self._bell.ring()
        self._context.term()
        while self._handed:
            self._handed.popleft()[1].release()

    def _wait_until_read(self) -> None:
        """What waits for a connection, and what other hosts have not read yet, leaves with this process."""
        deadline = time.monotonic() + FLUSH_S
        while time.monotonic() < deadline and (
            self._backlogged or (self._neighbours is not None and self._neighbours.lends_far)
        ):
            self._go_on()
            for socket in self._sockets.values():
                self._take_in(socket)
            time.sleep(CLOSING_S)

    def _arrived(self, news: list[tuple[int, int]]) -> tuple[PeerId, Message] | None:
        """The next message, without waiting. Once there is none, `poll` will tell of the next one.

        news: what `poll` has told. Only those sockets are looked at, and those with which something was done.
        """
        if self._handed:
            return self._handed.popleft()
        with self._lock:
            self._waits = False
            if self._closed:
                return None
            if self._door is not None:
                self._door.answer()
            if self._backlogged:
                self._go_on()
            if self._neighbours is not None:
                self._neighbours.look()
                if self._card is not None:
                    self._read_by_card(self._neighbours, self._card)
                    if self._handed:
                        return self._handed.popleft()
            for fd, _ in news:
                if fd == self._bell.fd:
                    self._bell.hush()
                elif (socket := self._sockets.get(fd)) is not None and socket not in self._stirred:
                    self._stirred.append(socket)
            while self._stirred:
                while (item := self._take(self._stirred[0])) is not None:
                    if item[1] is not None:
                        return item[0], item[1]
                del self._stirred[0]
            self._waits = True
        return self._handed.popleft() if self._handed else None

    def _take(self, socket: zmq.Socket[bytes]) -> tuple[PeerId, Message | None] | None:
        """One message of a socket; None when there is none, no message in it when it makes no sense."""
        if not is_readable(socket):
            return None
        frame = socket.recv(NOBLOCK, copy=False)
        if socket is self._router:
            sender = self._sender(frame.bytes)
            if not frame.more:
                return sender, None
            frame = socket.recv(NOBLOCK, copy=False)
        else:
            sender = self._at[socket]
        first, large = frame.bytes if len(frame) < LARGE_BYTES else frame.buffer, []
        while frame.more:
            frame = socket.recv(NOBLOCK, copy=False)
            large.append(np.frombuffer(frame.buffer, np.uint8))
        if (kind := kind_of(first)) != PLAIN:
            message = unpacked(first, large, kind)
            if ends_of(message) if kind in (PLACED, FAR) else len(message.header) == SIZES.get(kind):
                return sender, self._aside(sender, message, kind)
        message = unpacked(first, large)
        if self._card is not None and self._card.waits(sender, message):
            return sender, None
        return sender, message

    def _aside(self, sender: PeerId, message: Message, kind: int) -> Message | None:
        """What transports say to each other; the message of a neighbour whose buffers lie in its region."""
        neighbours = self._neighbours
        if kind == OFFER:
            answer = None if neighbours is None else neighbours.hear(sender, message.header)
            self._say(sender, answer or b"", OFFER)
            return None
        if kind == READ:
            if neighbours is not None:
                neighbours.hear_read(message.header)
            return None
        lender = None if neighbours is None else neighbours.lender(message, kind == FAR)
        if neighbours is None or lender is None:  # it was meant for a process before this one: its sender has to know
            self._say(sender, self._first_offer or NO_OFFER, OFFER)
        elif isinstance(lender, Neighbour):
            return lender.take(message)
        elif lender.take(sender, message):
            self._say(sender, neighbours.how_far(lender), READ)
        return None

    def _say(self, to: PeerId, said: bytes, kind: int) -> None:
        """To another transport. If it is lost, messages travel whole, or the next word says it, too."""
        if said:
            with suppress(OutboxFull, Unreachable):
                self._leave(self._way(to), Message(said), kind)

    def _read_by_card(self, neighbours: Neighbours, card: Card) -> None:
        """Hands in what the card has read, and asks those who should have."""
        for sender, message, far in card.arrived():
            if message is not None:
                self._handed.append((sender, message))
            if far is not None:
                self._say(sender, neighbours.how_far(far), READ)
        neighbours.ask(lambda to, message: self._leave(self._way(to), message, FAR))

    # ---- inside -----------------------------------------------------------------------------------------------------

    def _receive_from(self, socket: zmq.Socket[bytes]) -> None:
        fd = option_of(socket, zmq.FD)
        self._sockets[fd] = socket
        self._stirred.append(socket)
        self._poll.register(fd, select.POLLIN)
        if self._waits:
            self._bell.ring()  # who waits does not know of this socket

    def _routing_id(self, peer: PeerId) -> bytes:
        if peer.startswith(STRANGER):
            return bytes.fromhex(peer[len(STRANGER) :])
        return self.job + peer.encode()

    def _sender(self, routing_id: bytes) -> PeerId:
        if routing_id.startswith(self.job):
            name = routing_id[len(self.job) :].decode("ascii", "replace")
            if not name.startswith(STRANGER):
                return PeerId(name)
        return PeerId(STRANGER + routing_id.hex())
