"""Measuring which batches are part of a trained model, and with which settings they were trained.

Every model under test has a `probe` parameter that starts at zero. Each batch that any worker computes gets a new
column, the *ticket*, and adds a gradient only to that column. A column of the final model is therefore nonzero exactly
if that batch reached the model and was not rolled back, whatever the optimizer, the learning rate and the number of
workers in the mean. The journal, which is never rolled back, maps tickets to examples.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import ps

PROBE_SHAPE = (2, 1024)  # each row is a slice, so that a batch that reached only one shard or fragment is noticed
PROBE_RULE = {"match": "*probe", "slice_elements": 1024, "push_compression": "none", "pull_compression": "none"}


@dataclass
class Batch:
    """One computed batch. `settings` are values that depend only on `epoch` if it is set, and otherwise on `clock`."""

    examples: list[int]
    rank: int
    clock: int
    epoch: int | None
    settings: dict[str, float]


@dataclass
class Recorder:
    """One worker process's access to the job's journal, in which a batch's key is its ticket."""

    client: ps.Client
    journal: dict[int, Batch]
    first_ticket: int = 0
    awaiting_step: list[Batch] = field(default_factory=list)


RECORDER: ContextVar[Recorder] = ContextVar("recorder")


def take_ticket(examples: Iterable[Any], epoch: int | None = None, **settings: Any) -> int:
    """Record a batch of the calling worker and return its column of the probe."""
    recorder = RECORDER.get()
    ticket, client = recorder.first_ticket + len(recorder.journal), recorder.client
    assert ticket < PROBE_SHAPE[1], "The job computed far more batches than its data holds."
    numbers = {name: float(value) for name, value in settings.items()}
    batch = recorder.journal[ticket] = Batch([int(i) for i in examples], client.rank, client.clock, epoch, numbers)
    recorder.awaiting_step.append(batch)
    return ticket


def record_rates(optimizer: Any, *_: Any) -> None:
    """Add the learning rates to the batches of this step. Register it as a global PyTorch optimizer step pre-hook."""
    batches = RECORDER.get().awaiting_step
    while batches:
        batches.pop().settings |= {f"lr{i}": float(group["lr"]) for i, group in enumerate(optimizer.param_groups)}
