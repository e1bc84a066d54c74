"""A whole training step without sockets: worker, server and controller take turns in one thread.

What is left is what `ps` itself does for a step: decisions, headers, buffers, counters.
"""

from __future__ import annotations

import time
from collections import deque
from functools import partial
from typing import Any

import numpy as np

from benchmarks.harness import Bench, checksum
from ps.buffers import own_memory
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
ME = worker_peer(0)
SMALL, OWN_SLICE = 16, 1024  # elements of a float32 parameter: the second is a slice of its own


class Turns:
    """The port of the only worker. Its peers do their work whenever it would wait for a message."""

    waits_for_files = True
    place = ""
    empty = staticmethod(own_memory)

    def __init__(self, config: RunConfig) -> None:
        self._mine: deque[tuple[PeerId, Message]] = deque()
        self._theirs: deque[tuple[PeerId, PeerId, Message]] = deque()  # sender, to, message
        self._controller = ControllerRuntime(build_controller(config), JOB, partial(self._carry, CONTROLLER))
        peers = map(server_peer, range(config.servers))
        self._servers = {
            peer: build_server(config, shard, JOB, partial(self._carry, peer)) for shard, peer in enumerate(peers)
        }

    def _carry(self, sender: PeerId, to: PeerId, message: Message) -> None:
        message.sent()
        if to == ME:
            self._mine.append((sender, message))
        else:
            self._theirs.append((sender, to, message))

    def is_read_by(self, peer: PeerId) -> bool:
        return False

    def is_reached(self, worker: int, place: str) -> None:
        """There is no other."""

    def now(self) -> float:
        return time.monotonic()

    def send_nowait(self, to: PeerId, message: Message) -> None:
        self._carry(ME, to, message)

    def recv(self, until: float) -> tuple[PeerId, Message] | None:
        while self._theirs:
            sender, to, message = self._theirs.popleft()
            peer = self._controller if to == CONTROLLER else self._servers[to]
            peer.receive(sender, message, time.monotonic())
        return self._mine.popleft() if self._mine else None

    def is_known_as(self, address: PeerId) -> None: ...
    def is_led(self, shard: int, seat: int, place: str) -> None: ...
    def measured(self, metrics: Metrics) -> None: ...
    def spend(self, seconds: float) -> None: ...
    def close(self) -> None: ...


def steps(bench: Bench, slices: int, **options: Any) -> None:
    """`push_pull` of so many slices, again and again."""
    config, elements = RunConfig.check({"optimizer": "add", **options}), SMALL if slices == 1 else OWN_SLICE
    client = Client(Worker(Turns(config), JOB, 0))
    client.register({f"w{i}": np.zeros(elements, np.float32) for i in range(slices)})
    grads = {f"w{i}": np.ones(elements, np.float32) for i in range(slices)}
    count = bench.size(smoke=10, full=3_000 // slices)
    with bench.timed(events=count):
        for _ in range(count):
            values = client.push_pull(grads)
    bench.check(checksum(*values.values()))


def bench_async(bench: Bench) -> None:
    steps(bench, 1, consistency="async")


def bench_async_64_slices(bench: Bench) -> None:
    steps(bench, 64, consistency="async")


def bench_bsp(bench: Bench) -> None:
    steps(bench, 1)


def bench_bsp_64_slices(bench: Bench) -> None:
    steps(bench, 64)
