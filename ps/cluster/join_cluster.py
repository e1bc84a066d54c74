"""Connecting a process to a multi-process cluster: ZeroMQ for data and gRPC for control."""

from __future__ import annotations

import atexit
import ctypes
import json
import logging
import os
import secrets
import socket
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from threading import Event
from typing import Any

import numpy as np

from ps import wire
from ps.client.client import Client
from ps.client.reader import Reader
from ps.cluster.exit_deadline import EXIT_CODE, ExitDeadline
from ps.cluster.restart_in_place import Restarter
from ps.cluster.worker_sigterm import SigtermHandler
from ps.control.addresses import find_listening_address, is_loopback, join_address, split_address
from ps.control.controller_connection import ControlLink
from ps.control.handshake import HELLO_S, ControlWelcome, Hello, LinkEnd
from ps.errors import ConfigError, OutboxFull
from ps.messages import Stop
from ps.metrics import Metrics, MetricsSnapshot
from ps.transport.base import Message, Transport, Unreachable
from ps.transport.emulated_nics import EmulatedNics
from ps.transport.key import Key, key_of_environment
from ps.transport.shaped import ShapedTransport
from ps.transport.zmq import ZmqTransport
from ps.types import CONTROLLER, Array, PeerId, server_peer, worker_peer
from ps.web.probes import process_probes
from ps.wire import JOB_BYTES
from ps.worker.io.clock_and_network import TransportDriver
from ps.worker.io.progress_reports import METRICS_INTERVAL_S
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

JOIN_S = HELLO_S + 15.0  # exceeds the controller's timeout, whose error names the missing peer
LEAVES_VARIABLE = "PS_LEAVES"  # set by `psctl`. On SIGTERM, 0: die; 1: leave gracefully; more: and exit with that code
LINKS_VARIABLE = "PS_LINKS"  # set by experiments to emulate slow links
TCP = "tcp://"
RESOLVER_THREADS = 8  # concurrent server address lookups
SWITCH_INTERVAL_S = 0.0005  # GIL switch interval; Python's default is 5 ms
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # from malloc.h
TRIM_THRESHOLD_BYTES = 1 << 30  # freed memory that stays mapped
MMAP_THRESHOLD_BYTES = 32 << 20  # glibc's largest mmap threshold; smaller buffers reuse heap memory


class ClusterDriver(TransportDriver):
    """The network driver of a cluster process. Controller messages use gRPC, and all others use ZeroMQ."""

    has_network = True

    def __init__(self, address: PeerId, key: Key | None = None) -> None:
        self._endpoints: dict[PeerId, str] = {}
        self._key = key  # authenticates both data and control connections
        self.transport = ZmqTransport(address, b"", self._endpoints.get, key=key)
        self.disconnected = Event()  # set when the control connection is closed or lost
        self.end: LinkEnd | None = None  # how the control connection ended
        self.restarter: Restarter | None = None  # set if `psctl` has started this process
        self.ended_at = 0.0  # time.monotonic()
        super().__init__(with_emulated_links(self.transport))
        sys.setswitchinterval(min(sys.getswitchinterval(), SWITCH_INTERVAL_S))
        keep_freed_memory()

    def join(self, controller: str, hello: Hello, timeout_s: float) -> ControlWelcome:
        """Connect to the controller at "host:port" and block until admitted. Raises the errors of `ControlLink`."""
        self._hello = hello
        try:
            self.link = ControlLink(
                controller,
                hello,
                self._on_control_message,
                self._on_disconnect,
                timeout_s,
                self._key,
                self._on_reconnect,
            )
        except BaseException:
            super().close()
            raise
        welcome = self.link.welcome
        self.transport.job = welcome.job
        # shared memory would bypass emulated links
        if welcome.config.transport != "zmq" and LINKS_VARIABLE not in os.environ:
            try:
                self.transport.enable_zero_copy(welcome.config.transport == "fabric")
            except ConfigError:
                self.close()
                raise
        if hello.role != "server":  # servers only reply to incoming connections
            with ThreadPoolExecutor(RESOLVER_THREADS) as pool:
                endpoints = pool.map(_resolve_endpoint, welcome.servers, welcome.servers.values())
                self._endpoints.update(zip(map(server_peer, welcome.servers), endpoints, strict=True))
        if welcome.config.workers_meet and hello.role == "worker":
            self._listen(_listen_endpoint(controller, welcome.job))
        return welcome

    def _listen(self, endpoint: str) -> None:
        """Listen for connections from other workers."""
        try:
            self.listen_address = self.transport.listen(endpoint)
        except ConfigError as error:
            self.close()
            raise ConfigError(f"environment variable PS_PORT: {error}") from None

    @property
    def partitioned_at(self) -> float:
        return self.link.outage.partitioned_at

    def empty(self, size: int, dtype: np.dtype[Any] | str) -> Array:
        return self.transport.empty(size, dtype)

    def is_zero_copy_reader(self, peer: PeerId) -> bool:
        return self.transport.is_zero_copy_reader(peer)

    def set_primary(self, shard: int, replica_id: int, address: str) -> None:
        self._endpoints[server_peer(shard)] = _resolve_endpoint(shard, address)
        self.transport.disconnect(server_peer(shard))

    def set_worker_address(self, worker: int, address: str) -> None:
        self._endpoints[worker_peer(worker)] = address

    def follow_primary(self, shard: int, address: str) -> None:
        """Make this server a follower that connects to the shard's primary."""
        self._endpoints[server_peer(shard)] = _resolve_endpoint(shard, address)

    def become_primary(self, shard: int) -> None:
        """Make this server the shard's primary."""
        self.transport.disconnect(server_peer(shard))
        del self._endpoints[server_peer(shard)]
        self.set_address(server_peer(shard))

    def set_address(self, address: PeerId) -> None:
        self.transport.address = address

    def send_nowait(self, to: PeerId, message: Message) -> None:
        if to == CONTROLLER:
            self.link.send(message.header)
            message.release()
        else:
            super().send_nowait(to, message)

    def restart_process(self, rank: int, reason: str) -> None:
        if self.restarter is not None:
            self.restarter.restart(rank, reason, self.close)

    def publish_metrics(self, metrics: Metrics) -> None:
        self.update_process_gauges(metrics)
        self.send_metrics(metrics.snapshot())

    def update_process_gauges(self, metrics: Metrics) -> None:
        """Record this process's CPU time and number of shared-memory peers."""
        metrics.gauge("cpu", time.process_time())
        metrics.gauge("neighbours", self.transport.zero_copy_readers)

    def send_metrics(self, snapshot: MetricsSnapshot) -> None:
        """Send a metrics snapshot to the controller, dropping it if the connection is down or full."""
        with suppress(Unreachable, OutboxFull):
            self.link.send_metrics(json.dumps(snapshot.to_dict()))

    def close(self) -> None:
        """Deliver pending control messages, then close all connections."""
        self.link.close()
        super().close()

    def _on_control_message(self, header: bytes) -> None:
        self.transport.inject(CONTROLLER, Message(header))

    def _on_disconnect(self, end: LinkEnd) -> None:
        self.end, self.ended_at = end, time.monotonic()
        self.disconnected.set()
        if not end.lost and self._hello.role != "server":  # workers and readers may not have received a Stop yet
            self._on_control_message(wire.encode(self.transport.job, Stop(end.reason[:1000], end.failed)))
        if end.lost:
            effect = "Training continues, but workers cannot join, register or pass a barrier until it is back"
            log.warning("%s. %s.", end.reason.rstrip("."), effect)
        self.transport.wake()

    def _on_reconnect(self) -> None:
        self.end = None
        self.disconnected.clear()
        log.warning("The controller at %s is back.", self.link.address)


def _listen_endpoint(controller: str, job: bytes) -> str:
    """Return the endpoint on which this process listens for other workers.

    This is PS_PORT on the interface that routes to the controller, or an abstract socket if the controller is on
    loopback.
    """
    host, port = split_address("controller", controller)
    if is_loopback(host):
        return f"ipc://@ps-{job.hex()}-{secrets.token_hex(4)}"  # not the PID, which may repeat across containers
    family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:  # connecting a UDP socket selects the route without sending
        probe.connect(address)
        return f"{TCP}{join_address(probe.getsockname()[0], int_from_env('PS_PORT', 0))}"


def _resolve_endpoint(shard: int, endpoint: str) -> str:
    """Resolve a server endpoint to an IP address that responds, because libzmq tries only one address per host name."""
    if not endpoint.startswith(TCP):
        return endpoint
    host, port = split_address("data_address", endpoint.removeprefix(TCP))
    address = find_listening_address(host, port)
    if address is None:
        remedy = "Check that it is running and advertises a reachable host (psctl server --advertise)."
        log.warning("Server %d does not respond at %s. %s", shard, endpoint, remedy)
        return endpoint
    return f"{TCP}{join_address(address, port)}"


def keep_freed_memory() -> None:
    """Make glibc keep freed buffers mapped. A 4 MiB message takes twice as long in newly mapped pages."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "mallopt"):
        libc.mallopt(M_ARENA_MAX, 1)  # libzmq's thread allocates buffers that this thread frees
        libc.mallopt(M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        libc.mallopt(M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)


def join_worker(key: str | None = None) -> Client:
    """Join the cluster identified by PS_CONTROLLER and PS_JOB as worker PS_RANK.

    Args:
        key: Path of the key file. Defaults to PS_KEY.

    Raises:
        ConfigError: A variable is invalid, or the controller rejected the connection.
        DeadlineError: The controller did not respond in time.
    """
    rank, leaves = int_from_env("PS_RANK", -1), int_from_env(LEAVES_VARIABLE, -1)
    cluster_key = key_of_environment(key)
    probes = process_probes(cluster_key)
    driver = ClusterDriver(worker_peer(rank), cluster_key)
    welcome = driver.join(*join_args_from_env(Hello("worker", rank=rank)))
    try:
        client = Client(Worker(driver, welcome.job, rank, welcome.config.timeout_s, checks_store=True))
        client._worker.reports.metrics_interval_s = report_interval_s(METRICS_INTERVAL_S)
    except BaseException:
        driver.close()
        raise
    probes.mark_joined(worker_peer(client.rank), client._worker.metrics)
    if leaves < 0:
        _handle_sigterm_without_launcher(client, driver)
    elif leaves > 0:
        _handle_sigterm_under_launcher(client, driver, leaves)
        driver.restarter = Restarter()
    atexit.register(_close_at_exit, client, os.getpid())
    return client


def _handle_sigterm_under_launcher(client: Client, driver: ClusterDriver, code: int) -> None:
    sigterm = SigtermHandler(client._worker, driver.transport.wake)
    if code > 1:
        atexit.register(_set_exit_code, code, lambda: client._worker.is_leaving or sigterm.has_fired, os.getpid())
    client.on_close = sigterm.close
    sigterm.install()


def _handle_sigterm_without_launcher(client: Client, driver: ClusterDriver) -> None:
    """Leave gracefully on SIGTERM, then exit with code 143, by force if the deadline passes."""
    worker = client._worker

    def is_finishing() -> bool:
        is_job_stopping = worker.checkpointer.job_stops and not driver.disconnected.is_set()
        return not sigterm.is_closed and (client._closed or is_job_stopping)

    deadline = ExitDeadline(client.rank, client.config.timeout_s, is_finishing)
    sigterm = SigtermHandler(worker, driver.transport.wake, deadline)
    atexit.register(_set_exit_code, EXIT_CODE, lambda: sigterm.has_fired, os.getpid())
    client.on_close = sigterm.close
    sigterm.install()


def join_reader(key: str | None = None) -> Reader:
    """Join the cluster at PS_CONTROLLER as a reader. See `join_worker` for the argument and errors."""
    driver = ClusterDriver(PeerId(f"reader:{secrets.token_hex(8)}"), key_of_environment(key))
    welcome = driver.join(*join_args_from_env(Hello("reader")))
    try:
        return Reader(
            driver, welcome.job, welcome.config.timeout_s, lambda: driver.end is not None and not driver.end.lost
        )
    except BaseException:
        driver.close()
        raise


def _close_at_exit(client: Client, pid: int) -> None:
    """Close the client at interpreter exit, reporting any uncaught exception as the worker's failure."""
    if os.getpid() != pid:  # a forked child must not close its parent's client
        return
    client._replicas.clear()  # the script has ended, so nothing would read a refreshed model
    error = getattr(sys, "last_value", None)
    client.close("" if error is None else "".join(traceback.format_exception(error)))


class _ExitOnFinalize:
    """An object that exits the process with a given code when it is finalized, after all atexit handlers."""

    def __init__(self, code: int) -> None:
        self._code = code

    def __del__(self) -> None:
        os._exit(self._code)


_exit_on_finalize: _ExitOnFinalize | None = None


def _set_exit_code(code: int, was_asked_to_leave: Callable[[], bool], pid: int) -> None:
    """Exit with `code` if the worker was asked to leave, because a scheduler would take 0 to mean finished."""
    global _exit_on_finalize
    if was_asked_to_leave() and os.getpid() == pid and getattr(sys, "last_value", None) is None:
        _exit_on_finalize = _ExitOnFinalize(code)


def join_args_from_env(hello: Hello) -> tuple[str, Hello, float]:
    """Build the arguments of `ClusterDriver.join` from PS_CONTROLLER and PS_JOB."""
    address = os.environ.get("PS_CONTROLLER", "")
    if not address:
        raise ConfigError("environment variable PS_CONTROLLER: expected host:port of the controller, got none")
    return address, replace(hello, job=job_id()), JOIN_S


def job_id() -> bytes:
    """Parse the job id in PS_JOB. Returns empty bytes if the variable is not set."""
    text = os.environ.get("PS_JOB", "")
    try:
        job = bytes.fromhex(text)
    except ValueError:
        job = b"?"
    if len(job) not in (0, JOB_BYTES):
        raise ConfigError(f"environment variable PS_JOB: expected {2 * JOB_BYTES} hex digits, got {text[:80]!r}")
    return job


def with_emulated_links(transport: ZmqTransport) -> Transport:
    """Wrap the transport in emulated links if PS_LINKS is set to "host:layout file". Readers are never throttled."""
    text = os.environ.get(LINKS_VARIABLE)
    if text is None or transport.address.startswith("reader:"):
        return transport
    host, _, path = text.partition(":")
    try:
        nics = EmulatedNics(Path(path))
        if host not in nics.topology.hosts:
            nics.close()
            raise ValueError(f"the file has no host {host!r}")
    except (OSError, ValueError) as error:
        transport.close()
        raise ConfigError(
            f"environment variable PS_LINKS: expected host:file, as set by psctl sweep, got {text!r} "
            f"({str(error).splitlines()[0]})"
        ) from None
    return ShapedTransport(transport, nics, host, transport.queued_bytes_max)


def int_from_env(variable: str, default: int) -> int:
    """Read an integer from an environment variable. Raises ConfigError if it is malformed."""
    text = os.environ.get(variable, str(default))
    if not text.removeprefix("-").isdecimal():
        raise ConfigError(f"environment variable {variable}: expected an integer, got {text!r}")
    return int(text)


def report_interval_s(maximum: float) -> float:
    """Return the seconds between this process's metric reports: PS_FIGURES_S, capped at `maximum`.

    PS_FIGURES_S is the launcher's reporting interval. Sending less often would make its reports stale.
    """
    text = os.environ.get("PS_FIGURES_S", str(maximum))
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < float("inf"):
        raise ConfigError(f"environment variable PS_FIGURES_S: expected seconds > 0, got {text!r}")
    return min(seconds, maximum)
