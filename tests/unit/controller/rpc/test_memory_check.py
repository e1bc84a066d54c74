"""A job that does not fit in its machines' memory fails before it allocates the parameters."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import pytest

from ps import wire
from ps.config import RunConfig
from ps.control.frames import MessageFrame, encode_peer_frame
from ps.control.handshake import Hello
from ps.controller.memory_estimate import MemoryEstimate, estimate_memory
from ps.controller.rpc import memory_check
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.router import Router
from ps.keyspace import Parameter, Slice
from ps.messages import Enroll, Register, RegistrationReady, SlicesPlaced, Spec
from ps.types import WorkerId

JOB = bytes(16)
MIB = 1 << 20
N = 16 * MIB  # parameter bytes; a BSP server needs 2 N with one worker and 3 N with two, and each worker needs N


def run(config: RunConfig, scenario: Callable[[Router], None]) -> Router:
    async def run_in_loop() -> Router:
        router = Router(config, JOB, 60.0, lambda: None)
        scenario(router)
        return router

    return asyncio.run(run_in_loop())


def join(router: Router, hello: Hello, register: bool = True, incarnation: int = 1) -> ControlConnection:
    connection = router.open()
    router.receive(connection, encode_peer_frame(hello))
    if hello.role == "worker":
        send(router, connection, Enroll(WorkerId(hello.rank), False, 1))
        if register:
            specs = (Spec.from_parameter(Parameter("w", (N // 4,), "float32")),)
            send(router, connection, Register(WorkerId(connection.rank), incarnation, 0, specs))
    return connection


def send(router: Router, connection: ControlConnection, body: object) -> None:
    router.receive(connection, encode_peer_frame(MessageFrame(wire.encode(JOB, body))))


def server(machine: str, free: int) -> Hello:
    return Hello("server", data_address="tcp://h:1", machine=machine, memory_available=free)


def worker(rank: int, machine: str, free: int) -> Hello:
    return Hello("worker", rank=rank, machine=machine, memory_available=free)


def test_error_names_machine_with_too_little_memory() -> None:
    def scenario(router: Router) -> None:
        join(router, server("alpha/1", 5 * N - 1))
        join(router, worker(0, "alpha/1", 5 * N - 1))
        assert router.core.stopped is None  # 4 N
        join(router, worker(1, "alpha/1", 4 * N))  # a later peer sees less free memory

    router = run(RunConfig(workers=2, transport="zmq"), scenario)
    assert router.core.stopped is not None and router.core.stopped.failed
    assert router.core.stopped.reason.startswith(
        "Not enough memory on alpha: 80 MiB is needed for server 0, worker 0, worker 1, excluding the scripts' own "
        "memory, but only 80 MiB is free. Use larger or more machines"
    )
    memory = router.status()["memory"]
    assert memory["servers"] == [3 * N] and memory["worker"] == N and memory["words"].startswith("4.2 M parameters")


def test_pushes_in_shared_memory_count_once() -> None:
    def scenario(router: Router) -> None:
        for hello in (server("alpha/1", 3 * N), worker(0, "alpha/1", 3 * N), worker(1, "alpha/1", 3 * N)):
            join(router, hello)

    assert run(RunConfig(workers=2), scenario).core.stopped is None
    assert run(RunConfig(workers=2, transport="zmq"), scenario).core.stopped is not None


def test_estimate_is_updated_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    slice_counts: list[int] = []

    def counting_estimate(config: RunConfig, slices: Sequence[Slice], shard_S: Sequence[int]) -> MemoryEstimate:
        slice_counts.append(len(slices))
        return estimate_memory(config, slices, shard_S)

    monkeypatch.setattr(memory_check, "estimate_memory", counting_estimate)

    def scenario(router: Router) -> None:
        shard, connection = (
            join(router, server("alpha/1", 99 * N)),
            join(router, worker(0, "alpha/1", 99 * N), register=False),
        )
        for number in range(20):
            specs = (Spec.from_parameter(Parameter(f"w{number}", (64 + number, 64), "float32")),)
            send(router, connection, Register(WorkerId(0), 1, number, specs))
            send(router, shard, SlicesPlaced(0, number + 1))

    router = run(RunConfig(servers=1), scenario)
    registry = router.core.registry
    total = estimate_memory(router.config, registry.keyspace.slices, registry.map.shard_S.tolist())
    assert slice_counts == [1] * 20 and router.status()["memory"]["words"] == str(total)


def test_machines_are_checked_separately_and_unknown_memory_passes() -> None:
    def scenario(router: Router) -> None:
        join(router, server("alpha/1", 3 * N))
        join(router, worker(0, "alpha/2", N))
        join(router, worker(1, "beta/1", 0))

    assert run(RunConfig(workers=2), scenario).core.stopped is None


def test_memory_is_not_checked_after_initialization() -> None:
    """A restarted worker sees little free memory, because the job itself has allocated it."""

    def scenario(router: Router) -> None:
        shard = join(router, server("alpha/1", 4 * N))  # on_worker_loss="wait" keeps one extra version
        first = join(router, worker(0, "alpha/1", 4 * N))
        send(router, shard, SlicesPlaced(0, router.core.registry.map.epoch))
        send(router, first, RegistrationReady(WorkerId(0), 1, 0))
        assert router.core.registry.registrations[0].ready
        router.on_closed(first)
        join(router, worker(0, "alpha/1", 0), incarnation=2)
        join(router, worker(1, "alpha/1", N // 2))

    assert run(RunConfig(workers=1, on_worker_loss="wait"), scenario).core.stopped is None
