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
from ps.control.bounded_send_queue import FrameQueue
from ps.control.frames import (
    AckFrame,
    ClosingFrame,
    FromController,
    HeartbeatFrame,
    Leaving,
    MessageFrame,
    MetricsJson,
    ToController,
    decode_controller_frame,
    encode_peer_frame,
)
from ps.control.grpc_channels import SERVICE, aio, aio_channel, dial, grpc
from ps.control.handshake import ControlWelcome, Goodbye, Hello, LinkEnd, Refusal
from ps.control.key_mismatch_diagnosis import KEY_CHECK_INTERVAL_S, check_key
from ps.control.outage_watch import OutageWatch
from ps.control.resend_buffer import ACK_EVERY, ResendBuffer
from ps.errors import ConfigError, DeadlineError, FrameError, OutboxFull, PeerError, StoppedError
from ps.transport.base import Unreachable
from ps.transport.key import Key
from ps.wire import HEADER_BYTES_MAX

log = logging.getLogger("ps")

CLOSE_S = 2.0  # time that `close` waits for queued frames to be delivered
RETRY_S = 0.1
PING_S = 1.0  # interval between acknowledgments, which the controller answers
RECONNECT_TIMEOUT_S = 2.0  # interval between connection attempts during an outage
SILENCE_S, SILENCE_S_MAX = 3.0, 30.0  # silence after which a new connection is tried, initially and at most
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

    Messages are buffered during an outage and delivered exactly once, in order, after it. The callbacks run on the
    event loop thread, possibly before the constructor returns, and must not block.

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
        self.outage = OutageWatch(address)  # validates it: gRPC would retry a malformed address until the timeout
        self.address, self.hello = address, hello
        self.rejected = 0  # number of malformed frames received
        self._on_message, self._on_end, self._on_reconnect, self._timeout_s = (
            on_message,
            on_end,
            on_reconnect,
            timeout_s,
        )
        self._key, self._pid = key, os.getpid()
        self._lock = threading.Condition()  # notified when messages are acknowledged or the link ends
        self._queued_bytes = 0  # bytes queued but not yet written to the stream
        self._end_reason = ""  # why sending is no longer possible
        self._resend_buffer = ResendBuffer()
        self._last_sent = self._last_received = 0  # sequence numbers
        self._unacknowledged = 0  # messages received since the last acknowledgment
        self._unanswered_pings, self._silence_s = 0, SILENCE_S
        self._connected = threading.Event()  # also set once the link has ended permanently
        self._reached = False
        self._alive_at = time.monotonic()
        self._outbox = FrameQueue()
        self._closing = asyncio.Event()
        self._is_closed = False
        self._has_ended = False  # for good, so the link must not reconnect
        self.welcome: ControlWelcome
        self._welcomed: Future[ControlWelcome] = Future()
        self._loop = asyncio_thread.acquire()
        self._task = asyncio.run_coroutine_threadsafe(self._run(), self._loop)
        try:
            self._welcomed.result(timeout_s + LOOP_SLACK_S)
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

        A worker with undelivered messages first waits for an outage to end, or for the controller to restart.

        Raises:
            ConfigError: The caller is a forked child of the process that connected.
        """
        asyncio_thread.check_process(self._pid)
        self._on_end = lambda _: None
        try:
            if self.hello.role == "worker" and self._resend_buffer and not asyncio_thread.in_loop_thread():
                self._await_delivery()
        finally:
            self._shut_down()

    def _await_delivery(self) -> None:
        """Wait until the controller has acknowledged all messages, or until there is no hope that it will."""
        config, started_at, has_warned = self.welcome.config, time.monotonic(), False
        restart_s = min(self._timeout_s, config.timeout_s) if self.welcome.stays else 0.0
        self._ping()
        with self._lock:
            while self._resend_buffer and not (self._end_reason or self._task.done()):
                waited_s = time.monotonic() - started_at
                if waited_s >= (limit_s := restart_s if self.outage.has_exited else config.outage_s):
                    return
                if waited_s > CLOSE_S and not has_warned:
                    warning = "Waiting up to %g s for the controller at %s, to report this worker's exit."
                    log.warning(warning, limit_s, self.address)
                    has_warned = True
                self._lock.wait(RETRY_S)

    def _shut_down(self) -> None:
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
            waiting = self._queued_bytes if self._connected.is_set() else self._resend_buffer.nbytes
            if waiting and waiting + len(raw) > HEADER_BYTES_MAX:
                raise OutboxFull(f"The send queue to the controller at {self.address} is full ({waiting} bytes).")
            if isinstance(frame, MessageFrame):
                self._last_sent += 1
                raw = encode_peer_frame(replace(frame, number=self._last_sent))
                self._resend_buffer.add(self._last_sent, raw)
            if self._connected.is_set():
                self._queued_bytes += len(raw)
                self._loop.call_soon_threadsafe(self._outbox.put, raw)

    def _ping(self) -> None:
        """Acknowledge the controller's messages, which makes it acknowledge this peer's."""
        self._unacknowledged = 0
        with suppress(Unreachable, OutboxFull):
            self._post(AckFrame(self._last_received))

    # Event loop thread

    async def _run(self) -> None:
        """Connect, exchange frames and reconnect until the link ends."""
        self._channel = aio_channel(self.address, self._key)
        try:
            call = await self._unless_closing(self._join_with_key_check())
            while call is not None:
                channel = await self._exchange(call)
                has_ended = self._is_closed or self._has_ended
                call = None if has_ended else await self._unless_closing(self._reconnect(channel))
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
        return await _unless(self._closing.wait(), work)

    async def _unless_outage_expires(self, work: Any) -> Any:
        """Return the result of `work`, or None if the controller stays unreachable for too long."""
        return await _unless(self.outage.watch(self.welcome), work)

    async def _join_with_key_check(self) -> Any:
        """Join while checking for a key mismatch, which gRPC cannot distinguish from an absent controller."""
        joining, checking = asyncio.create_task(self._join()), asyncio.create_task(self._poll_key())
        await _first_of(joining, checking)
        return (checking if joining.cancelled() else joining).result()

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
                frame = decode_controller_frame(raw)
                if isinstance(frame, Refusal | Goodbye):
                    with suppress(TimeoutError):  # gRPC logs an error if a stream ends after its event loop
                        await asyncio.wait_for(call.code(), CLOSE_S)
                welcome = self._expect_welcome(frame)
                self._connected.set()  # set first, because the caller may send as soon as it is admitted
                self.welcome = welcome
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

    async def _dial(self) -> aio.Channel:
        return await dial(self.address, self._key, RECONNECT_TIMEOUT_S)

    async def _repeat_handshake(self, channel: aio.Channel | None) -> tuple[Any, FromController]:
        """Return a new stream and the controller's reply. A reply from another service counts as a refusal."""
        await self._channel.close()
        self._channel = channel or await self._dial()
        hello = replace(self.hello, job=self.welcome.job, line=self.welcome.line, got=self._last_received)
        try:
            call, raw = await self._connect(hello)
            return call, decode_controller_frame(raw)
        except (ConfigError, FrameError) as error:
            return None, Refusal("controller", "the job's controller", str(error), "")

    async def _reconnect(self, channel: aio.Channel | None) -> Any:
        """Reconnect, through `channel` if one is ready, and resend unacknowledged messages.

        Return the new stream, or None if the peer is not readmitted.
        """
        if (handshake := await self._unless_outage_expires(self._repeat_handshake(channel))) is None:
            with self._lock:
                self._end_reason = f"the controller at {self.address} is unreachable"
            return None
        call, frame = handshake
        if not isinstance(frame, ControlWelcome):
            self.outage.end()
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
            self.welcome = replace(self.welcome, pid=frame.pid, pid_namespace=frame.pid_namespace)
            self._unanswered_pings = 0
            self.outage.end()
            self._outbox, self._queued_bytes = FrameQueue(), self._resend_buffer.nbytes
            for buffered in self._resend_buffer.unacknowledged():
                self._outbox.put(buffered)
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

    async def _exchange(self, call: Any) -> aio.Channel | None:
        """Send and receive frames until the stream ends, or until the link is closed and its queue is flushed.

        Return a new channel if the stream has gone silent although the controller is reachable.
        """
        reading, writing = asyncio.create_task(self._read(call)), asyncio.create_task(self._write(call))
        closing, heartbeats = asyncio.create_task(self._closing.wait()), asyncio.create_task(self._send_heartbeats())
        redialing = asyncio.create_task(self._redial_when_silent())
        try:
            await asyncio.wait({reading, closing, redialing}, return_when=asyncio.FIRST_COMPLETED)
            if closing.done() and not reading.done():
                self._outbox.put(encode_peer_frame(ClosingFrame()))
                self._outbox.end()  # the writer half-closes the stream, and the controller then closes it
                await asyncio.wait({reading}, timeout=CLOSE_S)
            elif not reading.done():
                self._on_stream_end(LinkEnd(f"the controller at {self.address} was unreachable", True, lost=True))
                return redialing.result()
            return None
        finally:
            call.cancel()
            await _cancel(reading, writing, closing, heartbeats, redialing)

    async def _redial_when_silent(self) -> aio.Channel | None:
        """Ping the controller, and return a new channel if that connects while the stream stays silent."""
        while True:
            await self._ping_while(lambda: self._unanswered_pings * PING_S < self._silence_s)
            started_at, dialing = time.monotonic(), asyncio.create_task(self._unless_outage_expires(self._dial()))
            await _first_of(dialing, asyncio.create_task(self._ping_while(lambda: self._unanswered_pings > 0)))
            if not dialing.cancelled():
                if time.monotonic() - started_at < PING_S:  # the stream may only have been busy with a large frame
                    self._silence_s = min(2 * self._silence_s, SILENCE_S_MAX)
                return dialing.result()

    async def _ping_while(self, condition: Callable[[], bool]) -> None:
        while condition():
            self._unanswered_pings += 1
            self._ping()
            await asyncio.sleep(PING_S)

    async def _send_heartbeats(self) -> None:
        if self.hello.role != "server" or self.welcome.config.replicas == 1:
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
                self._unanswered_pings = 0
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
                        self._lock.notify_all()
                elif isinstance(frame, Goodbye):
                    self._has_ended = True
                    end = LinkEnd(frame.reason, frame.failed, lost=False, may_rejoin=frame.again)
                    break
        except aio.AioRpcError as error:
            end = replace(end, reason=f"{end.reason} ({error.code().name})")
        except Exception as error:  # `on_message` failed; report it, or the caller would wait forever
            reason = f"handling a control message failed: {type(error).__name__}: {error}"
            end, self._has_ended = LinkEnd(reason, failed=True, lost=True), True
        self._on_stream_end(end)

    def _on_stream_end(self, end: LinkEnd) -> None:
        with self._lock:
            if self._is_closed:
                return
            if not self._has_ended:
                self._connected.clear()
                end = replace(end, may_reconnect=self.welcome.stays)
                self.outage.begin(self.welcome)
            else:
                self._end_reason = end.reason
                self._lock.notify_all()
        self._on_end(end)

    def _acknowledge(self, number: int) -> None:
        """Record a received message, and periodically acknowledge so that the controller can free its resend buffer."""
        self._last_received, self._unacknowledged = max(self._last_received, number), self._unacknowledged + 1
        if self._unacknowledged >= ACK_EVERY:
            self._ping()

    async def _write(self, call: Any) -> None:
        try:
            while (raw := await self._outbox.get()) is not None:
                await call.write(raw)
                with self._lock:
                    self._queued_bytes -= len(raw)
            await call.done_writing()
        except (aio.AioRpcError, asyncio.InvalidStateError):
            pass  # the stream has ended, which the reader reports


async def _first_of(*tasks: asyncio.Future[Any]) -> None:
    """Wait until one task is done, then cancel the others and wait for them."""
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await _cancel(*tasks)


async def _unless(rival: Any, work: Any) -> Any:
    """Return the result of `work`, or None if `rival` finishes first."""
    task = asyncio.ensure_future(work)
    await _first_of(task, asyncio.ensure_future(rival))
    return None if task.cancelled() else task.result()


async def _cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks and wait for them."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
