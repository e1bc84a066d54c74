"""The control connection of a worker, server or reader, with automatic reconnection. Usable from any thread."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ps.control import asyncio_thread
from ps.control.addresses import split_address
from ps.control.bounded_send_queue import FrameQueue
from ps.control.frames import (
    AckFrame,
    FromController,
    HeartbeatFrame,
    Leaving,
    MessageFrame,
    MetricsJson,
    ToController,
    decode_controller_frame,
    encode_peer_frame,
)
from ps.control.grpc_channels import SERVICE, aio, aio_channel, grpc
from ps.control.handshake import ControlWelcome, Goodbye, Hello, LinkEnd, Refusal
from ps.control.key_mismatch_diagnosis import KEY_CHECK_INTERVAL_S, check_key
from ps.control.resend_buffer import ACK_EVERY, ResendBuffer
from ps.errors import ConfigError, DeadlineError, FrameError, OutboxFull, PeerError, StoppedError
from ps.transport.base import Unreachable
from ps.transport.key import Key
from ps.wire import HEADER_BYTES_MAX

log = logging.getLogger("ps")

CLOSE_S = 2.0  # time that `close` waits for queued frames to be delivered
RETRY_S = 0.1
RECONNECT_TIMEOUT_S, RECONNECT_TIMEOUT_S_MAX = 1.0, 30.0  # initial and maximum timeout of one reconnection attempt
LOOP_SLACK_S = 5.0  # added to deadlines to allow for a delayed event loop thread
HEARTBEAT_S = 0.25  # heartbeat interval of servers in replicated jobs
UNRESPONSIVE_S = 10.0  # heartbeats stop once the serving thread has been unresponsive for this long

_RETRYABLE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.OK)


class JobEndedError(StoppedError):
    """Raised when a peer tries to join a job that has already ended."""

    def __init__(self, reason: str, failed: bool) -> None:
        super().__init__(
            f"Cannot join a job that has already ended ({reason}). A worker can join only once, so do all of its work "
            "inside the first `with ps.connect()` block."
        )
        self.failed = failed


class ServerNotNeededError(StoppedError):
    """Raised when a job needs no further server at present. The server may try again later."""


class ControlLink:
    """A peer's connection to the controller. The constructor retries until the peer is admitted.

    The callbacks run on the event loop thread, possibly before the constructor returns, and must not block.

    Args:
        on_message: Called with each encoded control message.
        on_end: Called when the controller sends Goodbye or the connection is lost, but not after `close`.
        timeout_s: Seconds to wait for admission, which includes waiting for all servers to connect.
        on_reconnect: Called when a lost connection has been restored.

    Raises:
        ConfigError: The address is invalid, or the controller refused the peer or uses a different key.
        JobEndedError: The job has already ended.
        ServerNotNeededError: The job already has all the servers that it needs.
        DeadlineError: The peer was not admitted within `timeout_s`.
        PeerError: The controller's reply was malformed.
    """

    def __init__(
        self,
        address: str,
        hello: Hello,
        on_message: Callable[[bytes], None],
        on_end: Callable[[LinkEnd], None],
        timeout_s: float = 60.0,
        key: Key | None = None,
        on_reconnect: Callable[[], None] = lambda: None,
    ) -> None:
        split_address("controller", address)  # gRPC would retry a malformed address until the timeout
        self.address, self.hello = address, hello
        self.rejected = 0  # number of malformed frames received
        self._on_message, self._on_end, self._on_reconnect, self._timeout_s = (
            on_message,
            on_end,
            on_reconnect,
            timeout_s,
        )
        self._key, self._pid = key, os.getpid()
        self._lock = threading.Lock()
        self._queued_bytes = 0  # bytes queued but not yet written to the stream
        self._end_reason = ""  # why sending is no longer possible
        self._resend_buffer = ResendBuffer()  # used only if the controller can restart
        self._last_sent = self._last_received = 0  # sequence numbers
        self._unacknowledged = 0  # messages received since the last acknowledgment
        self._connected = threading.Event()  # also set once the link has ended permanently
        self._reached = False
        self._alive_at = time.monotonic()
        self._outbox = FrameQueue()
        self._closing = asyncio.Event()
        self._is_closed = False
        self._received_goodbye = False
        self._welcomed: Future[ControlWelcome] = Future()
        self._loop = asyncio_thread.acquire()
        self._task = asyncio.run_coroutine_threadsafe(self._run(), self._loop)
        try:
            self.welcome: ControlWelcome = self._welcomed.result(timeout_s + LOOP_SLACK_S)
        except FutureTimeout:
            self.close()
            raise DeadlineError(self._timeout_message()) from None
        except BaseException:
            self.close()
            raise

    def send(self, header: bytes) -> None:
        """Queue a control message encoded by `ps.wire`, without blocking.

        Raises:
            Unreachable: The connection has ended.
            OutboxFull: 64 MiB are already waiting to be delivered.
            ConfigError: The caller is a forked child of the process that connected.
        """
        self._post(MessageFrame(header))

    def send_metrics(self, json: str) -> None:
        """Queue this peer's metrics snapshot as JSON. Raises the same errors as `send`."""
        self._post(MetricsJson(json))

    def announce_leaving(self, reason: str) -> None:
        """Tell the controller why this peer is about to disconnect. Raises the same errors as `send`."""
        self._post(Leaving(reason))

    def mark_alive(self) -> None:
        """Record that the serving thread is responsive. Heartbeats continue only while this is called regularly."""
        self._alive_at = time.monotonic()

    @property
    def idle_s(self) -> float:
        """Seconds since the last call to `mark_alive`."""
        return time.monotonic() - self._alive_at

    def close(self) -> None:
        """Close the connection, waiting up to 2 s for queued frames to be delivered. Repeated calls do nothing.

        A worker with undelivered messages first waits for a restarting controller to return.

        Raises:
            ConfigError: The caller is a forked child of the process that connected.
        """
        asyncio_thread.check_process(self._pid)
        if (
            self._resend_buffer
            and self.hello.role == "worker"
            and not self._connected.is_set()
            and not asyncio_thread.in_loop_thread()
        ):
            wait_s = min(self._timeout_s, self._welcomed.result().config.timeout_s)
            warning = "Waiting up to %g s for the controller at %s to restart, to report this worker's exit."
            log.warning(warning, wait_s, self.address)
            self._connected.wait(wait_s)
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
            self._end_reason = self._end_reason or "this link was closed"
        self._loop.call_soon_threadsafe(self._closing.set)
        try:
            if not asyncio_thread.in_loop_thread():
                self._task.result(CLOSE_S + LOOP_SLACK_S)
        except Exception:  # the constructor or `on_end` has already reported the failure
            self._task.cancel()
        finally:
            asyncio_thread.release()

    def _post(self, frame: ToController) -> None:
        asyncio_thread.check_process(self._pid)
        raw = encode_peer_frame(frame)
        with self._lock:  # frames must be sent in call order
            if self._end_reason:
                raise Unreachable(f"controller: {self._end_reason}")
            waiting = max(self._queued_bytes, self._resend_buffer.nbytes)
            if waiting and waiting + len(raw) > HEADER_BYTES_MAX:
                raise OutboxFull(f"The send queue to the controller at {self.address} is full ({waiting} bytes).")
            if isinstance(frame, MessageFrame) and self._welcomed.result().stays:
                self._last_sent += 1
                raw = encode_peer_frame(replace(frame, number=self._last_sent))
                self._resend_buffer.add(self._last_sent, raw)
            if self._connected.is_set():
                self._queued_bytes += len(raw)
                self._loop.call_soon_threadsafe(self._outbox.put, raw)

    # Event loop thread

    async def _run(self) -> None:
        """Connect, exchange frames and reconnect until the link ends."""
        self._channel = aio_channel(self.address, self._key)
        try:
            call = await self._unless_closing(self._join_with_key_check())
            while call is not None:
                await self._exchange(call)
                call = (
                    None if self._is_closed or self._received_goodbye else await self._unless_closing(self._reconnect())
                )
        except BaseException as error:
            if self._welcomed.done():
                raise
            self._welcomed.set_exception(error)
        finally:
            self._connected.set()
            await self._channel.close()
            del self._channel  # gRPC's thread exits only after its last object is freed

    async def _unless_closing(self, work: Any) -> Any:
        """Return the result of `work`, or None if the link is closed first."""
        tasks = [asyncio.ensure_future(work), asyncio.create_task(self._closing.wait())]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return tasks[0].result() if tasks[0].done() else None
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _join_with_key_check(self) -> Any:
        """Join while checking for a key mismatch, which gRPC cannot distinguish from an absent controller."""
        tasks = [asyncio.ensure_future(self._join()), asyncio.create_task(self._poll_key())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return next(task for task in tasks if task in done).result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _poll_key(self) -> None:
        """Probe the controller's key periodically while it is unreachable, and raise on a mismatch."""
        while True:
            await asyncio.sleep(KEY_CHECK_INTERVAL_S)
            if not self._reached:
                await asyncio.to_thread(check_key, self.address, self._key)

    async def _join(self) -> Any:
        """Perform the handshake and return the admitted stream."""
        try:
            async with asyncio.timeout(self._timeout_s):
                call, raw = await self._connect(self.hello)
                welcome = self._expect_welcome(decode_controller_frame(raw))
                self._connected.set()  # set first, because the caller may send as soon as it is admitted
                self._welcomed.set_result(welcome)
                return call
        except TimeoutError:
            raise DeadlineError(self._timeout_message()) from None
        except FrameError as error:
            raise PeerError(
                f"Invalid reply from the controller at {self.address}: {error}. Use the same ps release on all hosts."
            ) from None

    async def _connect(self, hello: Hello) -> tuple[Any, bytes]:
        """Send Hello, retrying until there is a reply, and return the stream and its first frame.

        Raises:
            ConfigError: The address belongs to another gRPC service.
        """
        attempt = self._channel.stream_stream(f"/{SERVICE}/Join")
        while True:
            call = attempt(wait_for_ready=True)
            try:
                await call.wait_for_connection()
                self._reached = True  # from now on the controller may have received the Hello
                await call.write(encode_peer_frame(hello))
                raw = await call.read()
                if raw is not aio.EOF:
                    return call, raw
                code = await call.code()
            except aio.AioRpcError as error:
                code = error.code()
            except asyncio.InvalidStateError:  # a write on a call that has ended
                code = await call.code()
            if code not in _RETRYABLE_CODES:
                raise ConfigError(
                    f"controller: The service at {self.address} is not a ps controller (gRPC status {code.name})."
                )
            self._reached = False
            await asyncio.sleep(RETRY_S)

    async def _connect_with_backoff(self, hello: Hello) -> tuple[Any, bytes]:
        """Connect with exponential backoff and a new channel per attempt, since gRPC's own timeout is 20 s.

        An attempt that has reached the controller is never abandoned: the controller would treat the peer as lost.
        """
        wait_s = RECONNECT_TIMEOUT_S
        while True:
            await self._channel.close()
            self._channel, self._reached = aio_channel(self.address, self._key), False
            attempt = asyncio.ensure_future(self._connect(hello))
            try:
                await asyncio.wait((attempt,), timeout=wait_s)
                if attempt.done() or self._reached:
                    return await attempt
            finally:
                attempt.cancel()
            wait_s = min(2 * wait_s, RECONNECT_TIMEOUT_S_MAX)

    async def _reconnect(self) -> Any:
        """Reconnect and resend unacknowledged messages.

        Return the new stream, or None if the peer is not readmitted.
        """
        welcome = self._welcomed.result()
        hello = replace(self.hello, job=welcome.job, line=welcome.line, got=self._last_received)
        try:
            call, raw = await self._connect_with_backoff(hello)
            frame = decode_controller_frame(raw)
        except (ConfigError, FrameError) as error:
            frame = Refusal("controller", "the job's controller", str(error), "")
        if not isinstance(frame, ControlWelcome):
            end = LinkEnd(
                f"the controller at {self.address} refused to let this process reconnect", failed=True, lost=True
            )
            if isinstance(frame, Goodbye):
                end = LinkEnd(frame.reason, frame.failed, lost=False, may_rejoin=frame.again)
            with self._lock:
                self._end_reason = end.reason
            self._on_end(end)
            return None
        with self._lock:
            self._resend_buffer.acknowledge(frame.got)
            self._outbox, self._queued_bytes = FrameQueue(), self._resend_buffer.nbytes
            for buffered in self._resend_buffer.unacknowledged():
                self._outbox.put(buffered)
            self._end_reason = ""
            self._connected.set()
        self._on_reconnect()
        return call

    def _timeout_message(self) -> str:
        if self._reached:
            return (
                f"The controller at {self.address} did not admit this {self.hello.role} within {self._timeout_s:g} s. "
                "Check that all servers are running."
            )
        return (
            f"Cannot reach a controller at {self.address} after {self._timeout_s:g} s. Start it or check the address."
        )

    def _expect_welcome(self, frame: FromController) -> ControlWelcome:
        match frame:
            case ControlWelcome():
                return frame
            case Refusal():
                raise ConfigError(str(frame))
            case Goodbye(reason, failed, again):
                raise ServerNotNeededError(reason) if again else JobEndedError(reason, failed)
            case _:
                raise FrameError("expected Welcome, got another frame")

    async def _exchange(self, call: Any) -> None:
        """Send and receive frames until the stream ends, or until the link is closed and its queue is flushed."""
        reading, writing = asyncio.create_task(self._read(call)), asyncio.create_task(self._write(call))
        closing, heartbeats = asyncio.create_task(self._closing.wait()), asyncio.create_task(self._send_heartbeats())
        try:
            await asyncio.wait({reading, closing}, return_when=asyncio.FIRST_COMPLETED)
            if not reading.done():
                self._outbox.end()  # the writer half-closes the stream, and the controller then closes it
                await asyncio.wait({reading}, timeout=CLOSE_S)
        finally:
            tasks = (reading, writing, closing, heartbeats)
            for task in tasks:
                task.cancel()
            call.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _send_heartbeats(self) -> None:
        if self.hello.role != "server" or self._welcomed.result().config.replicas == 1:
            return
        with suppress(Unreachable):
            while True:
                if time.monotonic() - self._alive_at < UNRESPONSIVE_S:
                    with suppress(OutboxFull):
                        self._post(HeartbeatFrame())
                await asyncio.sleep(HEARTBEAT_S)

    async def _read(self, call: Any) -> None:
        end = LinkEnd(f"the controller at {self.address} is unreachable", failed=True, lost=True)
        try:
            while (raw := await call.read()) is not aio.EOF:
                try:
                    frame = decode_controller_frame(raw)
                except FrameError:
                    self.rejected += 1
                    continue
                if isinstance(frame, MessageFrame):
                    self._on_message(frame.encoded)
                    self._acknowledge(frame.number)
                elif isinstance(frame, AckFrame):
                    with self._lock:
                        self._resend_buffer.acknowledge(frame.number)
                elif isinstance(frame, Goodbye):
                    self._received_goodbye = True
                    end = LinkEnd(frame.reason, frame.failed, lost=False, may_rejoin=frame.again)
                    break
        except aio.AioRpcError as error:
            end = replace(end, reason=f"{end.reason} ({error.code().name})")
        except Exception as error:  # `on_message` failed; report it, or the caller would wait forever
            reason = f"handling a control message failed: {type(error).__name__}: {error}"
            end = LinkEnd(reason, failed=True, lost=True)
        with self._lock:
            if self._is_closed:
                return
            if not self._received_goodbye:
                self._connected.clear()
            if end.lost and self._welcomed.result().stays:
                end = replace(end, may_reconnect=True)
            else:
                self._end_reason = end.reason
        self._on_end(end)

    def _acknowledge(self, number: int) -> None:
        """Record a received message, and periodically acknowledge so that the controller can free its resend buffer."""
        self._last_received, self._unacknowledged = max(self._last_received, number), self._unacknowledged + 1
        if number and self._unacknowledged >= ACK_EVERY:
            self._unacknowledged = 0
            with suppress(Unreachable, OutboxFull):
                self._post(AckFrame(number))

    async def _write(self, call: Any) -> None:
        try:
            while (raw := await self._outbox.get()) is not None:
                await call.write(raw)
                with self._lock:
                    self._queued_bytes -= len(raw)
            await call.done_writing()
        except (aio.AioRpcError, asyncio.InvalidStateError):
            pass  # the stream has ended, which the reader reports
