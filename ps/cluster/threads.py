"""The real-time backend of `LocalCluster`: one thread per server, worker and controller, connected in memory."""

from __future__ import annotations

import math
import secrets
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ps.client.client import Client
from ps.client.reader import Reader
from ps.client.run_worker import run_client
from ps.config import RunConfig
from ps.controller.build import build_controller
from ps.controller.checkpoint_finalizer import BackgroundFinalizer
from ps.controller.in_process import ControllerRuntime
from ps.controller.status import status
from ps.messages import Stop
from ps.metrics import MetricsSnapshot
from ps.server.build import build_server
from ps.server.runtime import Server
from ps.transport.base import Message, Unreachable
from ps.transport.memory import MemoryNetwork, MemoryTransport
from ps.types import CONTROLLER, PeerId, server_peer, worker_peer
from ps.wire import JOB_BYTES
from ps.worker.io.clock_and_network import TransportDriver
from ps.worker.runtime import Worker

IDLE_S = 0.5  # maximum time between timer checks
# GIL switch interval, so that a busy training loop does not delay servers by the default 5 ms
SWITCH_INTERVAL_S = 0.0005
# add one interval per this many workers, because every waiting thread wakes once per interval
WORKERS_PER_SWITCH_INTERVAL = 16
CHECKPOINT_POLL_S = 0.01
CLOSE_S = 5.0  # time that `close` waits for threads before abandoning them


class WorkerKilled(BaseException):
    """Raised in a worker's thread at its next client call after it was killed."""


class DeadTransport:
    """A stub that replaces the transport of a killed worker."""

    def __init__(self, address: PeerId) -> None:
        self.address = address

    def send_nowait(self, to: PeerId, message: Message) -> None:
        raise Unreachable(f"{self.address}: it was killed")

    def recv(self, timeout: float) -> tuple[PeerId, Message] | None:
        raise WorkerKilled

    def close(self) -> None:
        """Do nothing; the real transport is already closed."""


class KillableDriver(TransportDriver):
    """A worker driver that can simulate a crash."""

    def __init__(self, transport: MemoryTransport) -> None:
        super().__init__(transport)
        self._killed = threading.Event()

    def spend(self, seconds: float) -> None:
        if self._killed.wait(seconds):
            raise WorkerKilled

    def kill(self) -> None:
        """Kill the worker. The transport closes first, so that it cannot send a final message."""
        self.close()
        self._transport = DeadTransport(self._transport.address)
        self._killed.set()


class ThreadBackend:
    """The backend of LocalCluster without a seed."""

    def __init__(self, config: RunConfig, record: Path | None = None) -> None:
        sys.setswitchinterval(
            min(sys.getswitchinterval(), SWITCH_INTERVAL_S * (1 + config.workers // WORKERS_PER_SWITCH_INTERVAL))
        )
        self.config, self.job = config, secrets.token_bytes(JOB_BYTES)
        self.network = MemoryNetwork()
        self.failures: list[BaseException] = []
        self._lock = threading.Lock()  # the controller is used by both its own thread and the caller's
        transport = self.network.open(CONTROLLER)
        self._finalizer = BackgroundFinalizer()
        self.controller = ControllerRuntime(build_controller(config, self._finalizer), self.job, transport.send_nowait)
        self._transports: list[MemoryTransport] = [transport]
        self._servers: dict[int, Server] = {}
        self._drivers: dict[int, KillableDriver] = {}
        self._clients: dict[int, Client] = {}
        self._workers: list[threading.Thread] = []
        self._results: dict[int, Any] = {}
        self._ended: set[int] = set()
        self._killed: set[PeerId] = set()
        self._all_ended = threading.Event()  # replaces Thread.join, which Ctrl-C breaks (CPython gh-90882)
        self._readers = 0
        self._idle_readers: list[Reader] = []
        self._all_reported = threading.Event()  # the controller has received every worker's final message
        self._services = [self._make_thread("controller", self._serve_controller, transport)]
        for shard in range(config.servers):
            self._add_server(shard, record)
        for service in self._services:
            service.start()

    # ---- Backend interface ------------------------------------------------------------------------------------------

    def start(self, train: Callable[[Client], Any]) -> None:
        for rank in range(self.config.workers):
            self._drivers[rank] = KillableDriver(self.network.open(worker_peer(rank)))
            self._workers.append(self._make_thread(f"worker {rank}", self._run_worker, rank, train))
        for thread in self._workers:
            thread.start()

    def join(self, timeout: float | None) -> bool:
        started = time.monotonic()
        if not self._all_ended.wait(timeout):
            return False
        remaining_s = CLOSE_S if timeout is None else started + timeout - time.monotonic()
        self._all_reported.wait(max(0.0, min(remaining_s, CLOSE_S)))
        self.await_final_checkpoint(math.inf if timeout is None else started + timeout)
        return True

    def await_final_checkpoint(self, deadline: float = math.inf) -> None:
        """Wait while the final checkpoint is being written. The controller gives it up if it makes no progress."""
        while self._services[0].is_alive() and time.monotonic() < deadline:
            with self._lock:
                if self.controller.core.shutdown.final_checkpoint != "pending":
                    return
            time.sleep(CHECKPOINT_POLL_S)

    def finish(self) -> None:
        """Close the cluster once the controller has heard from its workers and any final checkpoint is written."""
        if self.config.checkpoint_dir is not None:
            self._all_reported.wait(CLOSE_S)
            self.await_final_checkpoint()
        self.close()

    def running(self) -> dict[int, int]:
        ranks = sorted(set(self._drivers) - self._ended)
        return {rank: self._clients[rank].clock if rank in self._clients else 0 for rank in ranks}

    def results(self) -> list[Any]:
        return [self._results.get(rank) for rank in range(self.config.workers)]

    def read(self, task: Callable[[Reader], Any]) -> Any:
        """Run a task with a pooled reader. Readers are reused because serving programs poll frequently."""
        with self._lock:
            reader = self._idle_readers.pop() if self._idle_readers else None
            if reader is None:
                self._readers += 1
                driver = TransportDriver(self.network.open(PeerId(f"reader:{self._readers}")))
        if reader is None:
            reader = Reader(driver, self.job, self.config.timeout_s)
        try:
            return task(reader)
        finally:
            with self._lock:
                self._idle_readers.append(reader)

    def kill(self, kind: str, number: int) -> None:
        if kind == "worker":
            self._drivers[number].kill()
            with self._lock:
                self._killed.add(worker_peer(number))
                self.controller.perform(self.controller.core.worker_lost(number, "it was killed", time.monotonic()))
            return
        with self._lock:
            server = self._servers.pop(number, None)
        if server is not None:
            self._transports[number + 1].close()
            self._report_server_lost(number, "it was killed")

    def stop(self, reason: str) -> None:
        self._stop(reason, failed=False)

    def status(self) -> dict[str, Any]:
        with self._lock:
            return status(self.controller.core, self._servers)

    def metrics(self) -> list[tuple[str, MetricsSnapshot]]:
        servers = [(server_peer(shard), server.snapshot_metrics()) for shard, server in self._live_servers()]
        clients = sorted(dict(self._clients).items())
        return [*servers, *((worker_peer(rank), client.metrics.snapshot()) for rank, client in clients)]

    def contents(self) -> list[bytes]:
        return [data for _, server in self._live_servers() for data in server.values.contents()]

    def close(self) -> None:
        for driver in self._drivers.values():
            driver.kill()
        for reader in self._idle_readers:
            reader.close()
        for transport in self._transports:
            transport.close()
        if threading.current_thread() not in self._workers:  # train may close its own cluster
            end = time.monotonic() + CLOSE_S
            for thread in [*self._services, *self._workers]:
                thread.join(max(0.0, end - time.monotonic()))
            self._finalizer.join(max(0.0, end - time.monotonic()))

    # ---- threads ----------------------------------------------------------------------------------------------------

    def _make_thread(self, name: str, body: Callable[..., None], *args: Any) -> threading.Thread:
        return threading.Thread(target=body, args=args, name=f"ps {name}", daemon=True)

    def _live_servers(self) -> list[tuple[int, Server]]:
        with self._lock:
            return sorted(self._servers.items())

    def _add_server(self, shard: int, record: Path | None) -> None:
        transport = self.network.open(server_peer(shard))
        server = build_server(self.config, shard, self.job, transport.send_nowait, record=record)
        self._transports.append(transport)
        self._servers[shard] = server
        self._services.append(self._make_thread(f"server {shard}", self._serve, shard, server, transport))

    def _serve(self, shard: int, server: Server, transport: MemoryTransport) -> None:
        try:
            while not transport.is_closed:
                item = transport.recv(0.005 if server.has_unsent else IDLE_S)
                if item is not None:
                    server.receive(*item, time.monotonic())
                else:
                    server.retry_unsent()
            server.close(killed=shard not in self._servers)
        except Exception as error:  # an internal error must fail the job instead of hanging it
            self._report_server_lost(shard, f"{type(error).__name__}: {error}")
            raise

    def _serve_controller(self, transport: MemoryTransport) -> None:
        core = self.controller.core
        try:
            while not transport.is_closed:
                item = transport.recv(max(0.0, min(IDLE_S, core.next_timer() - time.monotonic())))
                with self._lock:
                    if item is not None and item[0] not in self._killed:  # a queued message would revive its sender
                        self.controller.receive(*item, time.monotonic())
                    if time.monotonic() >= core.next_timer():
                        self.controller.on_timer(time.monotonic())
                    states = core.members.states
                    if not states["running"] and (core.stopped is not None or not states["expected"]):
                        self._all_reported.set()
        except Exception as error:
            self._stop(f"the controller failed: {type(error).__name__}: {error}", failed=True)
            raise
        finally:
            self._all_reported.set()

    def _stop(self, reason: str, failed: bool) -> None:
        with self._lock:
            self.controller.perform(self.controller.core.handle(CONTROLLER, Stop(reason, failed), time.monotonic()))

    def _report_server_lost(self, shard: int, reason: str) -> None:
        with self._lock:
            self.controller.perform(self.controller.core.server_lost(shard, reason, time.monotonic()))

    def _run_worker(self, rank: int, train: Callable[[Client], Any]) -> None:
        def track_and_train(client: Client) -> Any:
            self._clients[rank] = client
            return train(client)

        try:
            self._results[rank] = run_client(self._drivers[rank], self.job, rank, track_and_train)
        except WorkerKilled:
            pass
        except BaseException as error:
            self.failures.append(error)
        finally:
            with self._lock:
                self._ended.add(rank)
                if len(self._ended) == self.config.workers:
                    self._all_ended.set()


def start_embedded_cluster(config: RunConfig) -> Client:
    """Start an in-process cluster and return its only worker's client. Closing the client shuts the cluster down."""
    print(
        f"ps: PS_CONTROLLER is not set. Starting an embedded one-worker cluster "
        f"({config.consistency}, {config.optimizer_in_words})",
        file=sys.stderr,
    )
    cluster = ThreadBackend(config)
    try:
        client = Client(Worker(TransportDriver(cluster.network.open(worker_peer(0))), cluster.job, 0))
    except BaseException:
        cluster.close()
        raise
    client.on_close = cluster.finish
    return client
