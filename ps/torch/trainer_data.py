"""The batches of a Hugging Face Trainer, grouped by optimizer step, and the position in them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice
from typing import Any

from ps.torch.sampler import DistributedSampler


class StepBatches:
    """The steps of a loader that `ps` does not shard. It continues a job by reading past the earlier steps.

    Args:
        accumulation: Batches per step.
        length: Batches per epoch, or an upper bound.
        steps_to_skip: Steps that the job has already taken.
    """

    def __init__(self, loader: Any, accumulation: int, length: int, steps_to_skip: int) -> None:
        self._loader, self._accumulation, self._length = loader, accumulation, length
        self.steps_to_skip = steps_to_skip
        self._batches: Iterator[Any] = iter(())
        self._epoch = self._fetched = 0

    def open(self, epoch: int) -> None:
        """Begin to iterate over what remains of an epoch."""
        self._iterate(epoch, self._length)
        while self.steps_to_skip and self.fetch():
            self.steps_to_skip -= 1

    def _iterate(self, epoch: int, length: int | None) -> None:
        if hasattr(self._loader, "set_epoch"):
            self._loader.set_epoch(epoch)
        # Accelerate's wrapper reads one batch ahead. Its random draws would precede a checkpoint that lacks the batch.
        self._batches = islice(getattr(self._loader, "base_dataloader", self._loader), length)
        self._epoch, self._fetched = epoch, 0

    def fetch(self) -> list[Any]:
        """Return the next step's batches, or none at the end of the epoch."""
        batches = list(islice(self._batches, self._accumulation))
        self._fetched += len(batches)
        return batches

    @property
    def has_data(self) -> bool:
        """Whether another epoch would have any batches. It is valid at the end of an epoch."""
        return self._fetched > 0

    @property
    def position(self) -> float:
        """The number of epochs trained so far. It is valid after a step."""
        return self._epoch + self._fetched / self._length

    def steps_left(self, epochs: float) -> int | None:
        """Return the number of steps until `epochs` epochs are trained, or None if it cannot differ from the plan."""
        return None


class ShardedStepBatches(StepBatches):
    """The steps of a loader with a `DistributedSampler`, whose number changes when workers come or go.

    Args:
        unrecorded_steps: Steps that the job has taken according to a checkpoint that records no data position.
    """

    def __init__(self, loader: Any, accumulation: int, sampler: DistributedSampler, unrecorded_steps: int) -> None:
        super().__init__(loader, accumulation, len(loader), 0)
        self._sampler, self._client = sampler, sampler._client
        epochs, steps = divmod(unrecorded_steps, max(self._steps(self._length), 1))
        sampler._derived_cursor = epochs * self._length + steps * accumulation
        sampler._pattern.stride, sampler._restores_position = accumulation, False

    def open(self, epoch: int) -> None:
        self._sampler.set_epoch(epoch)
        self._iterate(epoch, None)

    @property
    def has_data(self) -> bool:
        return self._batches_left(self._epoch + 1) + self._whole_epoch > 0

    @property
    def position(self) -> float:
        whole = max(self._whole_epoch, 1)
        return self._epoch + max(whole - self._batches_left(self._epoch), 0) / whole

    def steps_left(self, epochs: float) -> int | None:
        if (data := self._sampler._data) is None:
            return None
        with self._client.lock:
            data.await_assignment()  # a lost worker's examples may still be added to the last step
        end, whole = math.ceil(epochs), self._steps(self._whole_epoch)
        near = range(self._epoch, min(self._epoch + 2, end))  # these may have been split anew
        steps = sum(self._steps(self._batches_left(epoch)) for epoch in near) + (end - near.stop) * whole
        return max(steps - (end * whole - math.ceil(epochs * whole)), 0)

    def _steps(self, batches: int) -> int:
        return math.ceil(batches / self._accumulation)

    @property
    def _whole_epoch(self) -> int:
        return self._batches_left(self._epoch + 2)

    def _batches_left(self, epoch: int) -> int:
        if (data := self._sampler._data) is None:
            return 0
        return max(data.stream.first_index(epoch + 1) - max(data.stream.first_index(epoch), data.cursor), 0)
