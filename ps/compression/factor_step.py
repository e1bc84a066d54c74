"""How a commit has made the values of a slice: what a server tells a worker that has all its factors, in place of them.

The frame: u8 FACTORS | u8 version = 1 | u16 bytes of the spec | u32 pushes | u64 number of the step | f64 by what the
weighted sum is divided | f64 learning rate | f64 weight decay | for each push, in the order of the sum: u32 worker |
u32 sent | u64 number of the push | f64 weight | spec of the optimizer, where a script steps the parameter by one of its
own. Bytes: 40 + 24 for each push + spec.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ps.compression.frame import VERSION
from ps.errors import FrameError
from ps.messages import FACTORS
from ps.optim.base import Step
from ps.types import UInt8

HEAD, PUSH = struct.Struct("<BBHIQddd"), struct.Struct("<IIQd")


class Summand(NamedTuple):
    """A push of factors."""

    worker: int
    sent: int  # see ps.compression.factors
    seq: int
    weight: float


class Told(NamedTuple):
    """One commit: the weighted sum of the products, divided by `total`, is what the optimizer has taken.

    spec: of an optimizer of the script's; empty: it is the run's.
    """

    summands: Sequence[Summand]
    total: float
    step: Step
    spec: str = ""


def told_bytes(pushes: int, spec: int = 0) -> int:
    """Of a frame. spec: its bytes."""
    return HEAD.size + PUSH.size * pushes + spec


def encode(told: Told) -> UInt8:
    """The frame."""
    summands, total, step, spec = *told[:3], told.spec.encode()
    head = HEAD.pack(FACTORS, VERSION, len(spec), len(summands), step.number, total, step.lr, step.weight_decay)
    return np.frombuffer(b"".join([head, *(PUSH.pack(*one) for one in summands), spec]), np.uint8)


def decode(frame: UInt8) -> Told:
    """Raises: FrameError."""
    if frame.nbytes < HEAD.size:
        raise FrameError(f"told frame: length: expected at least {HEAD.size}, got {frame.nbytes}")
    number, version, spec, pushes, step, total, lr, decay = HEAD.unpack_from(frame.data)
    for field, expected, got in (
        ("codec", FACTORS, number),
        ("version", VERSION, version),
        ("length", told_bytes(pushes, spec), frame.nbytes),
    ):
        if expected != got:
            raise FrameError(f"told frame: {field}: expected {expected}, got {got}")
    end = frame.nbytes - spec
    summands = [Summand(*one) for one in PUSH.iter_unpack(frame.data[HEAD.size : end])]
    return Told(summands, total, Step(lr, decay, step), bytes(frame[end:]).decode())
