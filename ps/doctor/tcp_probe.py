"""A TCP connectivity probe that reports the addresses tried, the latency and the kind of failure."""

from __future__ import annotations

import errno
import os
import socket
import time
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeout
from dataclasses import dataclass
from threading import Thread
from typing import Literal, TypeVar

from ps.control.addresses import join_address
from ps.doctor.finding import WAIT_S

T = TypeVar("T")
FailureKind = Literal["", "unknown", "refused", "silent"]  # success; DNS failure; connection refused; no response


@dataclass(frozen=True, slots=True)
class TcpProbeResult:
    """The result of a TCP probe. `tried` lists "ip:port" addresses; `is_local` means that the peer is this machine."""

    tried: tuple[str, ...]
    elapsed_s: float
    failure: FailureKind = ""
    error: str = ""
    is_local: bool = False

    def __str__(self) -> str:
        tried = ", ".join(self.tried) or "no address"
        return f"tried {tried}: {self.error or 'reached'} after {self.elapsed_s * 1e3:.1f} ms"


def probe_tcp(host: str, port: int, wait_s: float = WAIT_S) -> TcpProbeResult:
    """Open and close a TCP connection, trying each of the host's addresses within a total of `wait_s` seconds."""
    start = time.monotonic()
    tried: list[str] = []
    last_error: OSError = OSError(errno.EADDRNOTAVAIL, "has no address")
    try:
        infos = call_with_timeout(wait_s, lambda: socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        for family, kind, protocol, _, address in dict.fromkeys(infos):
            tried.append(join_address(str(address[0]), port))
            with socket.socket(family, kind, protocol) as connection:
                connection.settimeout(max(0.001, start + wait_s - time.monotonic()))
                try:
                    connection.connect(address)
                except OSError as error:
                    last_error = error
                    continue
                is_local = connection.getsockname()[0] == connection.getpeername()[0]
                return TcpProbeResult(tuple(tried), time.monotonic() - start, is_local=is_local)
    except OSError as error:
        last_error = error
    return TcpProbeResult(
        tuple(tried), time.monotonic() - start, classify_error(last_error), describe_error(last_error)
    )


def classify_error(error: OSError) -> FailureKind:
    """Classify a connection error so that a matching remedy can be suggested."""
    if isinstance(error, socket.gaierror):
        return "unknown"
    return "refused" if isinstance(error, ConnectionRefusedError) else "silent"


def describe_error(error: OSError) -> str:
    """Return a short description of a connection error, such as `Connection refused`."""
    return "no answer" if isinstance(error, TimeoutError) else error.strerror or os.strerror(error.errno or 0)


def call_with_timeout(seconds: float, work: Callable[[], T]) -> T:
    """Run a blocking call in a thread. After `seconds`, raise TimeoutError and abandon the thread."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    try:
        return future.result(seconds)
    except FutureTimeout:
        raise TimeoutError("no answer") from None
