"""Inter-process transport based on ZeroMQ over TCP or IPC.

A server binds one ROUTER socket, and its clients connect with DEALER sockets. Workers listen only if they exchange
messages with each other. Network I/O runs on libzmq's thread without the GIL; the only other thread is pyzmq's, which
frees buffers. Large buffers are sent without copying, and their message is released once libzmq has read them. Received
data stays in libzmq's memory until it is released.

A routing id is the job id followed by the peer's address, so a process cannot displace a peer without the job id.

A client replaces a connection to a server that has stopped working (see `zmq_repair`). Messages in flight are then
lost, so `recv` returns `Reconnected` on both ends. A client also gets `TransferProgress` during a long message.

With a cluster key, both ends of a TCP connection authenticate before any message is read (see `curve`). IPC endpoints
have no file permissions, so they always filter by the user id that the kernel reports.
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
import zmq.utils.garbage  # its thread frees zero-copy buffers; imported early so that it shuts down last

from ps.buffer_pool import allocate_private
from ps.errors import ConfigError, OutboxFull
from ps.transport.base import Message, Unreachable
from ps.transport.curve import Authenticator, configure_client, configure_server
from ps.transport.fabric import RdmaDevice, RdmaPeer
from ps.transport.key import Key
from ps.transport.link_watch import WATCH_INTERVAL_S
from ps.transport.shm_buffers import ShmPeer, descriptor_tokens
from ps.transport.shm_peer_discovery import ACK, NO_OFFER, ZeroCopyPeers
from ps.transport.shm_region import ZERO_COPY_MIN_BYTES
from ps.transport.wakeup import Waker
from ps.transport.zmq_framing import (
    LARGE_BYTES,
    LINK,
    OFFER,
    PING,
    PLAIN,
    RDMA_ACK,
    RDMA_DESCRIPTOR,
    SHM_DESCRIPTOR,
    message_kind,
    pack_frames,
    unpack_frames,
)
from ps.transport.zmq_peer_state import Connection, InFlightMessage
from ps.transport.zmq_repair import ConnectionRepair
from ps.transport.zmq_sockets import (
    FLUSH_S,
    UNREAD_MAX,
    close_monitor,
    get_int_option,
    is_readable,
    new_socket,
    open_monitor,
)
from ps.transport.zmq_sockets import FRAME_BYTES_MAX as FRAME_BYTES_MAX  # re-exported for compatibility
from ps.types import Array, PeerId

CONNECT_TIMEOUT_S = 2.0  # a peer disconnected for longer is unreachable; until then, its messages are queued
MONITOR_INTERVAL_S = 0.1  # minimum interval between connection status checks
STALL_TIMEOUT_S = 30  # a client reconnects if its connection has accepted no data for this long
RDMA_POLL_S = 1.0  # maximum interval between checks of RDMA reads and peers
FLUSH_POLL_S = 0.001
CONTROL_SIZES = {OFFER: len(NO_OFFER), RDMA_ACK: ACK.size, LINK: len(PING)}  # header sizes of control messages
UNKNOWN_PEER_PREFIX = "unknown:"
IPC_PREFIX = "ipc://"
NOBLOCK, SNDMORE = int(zmq.NOBLOCK), int(zmq.SNDMORE)  # plain ints, because each enum operation costs a microsecond


class ZmqTransport:
    """A ZeroMQ transport endpoint. It connects to peers on demand, and accepts connections after `listen`.

    Args:
        address: This peer's id.
        job: The job id, which prefixes routing ids.
        endpoint_of: Returns the endpoint on which a peer listens, or None if it is unknown.
        queued_bytes_max: Limit on the unsent bytes per peer.
        key: The cluster key. Both ends must have the same key, or neither may have one.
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
        # Changes to `address` and `job` apply only to new connections.
        self.address, self.job, self._endpoint_of = address, job, endpoint_of
        self.queued_bytes_max, self._key = queued_bytes_max, key
        self._zero_copy: ZeroCopyPeers | None = None
        self._first_offer: bytes | None = None  # sent on each outgoing connection; None if zero-copy is disabled
        self._rdma: RdmaDevice | None = None
        self._context = zmq.Context(io_threads=1)
        self._router: zmq.Socket[bytes] | None = None
        self._authenticator: Authenticator | None = None
        self._connections: dict[PeerId, Connection] = {}
        self._sockets: dict[int, zmq.Socket[bytes]] = {}  # sockets to receive from, by notification descriptor
        # sockets that may have messages that their edge-triggered descriptors will not signal
        self._maybe_readable: list[zmq.Socket[bytes]] = []
        self._dialed: dict[zmq.Socket[bytes], Connection] = {}  # by DEALER socket, including probes
        self._repair = ConnectionRepair(weakref.proxy(self))  # a cycle would keep the eventfd open after `close`
        self._watch_at = 0.0  # when the outgoing connections are checked next
        self._lock = threading.Lock()  # ZeroMQ sockets are not thread-safe
        self._drain_pending = False  # a send completed on a connection that has a backlog
        # Guards in-flight accounting. Reentrant, because garbage collection can run a completion callback.
        self._in_flight_lock = threading.RLock()
        self._in_flight: set[InFlightMessage] = set()
        self._backlogged: dict[PeerId, Connection] = {}  # connections with a nonempty backlog
        self._ready: deque[tuple[PeerId, Message]] = deque()  # returned by `recv` before it reads any socket
        self._waker = Waker()
        self._poll = select.poll()
        self._poll.register(self._waker.fd, select.POLLIN)
        self._is_polling = False
        self._wake_requested = self._closed = False

    def enable_zero_copy(self, use_rdma: bool = False) -> None:
        """Enable zero-copy transfer of large buffers with peers on this host that also enable it.

        Args:
            use_rdma: Also use RDMA with peers on other hosts.

        Raises:
            ConfigError: RDMA was requested but is unavailable.
        """
        self._first_offer = NO_OFFER
        with suppress(OSError):
            self._zero_copy = ZeroCopyPeers(use_rdma)
            self._first_offer = self._zero_copy.make_offer()
            self._rdma = self._zero_copy.rdma
            if self._rdma is not None:
                self._poll.register(self._rdma.fd, select.POLLIN)

    def empty(self, size: int, dtype: np.dtype[Any] | str) -> Array:
        """Allocate an uninitialized array, in shared memory if possible, so that it can be sent without copying."""
        return allocate_private(size, dtype) if self._zero_copy is None else self._zero_copy.region.empty(size, dtype)

    @property
    def zero_copy_readers(self) -> int:
        """The number of peers that read this process's large buffers through shared memory or RDMA."""
        return 0 if self._zero_copy is None else self._zero_copy.readers

    def is_zero_copy_reader(self, peer: PeerId) -> bool:
        """Return whether `peer` has confirmed that it reads our large buffers through shared memory or RDMA."""
        return self._zero_copy is not None and self._zero_copy.best_path(peer) is not None

    @property
    def is_closed(self) -> bool:
        return self._closed

    def listen(self, endpoint: str) -> str:
        """Bind to "tcp://host:port" or "ipc://..." and return the bound endpoint. Port 0 selects a free port.

        Raises:
            ConfigError: The endpoint is invalid or already in use.
        """
        socket = new_socket(self._context, zmq.ROUTER, self._key is not None)
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        socket.setsockopt(zmq.ROUTER_HANDOVER, 1)  # a restarted peer takes over its routing id
        if endpoint.startswith(IPC_PREFIX):
            socket.setsockopt(zmq.IPC_FILTER_UID, os.getuid())  # any user can find the name in /proc/net/unix
        elif self._key is not None:
            configure_server(socket, self._key)
            if self._authenticator is None:
                self._authenticator = Authenticator(self._context, self._key)
                self._poll.register(self._authenticator.fd, select.POLLIN)
        try:
            socket.bind(f"{endpoint[:-1]}*" if endpoint.endswith(":0") else endpoint)
        except zmq.ZMQError as error:
            socket.close(0)
            raise ConfigError(
                f"listen: Cannot bind to {endpoint!r}: {error}. Choose a free port and an address of this machine."
            ) from None
        self._router = socket
        self._register_socket(socket)
        # unmap an IPv4 address
        return re.sub(r"\[::ffff:([\d.]+)\]", r"\1", socket.getsockopt_string(zmq.LAST_ENDPOINT))

    # ---- sending ----------------------------------------------------------------------------------------------------

    def send_nowait(self, to: PeerId, message: Message) -> None:
        try:
            is_copied = self._send_or_queue(to, message)
        finally:
            self._drain_if_pending()
        if is_copied:
            message.release()

    def _send_or_queue(self, to: PeerId, message: Message) -> bool:
        """Send a message or add it to the backlog. Return True if it was copied and can be released immediately."""
        nbytes = message.nbytes
        with self._lock:
            connection = self._get_connection(to)
            self._check_connection(connection)
            zero_copy_peer = None if self._zero_copy is None else self._zero_copy.best_path(to)
            queued_bytes = (
                connection.queued_bytes
                + connection.backlog.nbytes
                + (0 if zero_copy_peer is None else zero_copy_peer.undelivered_bytes)
            )
            if queued_bytes and queued_bytes + nbytes > self.queued_bytes_max:
                if zero_copy_peer is not None:
                    zero_copy_peer.probe(partial(self._send_on_socket, connection, kind=zero_copy_peer.KIND))
                    self._read_rdma_acks(connection.socket)
                raise OutboxFull(
                    f"Send queue to {to} is full: {queued_bytes} queued + {nbytes} new bytes exceed the limit of "
                    f"{self.queued_bytes_max}. Retry later."
                )
            # Without this lock, the last in-flight send could complete without seeing the new backlog
            with self._in_flight_lock:
                if message.priority and (
                    connection.backlog or not connection.window.allows(connection.queued_bytes, nbytes)
                ):
                    connection.backlog.put(message)
                    self._backlogged[to] = connection
                    return False
            return self._transmit(connection, zero_copy_peer, message)

    def _transmit(self, connection: Connection, zero_copy_peer: ShmPeer | RdmaPeer | None, message: Message) -> bool:
        """Send by shared memory or RDMA if possible, otherwise by socket. Return True if the message was copied."""
        if zero_copy_peer is not None and message.nbytes >= ZERO_COPY_MIN_BYTES and zero_copy_peer.can_send(message):
            zero_copy_peer.send(message, partial(self._send_on_socket, connection, kind=zero_copy_peer.KIND))
            return False
        return self._send_on_socket(connection, message)

    def _drain_if_pending(self) -> None:
        """Drain the backlogs if a send has completed and the locks are free.

        Garbage collection can call this while the current thread holds either lock. The work is then deferred, so the
        lock holder must call this again afterward.
        """
        while self._drain_pending and not (self._lock.locked() or self._in_flight_lock._is_owned()):  # type: ignore[attr-defined]
            with self._lock:
                self._drain_pending = False
                self._drain_backlogs()

    def _drain_backlogs(self) -> None:
        """Send backlogged messages as far as each connection's send window allows."""
        for to, connection in list(self._backlogged.items()):
            zero_copy_peer = None if self._zero_copy is None else self._zero_copy.best_path(to)
            while connection.backlog and connection.window.allows(
                connection.queued_bytes, connection.backlog.first.nbytes
            ):
                try:
                    is_copied = self._transmit(connection, zero_copy_peer, connection.backlog.first)
                except OutboxFull:  # the peer is not reading; retry on the next event
                    break
                except Unreachable:
                    is_copied = True
                message = connection.backlog.pop()
                if is_copied:
                    message.release()
            if not connection.backlog:
                del self._backlogged[to]
                self._forget_if_idle(connection)

    def _read_rdma_acks(self, socket: zmq.Socket[bytes]) -> None:
        """Process RDMA acknowledgments outside `recv`, and queue any ordinary messages that precede them."""
        if self._rdma is not None:
            if socket not in self._maybe_readable:
                self._maybe_readable.append(socket)  # the loop below may leave messages unread
            while len(self._ready) < UNREAD_MAX and (item := self._read_socket(socket)) is not None:
                if item[1] is not None:
                    self._ready.append((item[0], item[1]))
            if self._ready:
                self._waker.wake()

    def _send_on_socket(self, connection: Connection, message: Message, kind: int = PLAIN) -> bool:
        """Pass a message to libzmq. Return True if it was copied and can be released immediately."""
        nbytes = message.nbytes
        frames: list[bytes | Array] = [*connection.prefix, *pack_frames(message.header, message.buffers, kind)]
        tracked = self._track_send(connection, message, frames, nbytes)
        if connection.socket not in self._maybe_readable:
            self._maybe_readable.append(connection.socket)
        try:
            self._send_frames(connection, frames)
        except BaseException:
            if tracked is not None:  # the caller still owns the message
                with self._in_flight_lock:
                    if tracked in self._in_flight:
                        self._in_flight.discard(tracked)
                        connection.queued_bytes -= nbytes
            raise
        finally:
            if self._is_polling and is_readable(connection.socket):
                self._waker.wake()  # this thread consumed the event that `recv` is waiting for
        if tracked is None:
            self._forget_if_idle(connection)
        return tracked is None

    def _track_send(
        self, connection: Connection, message: Message, frames: list[bytes | Array], nbytes: int
    ) -> InFlightMessage | None:
        """Arrange to release a message when libzmq is done with its frames. Return None if all frames are copied."""
        uncopied = [frame for frame in frames if not isinstance(frame, bytes)]
        if not uncopied:
            return None
        tracked = InFlightMessage(message, connection, nbytes, len(uncopied))

        def on_frame_sent(_: object) -> None:  # runs on the thread that drops the last reference, often pyzmq's
            with self._in_flight_lock:
                tracked.pending_buffers -= 1
                last = tracked.pending_buffers == 0 and tracked in self._in_flight
                if last:
                    self._in_flight.discard(tracked)
                    connection.queued_bytes -= nbytes
                    connection.window.record_sent(nbytes, time.monotonic())
                    self._forget_if_idle(connection)
            if last:
                message.release()
                self._drain_pending |= bool(connection.backlog)
                self._drain_if_pending()

        tracked.views = [weakref.ref(frame, on_frame_sent) for frame in uncopied]
        del uncopied  # libzmq must hold the last reference
        with self._in_flight_lock:
            self._in_flight.add(tracked)
            connection.queued_bytes += nbytes
        return tracked

    def _forget_if_idle(self, connection: Connection) -> None:
        """Drop the state of an idle inbound connection, so that transient clients do not accumulate."""
        if (
            connection.prefix
            and not (connection.queued_bytes or connection.backlog)
            and self._connections.get(connection.to) is connection
        ):
            self._connections.pop(connection.to, None)

    def _send_frames(self, connection: Connection, frames: list[bytes | Array]) -> None:
        """Send frames, emptying the list so that libzmq holds the last reference to each array.

        Only the first frame can be rejected, so a message is sent completely or not at all.
        """
        flags = NOBLOCK
        frames.reverse()
        while frames:
            frame = frames.pop()
            try:
                if frames:
                    flags |= SNDMORE
                if isinstance(frame, bytes):
                    connection.socket.send(frame, flags)
                else:
                    connection.socket.send(frame.data, flags, copy=False)
            except zmq.Again:
                raise OutboxFull(f"Send queue to {connection.to} is full. Retry later.") from None
            except zmq.ZMQError as error:
                raise Unreachable(f"{connection.to} is not connected: {error}.") from None
            flags = 0
            del frame

    def _check_connection(self, connection: Connection) -> None:
        """Process connection events, and raise Unreachable if the peer has been disconnected for too long."""
        now = time.monotonic()
        if connection.monitor is None or now - connection.checked_at < MONITOR_INTERVAL_S:
            return
        self._repair.poll_monitor(connection, now)
        if now - connection.down_since > CONNECT_TIMEOUT_S:
            connection.is_resumed = True
            connection.checked_at = 0.0  # make the next send fail as well
            hint = "" if self._key is None else " and uses the same key"
            raise Unreachable(
                f"{connection.to} has not responded at {connection.endpoint} for {CONNECT_TIMEOUT_S:g} s. "
                f"Check that it is running{hint}."
            )

    def _get_connection(self, to: PeerId) -> Connection:
        """Return the connection to a peer, creating it if needed. Raises Unreachable if there is no route."""
        if self._closed:
            raise Unreachable(f"{self.address} cannot send because its transport is closed.")
        connection = self._connections.get(to)
        endpoint = self._endpoint_of(to)
        if connection is not None and (endpoint is None or endpoint == connection.endpoint):
            return connection
        if endpoint is None:
            if self._router is None:
                raise Unreachable(f"{to} is unreachable: its endpoint is unknown.")
            connection = Connection(to, self._router, (self._routing_id(to),))
        else:
            if connection is not None:  # the peer has moved to another endpoint
                self.close_connection(connection)
            connection = self._dial(to, endpoint)
        self._connections[to] = connection
        return connection

    def _dial(self, to: PeerId, endpoint: str) -> Connection:
        connection = self.open_connection(to, endpoint, self.address)
        if to.startswith("server:"):
            self._repair.watch(connection)
        self.start_handshake(connection)
        return connection

    def disconnect(self, to: PeerId) -> None:
        """Close the outgoing connection to a peer and discard its unread messages."""
        with self._lock:
            connection = self._connections.pop(to, None)
            if connection is not None and connection.endpoint:
                self.close_connection(connection)

    # ---- receiving --------------------------------------------------------------------------------------------------

    def recv(self, timeout: float) -> tuple[PeerId, Message] | None:
        deadline = time.monotonic() + timeout if timeout > 0 else 0.0
        events: list[tuple[int, int]] = []
        while True:
            self._drain_if_pending()
            if (item := self._try_recv(events)) is not None or self._closed or self._wake_requested:
                self._wake_requested = False
                return item
            now = time.monotonic()
            if self._dialed and now >= self._watch_at:  # all sockets are drained, so their silence is real
                self._watch_connections(now)
                events = []
                continue
            remaining_s = deadline - now if timeout > 0 else 0.0
            wait_s = remaining_s if self._rdma is None else min(remaining_s, RDMA_POLL_S)
            if self._dialed:
                wait_s = min(wait_s, self._watch_at - now)
            events = self._poll.poll(wait_s * 1e3 + 1 if remaining_s > 0 else 0)
            if remaining_s <= 0:
                item = self._try_recv(events) if events else None
                self._is_polling = False
                return item

    def _watch_connections(self, now: float) -> None:
        with self._lock:
            self._watch_at = now + WATCH_INTERVAL_S
            for connection in [] if self._closed else list(self._dialed.values()):
                self._repair.check(connection, now)

    def inject(self, sender: PeerId, message: Message) -> None:
        """Deliver a message from another source through `recv`. Thread-safe."""
        self._ready.append((sender, message))
        self._waker.wake()

    def wake(self) -> None:
        """Make a blocked `recv` return early. Thread-safe."""
        self._wake_requested = True
        self._waker.wake()

    def close(self) -> None:
        """Close all sockets, after waiting up to `FLUSH_S` for unsent messages."""
        with self._lock:
            if self._closed:
                return
            self._flush()
            self._closed = True
            # iterate over a copy, because pyzmq's thread may remove entries
            for connection in list(self._connections.values()):
                self.discard_backlog(connection)
                self._repair.close_probe(connection)
                close_monitor(connection.socket, connection.monitor)
            for socket in self._sockets.values():
                socket.close(int(FLUSH_S * 1e3))
            self._sockets.clear()
            if self._authenticator is not None:
                self._authenticator.close()
            if self._zero_copy is not None:
                self._zero_copy.close()
                self._zero_copy = self._rdma = None
        self._waker.wake()
        self._context.term()
        while self._ready:
            self._ready.popleft()[1].release()

    def _flush(self) -> None:
        """Wait up to `FLUSH_S` for backlogs to drain and RDMA reads to finish, since closing would lose that data."""
        deadline = time.monotonic() + FLUSH_S
        while time.monotonic() < deadline and (
            self._backlogged or (self._zero_copy is not None and self._zero_copy.has_rdma_outstanding)
        ):
            self._drain_backlogs()
            for socket in self._sockets.values():
                self._read_rdma_acks(socket)
            time.sleep(FLUSH_POLL_S)

    def _try_recv(self, events: list[tuple[int, int]]) -> tuple[PeerId, Message] | None:
        """Return the next message without blocking. After a None result, `poll` signals the next arrival.

        Only the sockets in the `poll` result `events`, and those used since they were last checked, are read.
        """
        if self._ready:
            return self._ready.popleft()
        with self._lock:
            self._is_polling = False
            if self._closed:
                return None
            if self._authenticator is not None:
                self._authenticator.handle_requests()
            if self._backlogged:
                self._drain_backlogs()
            if self._zero_copy is not None:
                self._zero_copy.poll()
                if self._rdma is not None:
                    self._poll_rdma(self._zero_copy, self._rdma)
                    if self._ready:
                        return self._ready.popleft()
            for fd, _ in events:
                if fd == self._waker.fd:
                    self._waker.clear()
                elif (socket := self._sockets.get(fd)) is not None and socket not in self._maybe_readable:
                    self._maybe_readable.append(socket)
            while self._maybe_readable:
                while (item := self._read_socket(self._maybe_readable[0])) is not None:
                    if item[1] is not None:
                        return item[0], item[1]
                del self._maybe_readable[0]
            self._is_polling = True
        return self._ready.popleft() if self._ready else None

    def _read_socket(self, socket: zmq.Socket[bytes]) -> tuple[PeerId, Message | None] | None:
        """Read one (sender, message) from a socket, or return None if the socket is empty.

        The message is None if it was malformed, handled internally, or deferred until an RDMA read completes.
        """
        if not is_readable(socket):
            return None
        frame = socket.recv(NOBLOCK, copy=False)
        if socket is self._router:
            sender = self._sender(frame.bytes)
            if not frame.more:
                return sender, None
            frame = socket.recv(NOBLOCK, copy=False)
        else:
            connection = self._dialed[socket]
            sender = connection.to
            if connection.watch is not None:
                connection.watch.has_message = True
        first, large = frame.bytes if len(frame) < LARGE_BYTES else frame.buffer, []
        while frame.more:
            frame = socket.recv(NOBLOCK, copy=False)
            large.append(np.frombuffer(frame.buffer, np.uint8))
        if (kind := message_kind(first)) != PLAIN:
            message = unpack_frames(first, large, kind)
            if (
                descriptor_tokens(message)
                if kind in (SHM_DESCRIPTOR, RDMA_DESCRIPTOR)
                else len(message.header) == CONTROL_SIZES.get(kind)
            ):
                return sender, self._handle_control(sender, message, kind)
        message = unpack_frames(first, large)
        if self._rdma is not None and self._rdma.defer_if_reading(sender, message):
            return sender, None
        return sender, message

    def _handle_control(self, sender: PeerId, message: Message, kind: int) -> Message | None:
        """Handle one of the transport's own messages, and return the message for the caller that results, if any."""
        peers = self._zero_copy
        if kind == LINK:
            return self._repair.on_link_message(sender, message.header)
        if kind == OFFER:
            answer = None if peers is None else peers.on_offer(sender, message.header)
            self._send_control(sender, answer or b"", OFFER)
            return None
        if kind == RDMA_ACK:
            if peers is not None:
                peers.on_ack(message.header)
            return None
        owner = None if peers is None else peers.find_owner(message, kind == RDMA_DESCRIPTOR)
        if peers is None or owner is None:  # meant for a predecessor of this process, so renew the offer
            self._send_control(sender, self._first_offer or NO_OFFER, OFFER)
        elif isinstance(owner, ShmPeer):
            return owner.receive(message)
        elif owner.receive(sender, message):
            self._send_control(sender, peers.make_ack(owner), RDMA_ACK)
        return None

    def _send_control(self, to: PeerId, header: bytes, kind: int) -> None:
        """Send a control message, best effort.

        Losing an offer only disables zero-copy transfer, and a lost acknowledgment is covered by the next one.
        """
        if header:
            with suppress(OutboxFull, Unreachable):
                self._send_on_socket(self._get_connection(to), Message(header), kind)

    def _poll_rdma(self, peers: ZeroCopyPeers, device: RdmaDevice) -> None:
        """Deliver and acknowledge completed RDMA reads, and probe peers whose acknowledgments are overdue."""
        for sender, message, remote in device.poll_completed():
            if message is not None:
                self._ready.append((sender, message))
            if remote is not None:
                self._send_control(sender, peers.make_ack(remote), RDMA_ACK)
        peers.probe_overdue(
            lambda to, message: self._send_on_socket(self._get_connection(to), message, RDMA_DESCRIPTOR)
        )

    # ---- operations on connections, which need the lock (see `RepairedTransport`) ----

    def open_connection(self, to: PeerId, endpoint: str, address: PeerId) -> Connection:
        """Connect a new socket to `to`, which knows it as `address`."""
        socket = new_socket(self._context, zmq.DEALER, self._key is not None)
        socket.setsockopt(zmq.ROUTING_ID, self._routing_id(address))
        socket.setsockopt(zmq.RECONNECT_IVL, 50)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1000)
        # client side only, because a busy worker may not read for a long time
        socket.setsockopt(zmq.TCP_MAXRT, STALL_TIMEOUT_S * 1000)
        if self._key is not None and not endpoint.startswith(IPC_PREFIX):
            configure_client(socket, self._key)
        monitor = open_monitor(self._context, socket)
        try:
            socket.connect(endpoint)
        except zmq.ZMQError as error:
            close_monitor(socket, monitor)
            socket.close(0)
            raise Unreachable(f"{to}: expected an address like tcp://host:port, got {endpoint!r} ({error})") from None
        self._register_socket(socket)
        self._dialed[socket] = Connection(to, socket, (), endpoint, monitor, down_since=time.monotonic())
        return self._dialed[socket]

    def start_handshake(self, connection: Connection) -> None:
        """Restart the zero-copy handshake on a new connection, which may lead to a different process."""
        if self._zero_copy is not None:
            self._zero_copy.forget(connection.to)
        if self._first_offer is not None:
            with suppress(OutboxFull, Unreachable):
                self._send_on_socket(connection, Message(self._first_offer), OFFER)

    def discard_backlog(self, connection: Connection) -> None:
        """Release a connection's backlogged messages without sending them."""
        self._backlogged.pop(connection.to, None)
        while connection.backlog:
            connection.backlog.pop().release()

    def close_connection(self, connection: Connection) -> None:
        """Close an outgoing connection and its probe."""
        self.discard_backlog(connection)
        self._repair.close_probe(connection)
        fd = get_int_option(connection.socket, zmq.FD)
        self._poll.unregister(fd)
        del self._sockets[fd], self._dialed[connection.socket]
        if connection.socket in self._maybe_readable:
            self._maybe_readable.remove(connection.socket)
        close_monitor(connection.socket, connection.monitor)
        connection.socket.close(0)

    def redial(self, connection: Connection) -> Connection:
        """Replace an outgoing connection with a new one to the same endpoint, and return that."""
        self.close_connection(connection)
        replacement = self._connections[connection.to] = self._dial(connection.to, connection.endpoint)
        return replacement

    def find_connection(self, peer: PeerId) -> Connection | None:
        return self._connections.get(peer)

    def forget_inbound(self, peer: PeerId) -> None:
        """Drop the backlog and the send window of a peer that has connected to this one."""
        if (connection := self._connections.get(peer)) is not None and connection.prefix:
            self.discard_backlog(connection)
            self._connections.pop(peer, None)

    def send_link(self, connection: Connection, header: bytes) -> None:
        """Send a message about the connection itself, best effort."""
        with suppress(OutboxFull, Unreachable):
            self._send_on_socket(connection, Message(header), LINK)

    def reply_link(self, to: PeerId, header: bytes) -> None:
        """Like `send_link`, to a peer that has connected to this one."""
        if self._router is not None:
            self.send_link(Connection(to, self._router, (self._routing_id(to),)), header)

    # ---- socket registration and routing ids ----

    def _register_socket(self, socket: zmq.Socket[bytes]) -> None:
        fd = get_int_option(socket, zmq.FD)
        self._sockets[fd] = socket
        self._maybe_readable.append(socket)
        self._poll.register(fd, select.POLLIN)
        if self._is_polling:
            self._waker.wake()  # a `poll` in progress does not include the new socket

    def _routing_id(self, peer: PeerId) -> bytes:
        if peer.startswith(UNKNOWN_PEER_PREFIX):
            return bytes.fromhex(peer[len(UNKNOWN_PEER_PREFIX) :])
        return self.job + peer.encode()

    def _sender(self, routing_id: bytes) -> PeerId:
        if routing_id.startswith(self.job):
            name = routing_id[len(self.job) :].decode("ascii", "replace")
            if not name.startswith(UNKNOWN_PEER_PREFIX):
                return PeerId(name)
        return PeerId(UNKNOWN_PEER_PREFIX + routing_id.hex())
