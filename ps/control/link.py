"""A peer's side of the control plane: one connection to the controller, used from plain threads."""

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

from ps.control import loop as loops
from ps.control.addresses import split_address
from ps.control.frames import (
    Alive,
    Body,
    FromController,
    Got,
    Leaving,
    MetricsJson,
    ToController,
    read_from_controller,
    to_controller,
)
from ps.control.handshake import Goodbye, Hello, LinkEnd, Refusal, Welcome
from ps.control.key_check import KEY_S, check_key
from ps.control.outbox import Outbox
from ps.control.resend_buffer import GOT_EVERY, Kept
from ps.control.rpc import SERVICE, aio, aio_channel, grpc
from ps.errors import ConfigError, DeadlineError, FrameError, OutboxFull, PeerError, StoppedError
from ps.transport.base import Unreachable
from ps.transport.key import Key
from ps.wire import HEADER_BYTES_MAX

log = logging.getLogger("ps")

CLOSE_S = 2.0  # `close` waits so long for the controller to take what was sent
REDIAL_S = 0.1
ANEW_S, ANEW_S_MAX = 1.0, 30.0  # a controller that was there has so long to answer, before it is dialled anew
WAY_S = 5.0  # beyond a deadline: what the loop's thread may be late
ALIVE_S = 0.25  # a server whose place another one could take gives a sign of life so often
HANGS_S = 10.0  # a thread that serves and has not come back for so long gives none any more

_UP_LATER = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.OK)


class Over(StoppedError):
    """The job is over."""

    def __init__(self, reason: str, failed: bool) -> None:
        super().__init__(
            f"expected a job to join, got one that has ended ({reason}); a worker joins once: do all of its work "
            f"inside the first `with ps.connect()`"
        )
        self.failed = failed


class NotNeeded(StoppedError):
    """A server may come again: perhaps it is needed then."""


class ControlLink:
    """Dials the controller, again until it is there, and returns once it has said Welcome.

    on_message: each control message, encoded. on_end: when the controller says goodbye or is gone; not after `close`.
    on_return: it was gone, and is back; until then the link dials again and again. All are called in the link's thread,
    from Welcome on, maybe before the constructor has returned: they only hand over.
    timeout_s: seconds until Welcome; servers must have come by then.

    Raises: ConfigError when the address is none or the controller refuses, OtherKey within seconds when it has another
    key; StoppedError when its job is over, NotNeeded when that has all its servers; DeadlineError naming the address
    when it does not answer in time; PeerError when its Welcome does not hold.
    """

    def __init__(
        self,
        address: str,
        hello: Hello,
        on_message: Callable[[bytes], None],
        on_end: Callable[[LinkEnd], None],
        timeout_s: float = 60.0,
        key: Key | None = None,
        on_return: Callable[[], None] = lambda: None,
    ) -> None:
        split_address("controller", address)  # gRPC would look for anything else in vain
        self.address, self.hello = address, hello
        self.rejected = 0  # frames of the controller that were none
        self._on_message, self._on_end, self._on_return, self._timeout_s = on_message, on_end, on_return, timeout_s
        self._key, self._pid = key, os.getpid()
        self._lock = threading.Lock()
        self._pending = 0  # bytes sent and not yet taken by the stream
        self._ended = ""  # why nothing can be sent any more
        self._kept = Kept()  # where the controller may come back: what it has not got, as far as it has said
        self._sent = self._got = 0  # numbers of the last message that was sent, and that has come
        self._untold = 0  # messages that have come since the controller heard of it
        self._here = threading.Event()  # there is a stream, or will be none any more
        self._reached = False
        self._worked_at = time.monotonic()
        self._outbox = Outbox()
        self._closing = asyncio.Event()
        self._left = False  # it was closed
        self._is_over = False  # the controller has said goodbye
        self._welcomed: Future[Welcome] = Future()
        self._loop = loops.enter()
        self._life = asyncio.run_coroutine_threadsafe(self._live(), self._loop)
        try:
            self.welcome: Welcome = self._welcomed.result(timeout_s + WAY_S)
        except FutureTimeout:
            self.close()
            raise DeadlineError(self._silence()) from None
        except BaseException:
            self.close()
            raise

    def send(self, header: bytes) -> None:
        """Hands over a control message in the encoding of ps.wire; never waits.

        Raises: Unreachable once the stream has ended; OutboxFull when 64 MiB are not yet taken; ConfigError in another
        process than the one that connected.
        """
        self._post(Body(header))

    def metrics(self, json: str) -> None:
        """Hands over what this peer measured: the JSON of a snapshot in builtin types. Raises: as `send`."""
        self._post(MetricsJson(json))

    def leaving(self, why: str) -> None:
        """Says why this peer is about to close: its loss is put down to that. Raises: as `send`."""
        self._post(Leaving(why))

    def is_at_work(self) -> None:
        """The thread that serves says so again and again: the controller hears of it, where others could take over."""
        self._worked_at = time.monotonic()

    @property
    def idle_s(self) -> float:
        """Seconds since `is_at_work` was last said."""
        return time.monotonic() - self._worked_at

    def close(self) -> None:
        """Ends the connection once the controller has taken what was sent, after at most 2 s. Twice is once.

        Raises: ConfigError in another process than the one that connected.
        """
        loops.check_process(self._pid)
        if self._kept and self.hello.role == "worker" and not self._here.is_set() and not loops.is_here():
            patience_s = min(self._timeout_s, self._welcomed.result().config.timeout_s)
            what = "waiting up to %g s for the controller at %s to come back, to say how this worker has ended"
            log.warning(what, patience_s, self.address)
            self._here.wait(patience_s)
        with self._lock:
            if self._left:
                return
            self._left = True
            self._ended = self._ended or "this link was closed"
        self._loop.call_soon_threadsafe(self._closing.set)
        try:
            if not loops.is_here():
                self._life.result(CLOSE_S + WAY_S)
        except Exception:  # whatever it died of, it has been said by `welcome` or `on_end`
            self._life.cancel()
        finally:
            loops.leave()

    def _post(self, frame: ToController) -> None:
        loops.check_process(self._pid)
        raw = to_controller(frame)
        with self._lock:  # the order of `send` is the order on the wire
            if self._ended:
                raise Unreachable(f"controller: {self._ended}")
            waiting = max(self._pending, self._kept.nbytes)
            if waiting and waiting + len(raw) > HEADER_BYTES_MAX:
                raise OutboxFull(f"controller at {self.address}: {waiting} bytes are not yet taken")
            if isinstance(frame, Body) and self._welcomed.result().stays:
                self._sent += 1
                raw = to_controller(replace(frame, number=self._sent))
                self._kept.add(self._sent, raw)
            if self._here.is_set():
                self._pending += len(raw)
                self._loop.call_soon_threadsafe(self._outbox.put, raw)

    # ---- in the loop's thread ---------------------------------------------------------------------------------------

    async def _live(self) -> None:
        """The connection from the first dial to its end."""
        self._channel = aio_channel(self.address, self._key)
        try:
            call = await self._unless_closing(self._join_or_other_key())
            while call is not None:
                await self._talk(call)
                call = None if self._left or self._is_over else await self._unless_closing(self._return())
        except BaseException as error:
            if self._welcomed.done():
                raise
            self._welcomed.set_exception(error)
        finally:
            self._here.set()
            await self._channel.close()
            del self._channel  # gRPC's own thread ends with the last of its objects

    async def _unless_closing(self, work: Any) -> Any:
        """What `work` gives; None when `close` comes first."""
        tasks = [asyncio.ensure_future(work), asyncio.create_task(self._closing.wait())]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return tasks[0].result() if tasks[0].done() else None
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _join_or_other_key(self) -> Any:
        """As `_join`, which cannot tell another key from nobody."""
        tasks = [asyncio.ensure_future(self._join()), asyncio.create_task(self._look_at_key())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return next(task for task in tasks if task in done).result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _look_at_key(self) -> None:
        """Raises: OtherKey once that is why nobody has answered for a while."""
        while True:
            await asyncio.sleep(KEY_S)
            if not self._reached:
                await asyncio.to_thread(check_key, self.address, self._key)

    async def _join(self) -> Any:
        """The stream on which the controller has said Welcome. Raises: as the class."""
        try:
            async with asyncio.timeout(self._timeout_s):
                call, raw = await self._dial(self.hello)
                welcome = self._admitted(read_from_controller(raw))
                self._here.set()  # first: who is welcome may speak at once
                self._welcomed.set_result(welcome)
                return call
        except TimeoutError:
            raise DeadlineError(self._silence()) from None
        except FrameError as error:
            raise PeerError(f"controller at {self.address}: {error}; run one release everywhere") from None

    async def _dial(self, hello: Hello) -> tuple[Any, bytes]:
        """A stream, and the first frame on it, however often it takes. Raises: ConfigError where there is something
        else."""
        dial = self._channel.stream_stream(f"/{SERVICE}/Join")
        while True:
            call = dial(wait_for_ready=True)
            try:
                await call.wait_for_connection()
                self._reached = True  # from here on it may have heard us
                await call.write(to_controller(hello))
                raw = await call.read()
                if raw is not aio.EOF:
                    return call, raw
                code = await call.code()
            except aio.AioRpcError as error:
                code = error.code()
            except asyncio.InvalidStateError:  # a write on a call that has ended
                code = await call.code()
            if code not in _UP_LATER:
                raise ConfigError(f"controller: expected one at {self.address}, got gRPC status {code.name}")
            self._reached = False
            await asyncio.sleep(REDIAL_S)

    async def _dial_anew(self, hello: Hello) -> tuple[Any, bytes]:
        """As `_dial`, each time on another connection: gRPC gives one up after 20 s only. Who has heard this peer is
        waited for: a controller would take the end of the stream for the end of the peer."""
        patience_s = ANEW_S
        while True:
            await self._channel.close()
            self._channel, self._reached = aio_channel(self.address, self._key), False
            dial = asyncio.ensure_future(self._dial(hello))
            try:
                await asyncio.wait((dial,), timeout=patience_s)
                if dial.done() or self._reached:
                    return await dial
            finally:
                dial.cancel()
            patience_s = min(2 * patience_s, ANEW_S_MAX)

    async def _return(self) -> Any:
        """The stream on which the controller knows this peer again, with all that it has not got; None: it does not."""
        welcome = self._welcomed.result()
        hello = replace(self.hello, job=welcome.job, line=welcome.line, got=self._got)
        try:
            call, raw = await self._dial_anew(hello)
            frame = read_from_controller(raw)
        except (ConfigError, FrameError) as error:
            frame = Refusal("controller", "the one of before", str(error), "")
        if not isinstance(frame, Welcome):
            end = LinkEnd(f"the controller at {self.address} does not know this peer any more", failed=True, gone=True)
            if isinstance(frame, Goodbye):
                end = LinkEnd(frame.reason, frame.failed, gone=False, again=frame.again)
            with self._lock:
                self._ended = end.reason
            self._on_end(end)
            return None
        with self._lock:
            self._kept.got(frame.got)
            self._outbox, self._pending = Outbox(), self._kept.nbytes
            for kept in self._kept.left():
                self._outbox.put(kept)
            self._ended = ""
            self._here.set()
        self._on_return()
        return call

    def _silence(self) -> str:
        if self._reached:
            return f"the controller at {self.address} has taken no {self.hello.role} in {self._timeout_s:g} s"
        return f"no controller answers at {self.address} in {self._timeout_s:g} s; start it, or check the address"

    def _admitted(self, frame: FromController) -> Welcome:
        match frame:
            case Welcome():
                return frame
            case Refusal():
                raise ConfigError(str(frame))
            case Goodbye(reason, failed, again):
                raise NotNeeded(reason) if again else Over(reason, failed)
            case _:
                raise FrameError("expected Welcome, got another frame")

    async def _talk(self, call: Any) -> None:
        """Until the stream's end, or until `close` and what was sent before it is through."""
        reading, writing = asyncio.create_task(self._read(call)), asyncio.create_task(self._write(call))
        closing, living = asyncio.create_task(self._closing.wait()), asyncio.create_task(self._give_signs())
        try:
            await asyncio.wait({reading, closing}, return_when=asyncio.FIRST_COMPLETED)
            if not reading.done():
                self._outbox.end()  # the writer then says that no more comes, and the controller hangs up
                await asyncio.wait({reading}, timeout=CLOSE_S)
        finally:
            tasks = (reading, writing, closing, living)
            for task in tasks:
                task.cancel()
            call.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _give_signs(self) -> None:
        if self.hello.role != "server" or self._welcomed.result().config.replicas == 1:
            return
        with suppress(Unreachable):
            while True:
                if time.monotonic() - self._worked_at < HANGS_S:
                    with suppress(OutboxFull):
                        self._post(Alive())
                await asyncio.sleep(ALIVE_S)

    async def _read(self, call: Any) -> None:
        end = LinkEnd(f"the controller at {self.address} is gone", failed=True, gone=True)
        try:
            while (raw := await call.read()) is not aio.EOF:
                try:
                    frame = read_from_controller(raw)
                except FrameError:
                    self.rejected += 1
                    continue
                if isinstance(frame, Body):
                    self._on_message(frame.encoded)
                    self._count(frame.number)
                elif isinstance(frame, Got):
                    with self._lock:
                        self._kept.got(frame.number)
                elif isinstance(frame, Goodbye):
                    self._is_over = True
                    end = LinkEnd(frame.reason, frame.failed, gone=False, again=frame.again)
                    break
        except aio.AioRpcError as error:
            end = replace(end, reason=f"{end.reason} ({error.code().name})")
        except Exception as error:  # of on_message: the owner would wait for messages that never come
            why = f"the owner of the control link failed: {type(error).__name__}: {error}"
            end = LinkEnd(why, failed=True, gone=True)
        with self._lock:
            if self._left:
                return
            if not self._is_over:
                self._here.clear()
            if end.gone and self._welcomed.result().stays:
                end = replace(end, stays=True)
            else:
                self._ended = end.reason
        self._on_end(end)

    def _count(self, number: int) -> None:
        """Tells the controller now and then what it need not keep."""
        self._got, self._untold = max(self._got, number), self._untold + 1
        if number and self._untold >= GOT_EVERY:
            self._untold = 0
            with suppress(Unreachable, OutboxFull):
                self._post(Got(number))

    async def _write(self, call: Any) -> None:
        try:
            while (raw := await self._outbox.take()) is not None:
                await call.write(raw)
                with self._lock:
                    self._pending -= len(raw)
            await call.done_writing()
        except (aio.AioRpcError, asyncio.InvalidStateError):
            pass  # the stream has ended; the reader says so
