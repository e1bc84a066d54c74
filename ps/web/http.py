"""A minimal read-only HTTP server for probes, metrics and the dashboard, run on the control event loop.

Each connection carries one request, which must complete within REQUEST_S.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from urllib.parse import parse_qsl, urlsplit

from ps.control import asyncio_thread
from ps.control.addresses import is_loopback, join_address, split_address
from ps.errors import ConfigError

HEAD_BYTES_MAX = 16 << 10  # browsers send a few hundred bytes
REQUEST_S = 10.0
CONNECTIONS_MAX = 64  # concurrent connections beyond this get a 503 reply, except for probes
OPEN_MAX = 128  # a connection beyond this displaces the oldest one, to save file descriptors
PROBE_PATHS = ("/alive", "/ready")  # a 503 here would make an orchestrator restart a healthy process
CALL_S = 10.0
DRAIN_S = 1.0  # time for in-flight replies to finish at shutdown
TLS = b"\x16"  # first byte of a TLS handshake
TEXT = "text/plain; charset=utf-8"
HEADERS = (
    "Connection: close\r\nCache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n"
    "Referrer-Policy: no-referrer\r\n"
    "Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n"
)

log = logging.getLogger("ps")


@dataclass(frozen=True)
class Request:
    """A parsed HTTP request. Header names are lowercase."""

    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]


@dataclass(frozen=True)
class Reply:
    """An HTTP response. Its `headers` are sent in addition to the standard ones."""

    body: bytes
    content_type: str = TEXT
    status: HTTPStatus = HTTPStatus.OK
    headers: Mapping[str, str] = field(default_factory=dict)


def text_reply(text: str, status: HTTPStatus = HTTPStatus.OK) -> Reply:
    """Build a one-line plain-text response."""
    return Reply(f"{text}\n".encode(), status=status)


def probe_reply(problem: str) -> Reply:
    """Build a health probe response: 200 if `problem` is empty, otherwise 503 with the problem as its text."""
    return text_reply(problem, HTTPStatus.SERVICE_UNAVAILABLE) if problem else text_reply("yes")


class HttpServer:
    """An HTTP server for GET and HEAD requests that runs until `close`.

    Args:
        address: HOST:PORT to listen on. Port 0 selects any free port.
        handler: Produces each response. It runs on a dedicated thread, one request at a time.
        option: The flag or environment variable to name in errors.
    """

    def __init__(self, address: str, handler: Callable[[Request], Reply], option: str = "--http") -> None:
        self._host, port = split_address(option, address)
        self._handler = handler
        self._connections: dict[asyncio.StreamWriter, asyncio.Timeout] = {}  # oldest first
        self._executor = ThreadPoolExecutor(1, "ps http")
        self._loop = asyncio_thread.acquire()
        try:
            self._server = asyncio_thread.call(self._loop, self._listen(port), CALL_S, f"binding {address}")
        except (OSError, UnicodeError) as error:
            self._release_resources()
            raise ConfigError(
                f"{option}: Cannot listen on {address}: {getattr(error, 'strerror', error)}. "
                "Choose another port, or 0 for any free one."
            ) from None
        except BaseException:
            self._release_resources()
            raise
        self.port = int(self._server.sockets[0].getsockname()[1])
        self.address = join_address(self._host, self.port)

    def close(self) -> None:
        """Stop listening and finish the requests in progress. Repeated calls do nothing."""
        server, self._server = self._server, None  # type: ignore[assignment]
        if server is not None:
            self._loop.call_soon_threadsafe(server.close)
            if not asyncio_thread.in_loop_thread():
                asyncio_thread.call(self._loop, self._drain(), CALL_S, "finishing HTTP responses")
            self._release_resources()

    def release_after_fork(self) -> None:
        """Release the listening sockets in a forked child, so that the port is free even if it outlives its parent."""
        if self._server is not None:
            null_fd = os.open(os.devnull, os.O_RDWR)
            for listener in self._server.sockets:
                os.dup2(null_fd, listener.fileno(), inheritable=False)
            os.close(null_fd)

    async def _drain(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_S):
                while self._connections:
                    await asyncio.sleep(0.01)

    def _release_resources(self) -> None:
        self._executor.shutdown(wait=not asyncio_thread.in_loop_thread(), cancel_futures=True)
        asyncio_thread.release()

    async def _listen(self, port: int) -> asyncio.Server:
        return await asyncio.start_server(self._serve, self._host, port, limit=HEAD_BYTES_MAX)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= OPEN_MAX:
            oldest = self._connections.pop(next(iter(self._connections)))
            if not oldest.expired():
                oldest.reschedule(0)
        try:
            async with asyncio.timeout(REQUEST_S) as deadline:
                self._connections[writer] = deadline
                await self._serve_one(reader, writer)
        except (TimeoutError, OSError, asyncio.IncompleteReadError):
            pass  # the client disconnected or timed out
        finally:
            self._connections.pop(writer, None)
            with suppress(OSError):
                writer.close()

    async def _serve_one(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (first := await reader.readexactly(1)) == TLS:
            return  # browsers then fall back to plain HTTP
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            method, request = parse_head(first + head)
        except (asyncio.LimitOverrunError, ValueError):
            method, reply = "GET", text_reply("Malformed request. Only HTTP/1.x is supported.", HTTPStatus.BAD_REQUEST)
        else:
            reply = await self._reply(method, request)
        writer.write(encode_reply(reply, has_body=method != "HEAD"))
        await writer.drain()
        writer.write_eof()
        while await reader.read(HEAD_BYTES_MAX):  # closing with unread input would reset the connection
            pass

    async def _reply(self, method: str, request: Request) -> Reply:
        if method not in ("GET", "HEAD"):
            return text_reply("Only GET and HEAD are supported.", HTTPStatus.METHOD_NOT_ALLOWED)
        if len(self._connections) > CONNECTIONS_MAX and request.path not in PROBE_PATHS:
            return text_reply("Too many concurrent connections. Try again later.", HTTPStatus.SERVICE_UNAVAILABLE)
        if is_loopback(self._host) and not is_loopback(host_of(request)):
            # Prevent DNS rebinding: a remote site could point its name at this host to read a loopback-only service.
            return text_reply("The Host header must be localhost or a loopback address.", HTTPStatus.FORBIDDEN)
        try:
            try:
                future = self._executor.submit(self._handler, request)
            except RuntimeError:  # threads stop first at interpreter exit, while a worker may still flush pushes
                return self._handler(request)
            return await asyncio.wrap_future(future)
        except Exception:
            log.exception("Failed to handle GET %s", request.path[:80])
            return text_reply("Internal error. See the process's log for details.", HTTPStatus.INTERNAL_SERVER_ERROR)


def parse_head(head: bytes) -> tuple[str, Request]:
    """Parse the request line and headers into the method and a request. Raises ValueError if they are malformed."""
    first, *lines = head.decode("latin-1").removesuffix("\r\n\r\n").split("\r\n")
    method, target, version = first.split(" ")
    if not version.startswith("HTTP/1."):
        raise ValueError(version)
    url = urlsplit(target)
    headers = {name.strip().lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    return method, Request(url.path, dict(parse_qsl(url.query)), headers)


def host_of(request: Request) -> str:
    """Return the Host header without its port, or "localhost" if it is missing, as it may be in probes."""
    text = request.headers.get("host", "") or "localhost"
    if text.startswith("["):
        return text[1:].partition("]")[0]
    return text.partition(":")[0]


def encode_reply(reply: Reply, has_body: bool) -> bytes:
    """Serialize a response for sending."""
    extra_headers = "".join(f"{name}: {value}\r\n" for name, value in reply.headers.items())
    first = f"HTTP/1.1 {reply.status.value} {reply.status.phrase}\r\nContent-Type: {reply.content_type}\r\n"
    head = f"{first}Content-Length: {len(reply.body)}\r\n{HEADERS}{extra_headers}\r\n"
    return head.encode("latin-1") + (reply.body if has_body else b"")
