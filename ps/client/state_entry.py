"""Registered worker state, and the points of a training step at which it is captured and restored.

State is restored at the same point of the loop at which it was captured. Whatever the script does before that point,
in its setup code or at the top of its loop, therefore neither overwrites restored state nor happens twice.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple, Protocol


class StepPoint(IntEnum):
    """The points between a tick and the next update that `ps` can observe, in order. Checkpoints store the values."""

    EPOCH_END = 0  # a sampler has reached the end of an epoch
    BATCH = 1  # `ps.data` or a sampler hands out a batch
    FORWARD = 2  # a PyTorch model begins its forward pass
    UPDATE = 3  # the script pushes, steps or ticks


@dataclass(frozen=True)
class StateEntry:
    """One piece of registered worker state.

    Attributes:
        moves_behind: It advances after the tick, so it is captured when the next step begins.
        replicated: It is equal on all workers, so a joining worker may take it from another.
        is_internal: Only `ps` changes it. It is captured and restored once, and only when the whole job resumes.
        cost: Returns the number of bytes that `get` would read, if that can be large even though its result is not.
    """

    get: Callable[[], Any]
    set: Callable[[Any], None]
    moves_behind: bool = False
    replicated: bool = False
    is_internal: bool = False
    cost: Callable[[], int] = int


class SavedState(NamedTuple):
    """One worker's state at one moment.

    Attributes:
        origin: Where it comes from, for messages.
        is_file: It is from a checkpoint, so the script may have been edited since.
        is_approximate: It was captured while the worker was blocked somewhere between two updates.
    """

    entries: Mapping[str, Any]
    clock: int
    point: StepPoint
    origin: str
    is_file: bool = False
    is_approximate: bool = False


class SetupObserver(Protocol):
    """A framework wrapper's part in restoring state."""

    def on_setup(self, point: StepPoint, is_restore: bool) -> None:
        """Handle a point of the process's first step. `is_restore` means that saved state was just applied again."""

    def end_setup(self) -> None:
        """Release the saved state, because the first step has ended."""
