"""The end of data epochs, which need not wait for the slowest workers (Project Adam, OSDI 2014)."""

from __future__ import annotations

import math

from ps.controller.core.context import ControllerContext
from ps.messages import EpochDone, EpochEnd, ExamplesSkipped
from ps.types import worker_peer


class DataEpochs:
    """The job's current data epoch, which ends once the fraction `share` of the live workers has finished it."""

    def __init__(self, context: ControllerContext, share: float) -> None:
        self._context, self._share = context, share
        self.ended = -1  # the last epoch that has ended
        self.skipped: dict[int, int] = {}  # epoch -> number of skipped examples
        context.worker_handlers |= {EpochDone: self._on_epoch_done, ExamplesSkipped: self._on_skipped}

    def end_if_finished(self) -> None:
        """Tell the workers if enough of them have finished another epoch."""
        members = self._context.members
        needed = max(math.ceil(self._share * len(members.live)), 1)
        if (epoch := members.epoch_finished_by(needed)) > self.ended:
            self.ended = epoch
            for rank in members.live:
                self._context.post(worker_peer(rank), EpochEnd(epoch))

    def _on_epoch_done(self, message: EpochDone) -> None:
        self._context.members.finish_epoch(int(message.worker), message.epoch)
        self.end_if_finished()

    def _on_skipped(self, message: ExamplesSkipped) -> None:
        self.skipped[message.epoch] = self.skipped.get(message.epoch, 0) + message.examples
