"""The CPU cost of a training step without sockets: worker, server and controller share one thread.

This isolates the overhead of `ps` itself: protocol logic, headers, buffers and counters.
"""

from __future__ import annotations

import math
import time
from collections import deque
from functools import partial
from typing import Any

import numpy as np

from benchmarks.harness import Bench, checksum
from ps.buffer_pool import allocate_private
from ps.client.client import Client
from ps.config import RunConfig
from ps.controller.build import build_controller
from ps.controller.in_process import ControllerRuntime
from ps.metrics import Metrics
from ps.server.build import build_server
from ps.transport.base import Message
from ps.types import CONTROLLER, PeerId, server_peer, worker_peer
from ps.worker.runtime import Worker

JOB = bytes(16)
WORKER = worker_peer(0)
SMALL, OWN_SLICE = 16, 1024  # float32 elements; the larger size is not bundled and gets its own slice


class InlineDriver:
    """A worker driver that runs the servers and the controller inline whenever the worker would wait."""

    synchronous_writes, has_network, partitioned_at = True, False, -math.inf
    listen_address = ""
    empty = staticmethod(allocate_private)

    def __init__(self, config: RunConfig) -> None:
        self._worker_inbox: deque[tuple[PeerId, Message]] = deque()
        self._peer_inbox: deque[tuple[PeerId, PeerId, Message]] = deque()  # sender, to, message
        self._controller = ControllerRuntime(build_controller(config), JOB, partial(self._enqueue, CONTROLLER))
        peers = map(server_peer, range(config.servers))
        self._servers = {
            peer: build_server(config, shard, JOB, partial(self._enqueue, peer)) for shard, peer in enumerate(peers)
        }

    def _enqueue(self, sender: PeerId, to: PeerId, message: Message) -> None:
        message.sent()
        if to == WORKER:
            self._worker_inbox.append((sender, message))
        else:
            self._peer_inbox.append((sender, to, message))

    def is_zero_copy_reader(self, peer: PeerId) -> bool:
        return False

    def set_worker_address(self, worker: int, address: str) -> None:
        """Do nothing, since there are no other workers."""

    def now(self) -> float:
        return time.monotonic()

    def send_nowait(self, to: PeerId, message: Message) -> None:
        self._enqueue(WORKER, to, message)

    def recv(self, until: float) -> tuple[PeerId, Message] | None:
        while self._peer_inbox:
            sender, to, message = self._peer_inbox.popleft()
            peer = self._controller if to == CONTROLLER else self._servers[to]
            peer.receive(sender, message, time.monotonic())
        return self._worker_inbox.popleft() if self._worker_inbox else None

    def set_address(self, address: PeerId) -> None: ...
    def set_primary(self, shard: int, replica_id: int, address: str) -> None: ...
    def publish_metrics(self, metrics: Metrics) -> None: ...
    def restart_process(self, rank: int, reason: str) -> None:
        pass

    def spend(self, seconds: float) -> None: ...
    def close(self) -> None: ...


def time_steps(bench: Bench, slices: int, **options: Any) -> None:
    """Time repeated `push_pull` calls on `slices` slices."""
    config, elements = RunConfig.check({"optimizer": "add", **options}), SMALL if slices == 1 else OWN_SLICE
    client = Client(Worker(InlineDriver(config), JOB, 0))
    client.register({f"w{i}": np.zeros(elements, np.float32) for i in range(slices)})
    grads = {f"w{i}": np.ones(elements, np.float32) for i in range(slices)}
    count = bench.size(smoke=10, full=3_000 // slices)
    with bench.timed(events=count):
        for _ in range(count):
            values = client.push_pull(grads)
    bench.check(checksum(*values.values()))


def bench_async(bench: Bench) -> None:
    time_steps(bench, 1, consistency="async")


def bench_async_64_slices(bench: Bench) -> None:
    time_steps(bench, 64, consistency="async")


def bench_bsp(bench: Bench) -> None:
    time_steps(bench, 1)


def bench_bsp_64_slices(bench: Bench) -> None:
    time_steps(bench, 64)
