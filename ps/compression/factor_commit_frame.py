"""Step descriptors, which let a worker that has all factors of a commit repeat it instead of pulling the result.

Frame layout, 40 + 24 * pushes + len(spec) bytes:

    u8 FACTORS | u8 version = 1 | u16 spec length | u32 pushes | u64 step number
    f64 divisor of the weighted sum | f64 learning rate | f64 weight decay
    per push, in summation order: u32 worker | u32 broadcast tag | u64 push sequence number | f64 weight
    optimizer spec, if the script overrides the parameter's optimizer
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

HEADER, SUMMAND = struct.Struct("<BBHIQddd"), struct.Struct("<IIQd")


class Summand(NamedTuple):
    """Identifies one factored push within a commit, together with its weight."""

    worker: int
    broadcast_tag: int  # see `ps.compression.factors`
    seq: int
    weight: float


class StepDescriptor(NamedTuple):
    """The inputs of one commit, whose gradient was the weighted sum of the `summands` divided by `total`.

    `spec` names the script's optimizer override, or is empty if the run's optimizer applies.
    """

    summands: Sequence[Summand]
    total: float
    step: Step
    spec: str = ""


def descriptor_bytes(pushes: int, spec: int = 0) -> int:
    """Return the size in bytes of a step descriptor with `pushes` summands and an optimizer spec of `spec` bytes."""
    return HEADER.size + SUMMAND.size * pushes + spec


def encode(descriptor: StepDescriptor) -> UInt8:
    """Serialize a step descriptor into a frame."""
    summands, total, step, spec = *descriptor[:3], descriptor.spec.encode()
    head = HEADER.pack(FACTORS, VERSION, len(spec), len(summands), step.number, total, step.lr, step.weight_decay)
    return np.frombuffer(b"".join([head, *(SUMMAND.pack(*summand) for summand in summands), spec]), np.uint8)


def decode(frame: UInt8) -> StepDescriptor:
    """Parse a step descriptor, or raise FrameError if the frame is malformed."""
    if frame.nbytes < HEADER.size:
        raise FrameError(f"step descriptor: length: expected at least {HEADER.size}, got {frame.nbytes}")
    codec_id, version, spec_bytes, pushes, step, total, lr, decay = HEADER.unpack_from(frame.data)
    for field, expected, got in (
        ("codec", FACTORS, codec_id),
        ("version", VERSION, version),
        ("length", descriptor_bytes(pushes, spec_bytes), frame.nbytes),
    ):
        if expected != got:
            raise FrameError(f"step descriptor: {field}: expected {expected}, got {got}")
    end = frame.nbytes - spec_bytes
    summands = [Summand(*summand) for summand in SUMMAND.iter_unpack(frame.data[HEADER.size : end])]
    return StepDescriptor(summands, total, Step(lr, decay, step), bytes(frame[end:]).decode())
