"""The virtual-time backend that `LocalCluster` uses when it is given a seed."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, TypeVar

from ps.client.client import Client
from ps.client.reader import Reader
from ps.client.run_worker import run_client
from ps.config import RunConfig
from ps.controller.status import status
from ps.errors import ConfigError, DeadlineError
from ps.metrics import MetricsSnapshot
from ps.sim.network import Network
from ps.sim.script_threads import Script, ScriptKilled
from ps.sim.simulator import JOB, Simulator
from ps.types import PeerId, server_peer, worker_peer
from ps.worker.io.clock_and_network import Driver

R = TypeVar("R")
CLOSE_S = 5.0  # how long `close` waits for threads before abandoning them


class VirtualBackend:
    """A cluster backend that runs the simulator on a background thread and serves requests between its events."""

    def __init__(
        self,
        config: RunConfig,
        network: Network | None = None,
        staleness: str | None = None,
        record: Path | None = None,
    ) -> None:
        assert config.seed is not None
        if not isinstance(network, Network | None):
            raise ConfigError(f"network: expected a ps.sim.network.Network or None, got {network!r}")
        self.config = config
        self.simulator = Simulator(
            config, seed=config.seed, network=network, staleness=staleness, record=record, failover=config.replicas > 1
        )
        self.failures: list[BaseException] = []
        self._workers: dict[int, Script] = {}
        self._clients: dict[int, Client] = {}
        self._threads: set[int] = set()  # worker thread ids; the event loop is paused while one of them runs
        self._loop = threading.Thread(target=self._run, name="ps virtual time", daemon=True)
        self._finished = threading.Event()  # used instead of Thread.join, which KeyboardInterrupt breaks (gh-90882)
        self._requests: deque[tuple[Callable[[], Any], Future[Any]]] = deque()
        self._request_lock = threading.Lock()  # prevents a request from being queued while the loop exits
        self._running = self._closing = False
        self._loop_error: BaseException | None = None
        self._readers = 0

    def start(self, train: Callable[[Client], Any]) -> None:
        for rank in range(self.config.workers):
            self._workers[rank] = self.simulator.spawn(worker_peer(rank), self._worker(rank, train))
        self._running = True
        self._loop.start()

    def join(self, timeout: float | None) -> bool:
        finished = self._finished.wait(timeout)
        if self._loop_error is not None:
            raise self._loop_error
        return finished and not self.running()

    def running(self) -> dict[int, int]:
        alive = [rank for rank, script in self._workers.items() if not script.is_over]
        return {rank: self._clients[rank].clock if rank in self._clients else 0 for rank in alive}

    def results(self) -> list[Any]:
        return [script.result for _, script in sorted(self._workers.items())]

    def read(self, task: Callable[[Reader], Any]) -> Any:
        if threading.get_ident() in self._threads:
            raise ConfigError(
                "LocalCluster.pull() and snapshot() cannot be called inside the training function in virtual time. "
                "Use client.pull() there."
            )
        return self._call_in_loop(lambda: self._read(task))

    def kill(self, kind: str, number: int) -> None:
        sim = self.simulator
        self._call_in_loop(lambda: sim.kill_worker(number) if kind == "worker" else sim.kill_server(number))

    def stop(self, reason: str) -> None:
        self._call_in_loop(lambda: self.simulator.stop(reason, failed=False))

    def status(self) -> dict[str, Any]:
        sim = self.simulator
        return self._call_in_loop(lambda: {**status(sim.controller.core, sim.servers), "virtual_seconds": sim.now})

    def metrics(self) -> list[tuple[str, MetricsSnapshot]]:
        def metrics() -> list[tuple[str, MetricsSnapshot]]:
            servers = sorted(self.simulator.servers.items())
            clients = sorted(self._clients.items())
            snapshots = [(server_peer(shard), server.snapshot_metrics()) for shard, server in servers]
            return [*snapshots, *((worker_peer(rank), client.metrics.snapshot()) for rank, client in clients)]

        return self._call_in_loop(metrics)

    def contents(self) -> list[bytes]:
        return self._call_in_loop(self.simulator.contents)

    def close(self) -> None:
        self._closing = True
        if threading.get_ident() in self._threads:
            return  # called from the training function; the loop notices when this worker blocks or exits
        end = time.monotonic() + CLOSE_S
        if self._loop.ident is not None:
            self._loop.join(CLOSE_S)
        if not self._running:
            self._kill_all()  # scripts that would block forever
            for script in self.simulator.scripts.values():
                script.join(max(0.0, end - time.monotonic()))
            self.simulator.close()

    # ---- internals ----

    def _call_in_loop(self, request: Callable[[], R]) -> R:
        """Run a request on the event loop's thread, or directly if the loop is stopped or paused for the caller."""
        if threading.get_ident() in self._threads:
            return request()
        with self._request_lock:
            if not self._running:
                return request()
            future: Future[R] = Future()
            self._requests.append((request, future))
        wait([future], self.config.timeout_s)
        if not future.done():
            running = ", ".join(f"worker {rank} (at clock {clock})" for rank, clock in self.running().items())
            raise DeadlineError(
                f"Virtual time has not advanced for {self.config.timeout_s:g} s. One of {running} is still computing, "
                "or is waiting for another worker outside the client API. Such a wait never ends, because only one "
                "worker runs at a time."
            )
        return future.result()

    def _run(self) -> None:
        try:
            while not (self._closing or self.simulator.is_finished):
                self._serve_requests()
                self.simulator.step()
            if self._closing:
                self._kill_all()
        except BaseException as error:  # re-raised by `join`
            self._loop_error = error
        with self._request_lock:
            self._running = False
        self._serve_requests()
        self._finished.set()

    def _serve_requests(self) -> None:
        while self._requests:
            request, future = self._requests.popleft()
            try:
                future.set_result(request())
            except BaseException as error:
                future.set_exception(error)

    def _worker(self, rank: int, train: Callable[[Client], Any]) -> Callable[[Script], Any]:
        def track_and_train(client: Client) -> Any:
            self._clients[rank] = client
            return train(client)

        def body(driver: Script) -> Any:
            self._threads.add(threading.get_ident())
            try:
                return run_client(driver, JOB, rank, track_and_train)
            except ScriptKilled:
                raise
            except BaseException as error:
                self.failures.append(error)
                raise
            finally:
                self._threads.discard(threading.get_ident())  # thread ids can be reused

        return body

    def _read(self, task: Callable[[Reader], Any]) -> Any:
        def body(driver: Driver) -> Any:
            with Reader(driver, JOB, self.config.timeout_s) as reader:
                return task(reader)

        self._readers += 1
        script = self.simulator.spawn(PeerId(f"reader:{self._readers}"), body)
        while not script.is_over:  # this advances virtual time for all peers
            self.simulator.step()
        if script.error is not None:
            raise script.error
        return script.result

    def _kill_all(self) -> None:
        for script in self.simulator.scripts.values():
            script.kill()
