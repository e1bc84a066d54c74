"""Zero-copy transfer of large buffers between hosts with RDMA reads.

As in `shm_buffers`, a message carries a descriptor with buffer locations instead of the data; here, each location
includes an RDMA key. The receiver reads the data into its own buffers and acknowledges a sequence number.
Acknowledgments are cumulative, so losing one is harmless. Later messages wait for the read, which preserves order.

A sender cannot observe the exit of a remote process. If a receiver stays unreachable, the sender sets a revocation flag
in its own memory and then reuses the buffers. A receiver reads this flag after the data and accepts the message only if
the flag is still 0.
"""

from __future__ import annotations

import logging
import os
import platform
import re
import struct
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

from ps.buffer_pool import Buffer, Pool
from ps.errors import ConfigError, OutboxFull
from ps.transport.base import Message, Unreachable
from ps.transport.shm_buffers import DESCRIPTOR_HEADER, has_shareable_buffers, to_descriptor_message
from ps.transport.shm_region import SEGMENT_BYTES, ZERO_COPY_MIN_BYTES, SharedRegion
from ps.transport.zmq_framing import RDMA_DESCRIPTOR
from ps.types import Array, PeerId

log = logging.getLogger("ps")

PROVIDERS = "verbs;ofi_rxm", "efa", "cxi"
PROVIDER_ENV = "PS_FABRIC"  # environment variable that forces a provider, even for peers on this host
RDMA_ADDRESS_BYTES = 64  # maximum length of a libfabric endpoint address
READ_TIMEOUT_S = 10.0  # a message whose read takes longer is dropped
ERRORS_MAX = 3  # consecutive failed reads before falling back to the socket
PROBE_INTERVAL_S = 1.0  # interval between requests for an overdue acknowledgment
PEER_TIMEOUT_S = 10.0  # an unreachable peer's buffers are revoked after this much silence
REVOCATION_FLAG = struct.Struct("<QQ")  # follows the descriptor header: address and key of the revocation flag
LOCATION = struct.Struct("<IQQQ")  # buffer index in the message, address, key, size in bytes
FORK_SAFE_KERNEL = (5, 13)  # the first Linux that keeps registered memory intact across a fork


def _request_fork_safety() -> None:
    """Let scripts fork, as data loaders do. On older kernels, verbs would corrupt memory and EFA would abort."""
    if tuple(map(int, re.findall(r"\d+", platform.release())[:2])) < FORK_SAFE_KERNEL:
        os.environ.setdefault("RDMAV_FORK_SAFE", "1")  # both providers read it


class PendingRead:
    """A received message whose buffers are being fetched by RDMA."""

    def __init__(self, peer: RdmaPeer, number: int, message: Message) -> None:
        self.peer, self.number, self.message = peer, number, message
        self.buffers: list[Buffer] = []
        self.is_done, self.error = False, ""
        self.started_at = time.monotonic()
        self.is_abandoned = False


class RdmaDevice:
    """An RDMA NIC that exposes this process's shared region to peers and reads from theirs."""

    def __init__(self, region: SharedRegion) -> None:
        """Open the first usable provider, or raise ConfigError if libfabric or an RDMA device is missing."""
        _request_fork_safety()
        try:
            from ps.transport import _fabric
        except ImportError as error:
            raise ConfigError(
                f"transport: fabric requires libfabric 1.17 or newer at build time and at run time ({error}). Run "
                "`apt-get install libfabric-dev` and then `make native`, or use `--transport auto`."
            ) from None
        forced_provider = os.environ.get(PROVIDER_ENV, "")
        self.is_forced = bool(forced_provider)  # use RDMA even for peers on this host
        self._region, self._pool = region, Pool(region.empty)
        self._registered_segments: set[int] = set()  # segments of the region that are registered with the NIC
        self._registration_failed = False
        self._pending_reads: dict[int, PendingRead] = {}
        self._last_id = 0
        self._receive_queues: dict[PeerId, deque[PendingRead | Message]] = {}  # per sender, in arrival order
        errors = []
        for provider in (forced_provider,) if forced_provider else PROVIDERS:
            try:
                self._fabric = _fabric.Fabric(provider)
                break
            except RuntimeError as error:
                errors.append(f"{provider}: {error}")
        else:
            raise ConfigError(
                f"transport: No RDMA device found ({'; '.join(errors)}). Check `fi_info`, or use `--transport auto`."
            )
        self.name: bytes = self._fabric.name
        self.fd: int = self._fabric.fileno()

    def connect(self, token: bytes, name: bytes) -> RdmaPeer | None:
        """Return a peer for the libfabric address `name`, or None if this NIC cannot reach it."""
        try:
            return RdmaPeer(self, self._region, token, self._fabric.connect(name))
        except RuntimeError:
            return None

    def register(self, offset: int) -> tuple[int, int]:
        """Return the RDMA (key, address) of an offset in the region, registering its segment if needed.

        Raises:
            RuntimeError: The NIC cannot register more memory.
        """
        segment = offset // SEGMENT_BYTES
        if segment not in self._registered_segments:
            start = segment * SEGMENT_BYTES
            self._fabric.add(self._region.address + start, min(SEGMENT_BYTES, self._region.size - start))
            self._registered_segments.add(segment)
        return self._fabric.place(self._region.address + offset)

    def can_expose(self, message: Message) -> bool:
        """Return whether peers can read all large buffers of a message by RDMA, registering memory as needed."""
        if self._registration_failed or not has_shareable_buffers(self._region, message):
            return False
        try:
            for buffer in message.buffers:
                start = self._region.offset_of(buffer) if buffer.nbytes >= ZERO_COPY_MIN_BYTES else -1
                if start >= 0 and start // SEGMENT_BYTES != (start + buffer.nbytes - 1) // SEGMENT_BYTES:
                    return False
                if start >= 0:
                    self.register(start)
        except RuntimeError as error:
            self._registration_failed = True
            log.warning("RDMA memory registration failed (%s); using sockets instead. Check `ulimit -l`.", error)
            return False
        return True

    # ---- reading ----------------------------------------------------------------------------------------------------

    def start_read(
        self, sender: PeerId, pending: PendingRead, locations: list[tuple[int, ...]], revocation_flag: tuple[int, int]
    ) -> None:
        """Start fetching a message's buffers. `poll_completed` delivers the result."""
        transfers, buffers = [], list(pending.message.buffers)
        try:
            for index, address, key, nbytes in locations:
                buffer = self._pool.take("uint8", nbytes)
                start = self._region.offset_of(buffer.array)
                if start < 0:
                    raise RuntimeError("the shared memory region is full")
                pending.buffers.append(buffer)
                buffers.insert(index, buffer.array)
                self.register(start)
                transfers.append((self._region.address + start, nbytes, address, key))
            pending.message = Message(pending.message.header, buffers)
            self._last_id += 1
            self._fabric.read(self._last_id, pending.peer.address, transfers, revocation_flag)
            self._pending_reads[self._last_id] = pending
        except RuntimeError as error:
            pending.is_done, pending.error = True, str(error)
        self._receive_queues.setdefault(sender, deque()).append(pending)

    def defer_if_reading(self, sender: PeerId, message: Message) -> bool:
        """Queue a message if an earlier one from its sender is still being read, and return whether it was queued."""
        if sender not in self._receive_queues:
            return False
        self._receive_queues[sender].append(message)
        return True

    def poll_completed(self) -> Iterator[tuple[PeerId, Message | None, RdmaPeer | None]]:
        """Yield (sender, message, peer to acknowledge) for each message that is no longer waiting for a read.

        The message is None if its read failed. The peer is None if the message needed no read.
        """
        for number, error in self._fabric.done():
            pending = self._pending_reads.pop(number)
            pending.is_done, pending.error = True, error
            if pending.is_abandoned:
                self._pool.release(pending.buffers)
        now = time.monotonic()
        for sender, queue in list(self._receive_queues.items()):
            while queue:
                first = queue[0]
                if isinstance(first, Message):
                    yield sender, first, None
                elif not first.is_done and now - first.started_at < READ_TIMEOUT_S:
                    break
                else:
                    yield sender, self._finish_read(sender, first), first.peer
                queue.popleft()
            if not queue:
                del self._receive_queues[sender]

    def _finish_read(self, sender: PeerId, pending: PendingRead) -> Message | None:
        """Finish a completed or timed-out read and return its message, or None if the read failed."""
        peer = pending.peer
        peer.reads_in_progress.discard(pending.number)
        if pending.is_done and not pending.error:
            peer.errors = 0
            pending.message.on_release = partial(self._pool.release, pending.buffers)
            return pending.message
        peer.errors += 1
        reason = pending.error or f"timed out after {READ_TIMEOUT_S:g} s"
        log.warning("RDMA read from %s failed (%s). The message was dropped.", sender, reason)
        if pending.is_done:
            self._pool.release(pending.buffers)
        else:
            pending.is_abandoned = True  # the NIC may still write to the buffers, so they cannot be reused yet
        return None

    def close(self) -> None:
        """Close the endpoint, which ends remote access to this process's memory."""
        self._fabric.close()


class RdmaPeer:
    """A process that exchanges buffers with this one by RDMA; the remote counterpart of `ShmPeer`."""

    KIND = RDMA_DESCRIPTOR

    def __init__(self, device: RdmaDevice, region: SharedRegion, token: bytes, address: int) -> None:
        self.token, self.address = token, address
        self.reads_in_progress: set[int] = set()  # sequence numbers of the reads in progress
        self.errors = 0  # consecutive failed reads
        self._last_received = 0
        self._device, self._region, self._is_reader = device, region, False
        self._flag_offset = region.allocate(8)
        self._outstanding: dict[int, Message] = {}
        self._last_sent = time.monotonic_ns() // 1000  # exceeds any number used on an earlier connection to this peer
        self._acked_at = self._probed_at = time.monotonic()
        self.undelivered_bytes = 0

    # ---- sending ----

    def confirm_reader(self, _: int) -> None:
        """Enable zero-copy sends once the peer has confirmed that it can read this process's memory."""
        if self._flag_offset >= 0 and not self._is_reader:
            self._region.uint64_view(self._flag_offset, 1)[0] = 0
            self._is_reader = True

    @property
    def is_reader(self) -> bool:
        """Whether the peer can currently read this process's memory."""
        return self._is_reader

    def can_send(self, message: Message) -> bool:
        """Return whether the peer can fetch this message's large buffers by RDMA."""
        return self._is_reader and self._device.can_expose(message)

    def send(self, message: Message, send: Callable[[Message], object]) -> None:
        """Send the locations of a message's large buffers, and retain the message until it is acknowledged."""
        number = self._last_sent + 1
        key, address = self._device.register(self._flag_offset)

        def pack_location(index: int, buffer: Array) -> bytes:
            key, address = self._device.register(self._region.offset_of(buffer))
            return LOCATION.pack(index, address, key, buffer.nbytes)

        head = DESCRIPTOR_HEADER.pack(self._region.token, self.token, number) + REVOCATION_FLAG.pack(address, key)
        descriptor_message = to_descriptor_message(message, head, pack_location)
        if not self._outstanding:
            self._acked_at = time.monotonic()
        self._last_sent, self._outstanding[number] = number, message
        self.undelivered_bytes += message.nbytes
        try:
            send(descriptor_message)
        except (OutboxFull, Unreachable):
            self.undelivered_bytes -= self._outstanding.pop(number).nbytes
            raise
        message.sent()

    def probe(self, send: Callable[[Message], object]) -> None:
        """Request an acknowledgment with an empty descriptor, at most once per `PROBE_INTERVAL_S`."""
        if (now := time.monotonic()) - self._probed_at >= PROBE_INTERVAL_S:
            self._probed_at, self._last_sent = now, self._last_sent + 1
            descriptor = DESCRIPTOR_HEADER.pack(self._region.token, self.token, self._last_sent)
            send(Message(b"", [np.frombuffer(descriptor, np.uint8)]))

    @property
    def has_outstanding(self) -> bool:
        """Whether any message sent to the peer is unacknowledged."""
        return bool(self._outstanding)

    @property
    def is_ack_overdue(self) -> bool:
        """Whether an acknowledgment is overdue, so that the peer should be probed."""
        return self.has_outstanding and time.monotonic() - max(self._acked_at, self._probed_at) >= PROBE_INTERVAL_S

    @property
    def has_timed_out(self) -> bool:
        """Whether the peer has been silent long enough to revoke its buffers if it is also unreachable."""
        return time.monotonic() - self._acked_at >= PEER_TIMEOUT_S

    def on_ack(self, number: int) -> None:
        """Release all messages up to an acknowledged sequence number. 0 releases all and disables RDMA sends."""
        self._acked_at = time.monotonic()
        self._is_reader &= number > 0
        for acked in [acked for acked in self._outstanding if acked <= number or not number]:
            message = self._outstanding.pop(acked)
            self.undelivered_bytes -= message.nbytes
            message.release()

    def disconnect(self) -> None:
        """Revoke and release all outstanding buffers, because the peer is lost or this transport is closing."""
        if self._is_reader:
            self._region.uint64_view(self._flag_offset, 1)[0] = 1  # set the flag before any buffer can be reused
        self.on_ack(0)

    # ---- receiving ----

    def receive(self, sender: PeerId, message: Message) -> bool:
        """Start reading the buffers that a message describes. Return True if it is a probe to acknowledge now."""
        descriptor, *buffers = message.buffers
        _, _, number = DESCRIPTOR_HEADER.unpack_from(descriptor.data)
        if number <= self._last_received:
            return False
        self._last_received = number
        locations = descriptor.data[DESCRIPTOR_HEADER.size + REVOCATION_FLAG.size :]
        if len(descriptor) < DESCRIPTOR_HEADER.size + REVOCATION_FLAG.size or len(locations) % LOCATION.size:
            return True
        address, key = REVOCATION_FLAG.unpack_from(descriptor.data, DESCRIPTOR_HEADER.size)
        self.reads_in_progress.add(number)
        entries: list[tuple[Any, ...]] = list(LOCATION.iter_unpack(locations))
        self._device.start_read(
            sender, PendingRead(self, number, Message(message.header, buffers)), entries, (address, key)
        )
        return False

    @property
    def ack_number(self) -> int:
        """The cumulative acknowledgment to send to the peer, or 0 to make it fall back to the socket."""
        if self.errors >= ERRORS_MAX and not self.reads_in_progress:
            return 0
        return min(self.reads_in_progress, default=self._last_received + 1) - 1
