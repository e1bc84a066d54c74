"""Malformed factored-gradient pushes: the server replies with an error, retains nothing and keeps running."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Any

import numpy as np
import pytest

from ps import wire
from ps.client.client import Client
from ps.compression import factors
from ps.compression.factors import Factors
from ps.compression.slice_codecs import FACTORS, RAW
from ps.config import RunConfig
from ps.errors import FrameError
from ps.messages import Barrier, Join, Push, Rejected
from ps.server.runtime import Server
from ps.sim.simulator import JOB, Simulator
from ps.transport.base import Message
from ps.types import Array, Clock, PeerId, WorkerId

SHAPE, K = (2048, 1024), 3  # two slices; "b" is a third
ROWS, COLUMNS = 1024, 1024


def start_server() -> tuple[Server, list[Any]]:
    """Return a server with initialized slices, and a list that collects the messages it sends."""
    simulator = Simulator(RunConfig.check({"workers": 1, "consistency": "async", "optimizer": "sgd:lr=1"}))

    def train(client: Client) -> None:
        client.register({"w": np.ones(SHAPE, np.float32), "b": np.ones(10_000, np.float32)})
        client.pull()

    script = simulator.run_worker(0, train)
    simulator.run()
    assert script.error is None
    server, replies = simulator.servers[0], list[Any]()
    server._outbox = type(server._outbox)(lambda to, m: replies.extend(wire.decode(m.header, JOB)), server.metrics, JOB)
    return server, replies


def test_controller_message_sent_to_server_is_rejected() -> None:
    server, replies = start_server()
    server.receive(PeerId("worker:0"), Message(wire.encode(JOB, Barrier(WorkerId(0), 1, 1, True))), 1.0)
    assert isinstance(replies[-1], Rejected) and "expected a message for servers, got Barrier" in replies[-1].reason


def valid_push() -> tuple[Push, list[Array]]:
    """Return a well-formed push to all three slices from worker 1, which has not joined."""
    rng = np.random.default_rng(0)
    gradient = Factors(*(rng.standard_normal((K, n)).astype(np.float32) for n in SHAPE))
    frames: list[Array] = [factors.encode(gradient, 0, ROWS), factors.encode(gradient, ROWS, 2 * ROWS)]
    raw = np.ones(10_000, np.float32).view(np.uint8)
    push = Push(WorkerId(1), 1, Clock(0), 1.0, [0, 1, 2], [1] * 3, [0] * 3, [FACTORS, FACTORS, RAW], [1, 1, 0])
    return push, [*frames, raw, factors.shared_buffer(gradient).view(np.uint8)]


def validation_error(server: Server, push: Push, buffers: Sequence[Array]) -> str:
    """Return a push's validation error, or "", and check that the server releases the message."""
    text = ""
    try:
        server._validator.parse_frames(push, buffers)
    except FrameError as error:
        text = str(error)
    held = [buffer.copy() for buffer in buffers]
    released: list[bool] = []
    message = Message(wire.encode(JOB, push), held, lambda: released.append(True))
    server.receive(PeerId("worker:1"), message, 1.0)
    assert released == [True] and not server._frames
    return text


def test_valid_push_passes_validation() -> None:
    server, _ = start_server()
    assert validation_error(server, *valid_push()) == ""


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda p, b: (p, b[:-1]), "expected 4 buffers, got 3"),
        (lambda p, b: (p, [*b, b[-1]]), "expected 4 buffers, got 5"),
        (lambda p, b: (replace(p, shared_K=[1, 2, 0]), b), "expected 5 buffers, got 4"),
        (lambda p, b: (replace(p, shared_K=[2, 2, 0]), b), "shared_K: expected 1 to 1, each at least once"),
        (lambda p, b: (replace(p, shared_K=[2**62, 1, 0]), b), "shared_K: expected 1 to 2"),
        (lambda p, b: (replace(p, shared_K=[0, 1, 0]), b), "shared buffer: expected one, got none"),
        (lambda p, b: (replace(p, shared_K=[1, 1, 1]), b), "expected none with a raw slice, got one"),
        (lambda p, b: (replace(p, codec_K=[11, 11, 11]), b), "shared buffer: expected one"),
        (lambda p, b: (replace(p, codec_K=[11, 5, 0]), b), "codec: expected 0, got 5"),
        (lambda p, b: (replace(p, codec_K=[11, 0, 0]), b), "expected none with a raw slice"),
        (lambda p, b: (replace(p, slice_E=[0, 7, 2]), b), "slice 7: expected an id below 3"),
        (lambda p, b: (replace(p, slice_E=[0, 2, 1]), b), "n: expected 10000, got 1048576"),
        (lambda p, b: (p, [b[0], b[1][:-1], *b[2:]]), f"length: expected {16 + 4 * K * ROWS}, got"),
        (lambda p, b: (p, [*b[:3], b[3][:-4]]), f"length of V: expected {4 * K * COLUMNS}, got"),
        (lambda p, b: (p, [*b[:3], np.full(K * COLUMNS, np.nan, np.float32).view(np.uint8)]), "U^T V: expected finite"),
    ],
)
def test_validation_error_names_the_defect(change: Any, text: str) -> None:
    server, _ = start_server()
    assert text in validation_error(server, *change(*valid_push()))


def test_worker_with_malformed_push_is_fenced_with_reason() -> None:
    server, replies = start_server()
    push, buffers = valid_push()
    server.receive(PeerId("worker:0"), Message(wire.encode(JOB, Join(WorkerId(0), 2))), 1.0)
    bad = replace(push, worker=WorkerId(0), incarnation=2)
    server.receive(PeerId("worker:0"), Message(wire.encode(JOB, bad), buffers[:-1]), 1.0)
    assert isinstance(replies[-1], Rejected) and replies[-1].fenced
    assert replies[-1].reason == "Worker 0 was fenced for an invalid push: expected 4 buffers, got 3"


def test_fuzzed_pushes_leave_server_state_unchanged() -> None:
    server, _ = start_server()
    before = server.values.contents()
    refused = 0
    for seed in range(400):
        rng = Random(seed)
        push, buffers = valid_push()
        for _ in range(rng.randint(1, 3)):
            push, buffers = mutate(rng, push, buffers)
        refused += bool(validation_error(server, push, buffers))
    assert refused > 200 and server.values.contents() == before


def mutate(rng: Random, push: Push, buffers: list[Array]) -> tuple[Push, list[Array]]:
    index = rng.randrange(len(buffers)) if buffers else 0
    match rng.randrange(6):
        case 0 if buffers:
            buffers = [*buffers[:index], *buffers[index + 1 :]]
        case 1 if buffers:
            buffers = [*buffers[:index], buffers[index], *buffers[index:]]
        case 2 if buffers:
            buffers = [*buffers[:index], buffers[index][: rng.randrange(64)], *buffers[index + 1 :]]
        case 3 if buffers:
            changed = buffers[index].copy()
            for _ in range(4 if changed.size else 0):
                changed[rng.randrange(min(changed.size, 32))] = rng.randrange(256)
            buffers = [*buffers[:index], changed, *buffers[index + 1 :]]
        case 4:
            push = replace(push, shared_K=[rng.choice([0, 0, 1, 1, 2, 3, 2**40]) for _ in push.slice_E])
        case _:
            push = replace(push, codec_K=[rng.choice([0, 11, 11, 1, 255]) for _ in push.slice_E])
    return push, buffers
