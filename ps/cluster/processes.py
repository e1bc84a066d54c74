"""A process's place in a cluster: its data plane over ZeroMQ and its line to the controller, as one port."""

from __future__ import annotations

import atexit
import ctypes
import json
import logging
import os
import secrets
import signal
import socket
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from threading import Event
from types import FrameType
from typing import Any

import numpy as np

from ps import wire
from ps.client.client import Client
from ps.client.reader import Reader
from ps.control.addresses import is_loopback, joined, split_address, that_answers
from ps.control.handshake import HELLO_S, Hello, LinkEnd, Welcome
from ps.control.link import ControlLink
from ps.errors import ConfigError, OutboxFull
from ps.messages import Stop
from ps.metrics import Metrics
from ps.transport.base import Message, Transport, Unreachable
from ps.transport.key import Key, key_of_environment
from ps.transport.link_rates import Cards
from ps.transport.shaped import ShapedTransport
from ps.transport.zmq import ZmqTransport
from ps.types import CONTROLLER, Array, PeerId, server_peer, worker_peer
from ps.web.probes import own_of_process
from ps.wire import JOB_BYTES
from ps.worker.io.driver import TransportPort
from ps.worker.io.reports import MEASURED_S
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

JOIN_S = HELLO_S + 15.0  # until the controller lets us in: longer than it waits itself, it knows who is missing
LEAVES = "PS_LEAVES"  # set by `psctl worker`: its script is asked to leave by a signal; above 1: and ends with that
LINKS = "PS_LINKS"  # set by an experiment
TCP = "tcp://"
DIALS = 8  # servers whose names are looked up at a time
SWITCH_S = 0.0005  # a busy thread lets another one go on after this, not after Python's 5 ms
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # of malloc.h
KEEP_BYTES = 1 << 30  # freed memory that stays mapped
MAPPED_ALONE_BYTES = 32 << 20  # the most that glibc takes: smaller buffers come from memory that stays


class ClusterPort(TransportPort):
    """A peer of a cluster of processes. Messages for the controller go over gRPC, all others over ZeroMQ."""

    def __init__(self, address: PeerId, key: Key | None = None) -> None:
        self._places: dict[PeerId, str] = {}
        self._key = key  # of the cluster, for both planes
        self.transport = ZmqTransport(address, b"", self._places.get, key=key)
        self.over = Event()  # the controller has said goodbye, or is gone
        self.end: LinkEnd | None = None  # which of the two, once it is over
        self.ended_at = 0.0  # by time.monotonic()
        super().__init__(over_links(self.transport))
        sys.setswitchinterval(min(sys.getswitchinterval(), SWITCH_S))
        keep_freed_memory()

    def join(self, controller: str, hello: Hello, timeout_s: float) -> Welcome:
        """Says Hello to the controller at "host:port"; returns once it lets this peer in. Raises: as ControlLink."""
        self._hello = hello
        try:
            self.link = ControlLink(controller, hello, self._take, self._end, timeout_s, self._key, self._is_back)
        except BaseException:
            super().close()
            raise
        welcome = self.link.welcome
        self.transport.job = welcome.job
        if welcome.config.transport != "zmq" and LINKS not in os.environ:  # which only slow down what they carry
            try:
                self.transport.share(welcome.config.transport == "fabric")
            except ConfigError:
                self.close()
                raise
        if hello.role != "server":  # which only answers
            with ThreadPoolExecutor(DIALS) as pool:
                places = pool.map(_reached, welcome.servers, welcome.servers.values())
                self._places.update(zip(map(server_peer, welcome.servers), places, strict=True))
        if welcome.config.workers_meet and hello.role == "worker":
            self._listen(_own_place(controller, welcome.job))
        return welcome

    def _listen(self, place: str) -> None:
        """For other workers. Raises: ConfigError naming the variable."""
        try:
            self.place = self.transport.listen(place)
        except ConfigError as error:
            self.close()
            raise ConfigError(f"environment variable PS_PORT: {error}") from None

    def empty(self, size: int, dtype: np.dtype[Any] | str) -> Array:
        return self.transport.empty(size, dtype)

    def is_read_by(self, peer: PeerId) -> bool:
        return self.transport.is_read_by(peer)

    def is_led(self, shard: int, seat: int, place: str) -> None:
        self._places[server_peer(shard)] = _reached(shard, place)
        self.transport.leave(server_peer(shard))

    def is_reached(self, worker: int, place: str) -> None:
        self._places[worker_peer(worker)] = place

    def follows(self, shard: int, place: str) -> None:
        """This server dials another one: the one that leads the shard."""
        self._places[server_peer(shard)] = _reached(shard, place)

    def leads(self, shard: int) -> None:
        """This server is the one that leads the shard."""
        self.transport.leave(server_peer(shard))
        del self._places[server_peer(shard)]
        self.is_known_as(server_peer(shard))

    def is_known_as(self, address: PeerId) -> None:
        self.transport.address = address

    def send_nowait(self, to: PeerId, message: Message) -> None:
        if to == CONTROLLER:
            self.link.send(message.header)
            message.release()
        else:
            super().send_nowait(to, message)

    def measured(self, metrics: Metrics) -> None:
        metrics.gauge("cpu", time.process_time())
        metrics.gauge("neighbours", self.transport.neighbours)
        with suppress(Unreachable, OutboxFull):
            self.link.metrics(json.dumps(metrics.snapshot().to_dict()))

    def close(self) -> None:
        """The last words are delivered first."""
        self.link.close()
        super().close()

    def _take(self, header: bytes) -> None:
        self.transport.hand_in(CONTROLLER, Message(header))

    def _end(self, end: LinkEnd) -> None:
        self.end, self.ended_at = end, time.monotonic()
        self.over.set()
        if not end.gone and self._hello.role != "server":  # who has not heard of the end otherwise
            self._take(wire.encode(self.transport.job, Stop(end.reason[:1000], end.failed)))
        if end.gone:
            until = " until it is back" if end.stays else ""
            what = "training goes on without it, but nobody can join, register or pass a barrier"
            log.warning("%s; %s%s", end.reason, what, until)
        self.transport.wake()

    def _is_back(self) -> None:
        self.end = None
        self.over.clear()
        log.warning("the controller at %s is back", self.link.address)


def _own_place(controller: str, job: bytes) -> str:
    """Where this process listens for other workers: at the address from which it reaches the controller,
    and PS_PORT; on the controller's own machine at a name of the kernel's. Raises: ConfigError naming the variable."""
    host, port = split_address("controller", controller)
    if is_loopback(host):
        return f"ipc://@ps-{job.hex()}-{secrets.token_hex(4)}"  # containers may share a network, and count from 1
    family, kind, _, _, place = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as way:  # nothing is sent
        way.connect(place)
        return f"{TCP}{joined(way.getsockname()[0], number('PS_PORT', 0))}"


def _reached(shard: int, place: str) -> str:
    """Where this server listens, by address: of a name libzmq tries one address only."""
    if not place.startswith(TCP):
        return place
    host, port = split_address("data_address", place.removeprefix(TCP))
    address = that_answers(host, port)
    if address is None:
        remedy = "look whether it runs, and which host it tells others to dial (psctl server --advertise)"
        log.warning("server %d: expected an answer at %s, got none; %s", shard, place, remedy)
        return place
    return f"{TCP}{joined(address, port)}"


def keep_freed_memory() -> None:
    """Tells glibc to keep freed buffers mapped: a message in fresh pages takes twice as long (measured with 4 MiB)."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "mallopt"):
        libc.mallopt(M_ARENA_MAX, 1)  # libzmq's thread allocates what this one frees
        libc.mallopt(M_MMAP_THRESHOLD, MAPPED_ALONE_BYTES)
        libc.mallopt(M_TRIM_THRESHOLD, KEEP_BYTES)


def join_worker(key: str | None = None) -> Client:
    """The client of this process, as PS_CONTROLLER, PS_JOB and PS_RANK name its place. key: file, else that of PS_KEY.

    Raises: ConfigError naming the variable, or what the controller refused; DeadlineError naming its address.
    """
    rank = number("PS_RANK", -1)
    found = key_of_environment(key)
    own = own_of_process(found)
    port = ClusterPort(worker_peer(rank), found)
    welcome = port.join(*named(Hello("worker", rank=rank)))
    try:
        client = Client(Worker(port, welcome.job, rank, welcome.config.timeout_s))
        client._worker.reports.measured_s = figures_s(MEASURED_S)
    except BaseException:
        port.close()
        raise
    own.joined(worker_peer(client.rank), client._worker.metrics)
    if (code := number(LEAVES, 0)) > 1:
        atexit.register(_end_with, code, client, os.getpid())
    atexit.register(_leave, client, os.getpid())
    if os.environ.get(LEAVES) and threading.current_thread() is threading.main_thread():
        _leave_at_signal(client)
    return client


def _leave_at_signal(client: Client) -> None:
    """Schedulers, and machines that are taken away, send SIGTERM some time before they kill. A script that has a
    handler of its own knows better."""

    def handle(number: int, _: FrameType | None) -> None:
        signal.signal(number, signal.SIG_DFL)
        client._worker.leaves = True
        words = f"ps: worker {client.rank}: SIGTERM: client.should_stop is true, and the others go on (once more: ends)"
        os.write(2, f"{words}\n".encode())  # `print` may be what was interrupted

    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, handle)


def join_reader(key: str | None = None) -> Reader:
    """A reader of the cluster that PS_CONTROLLER names. Raises: as `join_worker`."""
    port = ClusterPort(PeerId(f"reader:{secrets.token_hex(8)}"), key_of_environment(key))
    welcome = port.join(*named(Hello("reader")))
    try:
        return Reader(port, welcome.job, welcome.config.timeout_s, lambda: port.end is not None and not port.end.gone)
    except BaseException:
        port.close()
        raise


def _leave(client: Client, pid: int) -> None:
    """At the end of a script that has not closed its client: it leaves, or says what ended the script."""
    if os.getpid() != pid:  # a forked child ends, and the client is its parent's
        return
    error = getattr(sys, "last_value", None)
    client.close("" if error is None else "".join(traceback.format_exception(error)))


class _Ending:
    """Ends the process with this code when the interpreter forgets it: after all that anybody has given to atexit."""

    def __init__(self, code: int) -> None:
        self._code = code

    def __del__(self) -> None:
        os._exit(self._code)


_ending: _Ending | None = None


def _end_with(code: int, client: Client, pid: int) -> None:
    """At the end of a script that was asked to leave: for a scheduler, 0 would mean that its work is done."""
    global _ending
    if client._worker.leaves and os.getpid() == pid and getattr(sys, "last_value", None) is None:
        _ending = _Ending(code)


def named(hello: Hello) -> tuple[str, Hello, float]:
    """What `ClusterPort.join` takes, as the environment says it. Raises: ConfigError naming the variable."""
    address = os.environ.get("PS_CONTROLLER", "")
    if not address:
        raise ConfigError("environment variable PS_CONTROLLER: expected host:port of the controller, got none")
    return address, replace(hello, job=job_id()), JOIN_S


def job_id() -> bytes:
    """The job of PS_JOB, empty without it. Raises: ConfigError naming it."""
    text = os.environ.get("PS_JOB", "")
    try:
        job = bytes.fromhex(text)
    except ValueError:
        job = b"?"
    if len(job) not in (0, JOB_BYTES):
        raise ConfigError(f"environment variable PS_JOB: expected {2 * JOB_BYTES} hex digits, got {text[:80]!r}")
    return job


def over_links(transport: ZmqTransport) -> Transport:
    """Over links of the speed that PS_LINKS names, "host:file" of a `Layout`, where an experiment has set it. Readers
    are on no host. Raises: ConfigError naming it."""
    text = os.environ.get(LINKS)
    if text is None or transport.address.startswith("reader:"):
        return transport
    host, _, path = text.partition(":")
    try:
        cards = Cards(Path(path))
        if host not in cards.layout.hosts:
            cards.close()
            raise ValueError(f"no host {host!r} in it")
    except (OSError, ValueError) as error:
        transport.close()
        raise ConfigError(
            f"environment variable PS_LINKS: expected host:file, as an experiment sets it, got {text!r} "
            f"({str(error).splitlines()[0]})"
        ) from None
    return ShapedTransport(transport, cards, host, transport.queued_bytes_max)


def number(variable: str, default: int) -> int:
    """An environment variable's integer. Raises: ConfigError naming it."""
    text = os.environ.get(variable, str(default))
    if not text.removeprefix("-").isdecimal():
        raise ConfigError(f"environment variable {variable}: expected an integer, got {text!r}")
    return int(text)


def figures_s(most: float) -> float:
    """Seconds between two tellings of what this process has measured: at most those between two reports of the run's
    figures, PS_FIGURES_S, which are no newer than what they are made of. Raises: ConfigError naming it."""
    text = os.environ.get("PS_FIGURES_S", str(most))
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < float("inf"):
        raise ConfigError(f"environment variable PS_FIGURES_S: expected seconds > 0, got {text!r}")
    return min(seconds, most)
