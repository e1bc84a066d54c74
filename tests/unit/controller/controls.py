"""Helpers for driving the controller core without a network and inspecting its messages."""

from __future__ import annotations

from typing import Any

from ps.controller.core.actions import ControlSend
from ps.controller.core.controller import Controller
from ps.keyspace import Options, Parameter
from ps.messages import Enroll, Spec
from ps.types import PeerId, WorkerId, worker_peer

READER = PeerId("reader:0")
CONFIG = '{"workers": 2}'


def make_controller(workers: int = 2, shards: int = 1, enrolled: bool = True, **options: Any) -> Controller:
    """Create a controller, by default with all of its workers enrolled."""
    core = Controller(workers, shards, CONFIG, **options)
    for rank in range(workers if enrolled else 0):
        enroll(core, rank)
    return core


def enroll(control: Controller, rank: int, now: float = 0.0) -> Any:
    """Enroll a worker and return the controller's reply."""
    [send] = control.handle(worker_peer(max(rank, 0)), Enroll(WorkerId(rank), False, 7), now)
    return send.body


def from_worker(
    control: Controller, rank: int, kind: type, *values: Any, now: float = 0.0, incarnation: int = 1
) -> list[ControlSend]:
    """Deliver a message of type `kind` from a worker and return the resulting actions."""
    return control.handle(worker_peer(rank), kind(WorkerId(rank), incarnation, *values), now)


def sent_to(sends: list[ControlSend], peer: str) -> list[Any]:
    return [send.body for send in sends if send.to == peer]


def sent_of_type(sends: list[ControlSend], kind: type) -> list[tuple[str, Any]]:
    """Return (recipient, message) for each message of this type."""
    return [(send.to, send.body) for send in sends if isinstance(send.body, kind)]


def spec(name: str, *shape: int, dtype: str = "float32", options: Options = Options()) -> Spec:
    return Spec.from_parameter(Parameter(name, shape, dtype, options))


SPECS = (spec("w", 64, 128), spec("b", 64))
