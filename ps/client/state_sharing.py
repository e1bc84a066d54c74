"""Giving replicated state to others: to joining workers on request, and, from the chief, to readers and `--save`."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from ps.checkpoint.state_encoding import pack_entry, pack_state
from ps.checkpoint.state_names import MODEL_PREFIX
from ps.client.state_entry import StateEntry, StepPoint
from ps.client.state_sources import MOMENT
from ps.errors import ConfigError
from ps.messages.state_transfer import StateAvailable
from ps.types import CONTROLLER, WorkerId
from ps.worker.io.feature_hooks import FeatureHooks
from ps.worker.ops.state_transfer import StateTransfer
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

PUBLISH_S = 5.0  # interval at which the chief publishes; it also does so whenever the clock has doubled
PUBLISHED_BYTES_MAX = 4 << 20  # a larger entry is published only at the end, and only if it is part of the model
OMITTED = "ps.omitted"  # the entry that lists the model entries that a snapshot lacks


class StateSharing:
    """The sender of snapshots of one worker's replicated state.

    Attributes:
        pushing_clock: The clock of the blocking `push_pull` call in progress, if any. The script has not run since
            that push, so its state is still that of this clock.
    """

    def __init__(self, worker: Worker, transfer: StateTransfer, states: Mapping[str, StateEntry]) -> None:
        self._worker, self._transfer, self._states = worker, transfer, states
        self.pushing_clock: int | None = None
        self.is_active = False  # setup has ended, and there is replicated state
        self.is_publishing = False  # a periodic snapshot is being captured, which must be cheap
        self._large: set[str] = set()
        self._publish_at, self._publish_clock = 0.0, 0

    def start(self) -> None:
        """Offer this worker's replicated state, if it has any. Call it when setup has ended."""
        worker = self._worker
        if not self.is_active and any(entry.replicated for entry in self._states.values()):
            self.is_active = True
            worker.features.enable(FeatureHooks(before_wait=self._serve_while_blocked))
            worker.post(CONTROLLER, StateAvailable(WorkerId(worker.rank), worker.incarnation))

    def publish_soon(self) -> None:
        """Publish at the next update, because state has changed in a way that cannot be extrapolated."""
        self._publish_clock = 0

    def on_update(self) -> None:
        """Serve joining workers and publish if due. Call it before the script's update."""
        worker, clock = self._worker, self._worker.session.clock
        if self._transfer.wanted:
            self._serve(clock, StepPoint.UPDATE)
        if self._is_publisher and (clock >= self._publish_clock or worker.driver.now() >= self._publish_at):
            self._publish_at, self._publish_clock = worker.driver.now() + PUBLISH_S, 2 * clock + 1
            self.is_publishing = True
            try:
                self._transfer.upload(self._snapshot(clock, StepPoint.UPDATE, is_periodic=True))
            finally:
                self.is_publishing = False

    def finish(self, timeout_s: float) -> None:
        """Publish the chief's whole model, and complete all uploads. Call it when training has ended."""
        if self._is_publisher and any(name.startswith(MODEL_PREFIX) for name in self._states):
            self._large = {name for name in self._large if not name.startswith(MODEL_PREFIX)}
            snapshot = self._snapshot(self._worker.session.clock, StepPoint.BATCH, is_final=True)
            self._transfer.upload(snapshot, is_final=True)
        self._transfer.drain(timeout_s)

    @property
    def _is_publisher(self) -> bool:
        worker = self._worker
        return worker.rank // worker.config.parts == worker.chief // worker.config.parts

    def _serve_while_blocked(self) -> None:
        if self._transfer.wanted:
            is_pushing = self.pushing_clock is not None
            clock = self._worker.session.clock if self.pushing_clock is None else self.pushing_clock
            self._serve(clock, StepPoint.UPDATE if is_pushing else StepPoint.BATCH)

    def _serve(self, clock: int, point: StepPoint) -> None:
        """Answer the requests that this clock satisfies. In lockstep, a worker that is behind catches up unaided."""
        transfer, is_lockstep = self._transfer, self._worker.session.is_lockstep
        due = [request for request in transfer.wanted if request.clock <= clock or not is_lockstep]
        transfer.wanted = [request for request in transfer.wanted if request not in due]
        if due:
            snapshot = self._snapshot(clock, point)
            for request in due:
                transfer.upload(snapshot, request.joiner)

    def _snapshot(self, clock: int, point: StepPoint, is_periodic: bool = False, is_final: bool = False) -> bytes:
        packed, omitted = {MOMENT: pack_entry(MOMENT, [clock, int(point), self._worker.rank])}, []
        for name, entry in list(self._states.items()):
            is_model = name.startswith(MODEL_PREFIX)
            is_limited = is_periodic or (is_final and not is_model)
            if entry.replicated and not (is_limited and (entry.is_costly or name in self._large)):
                try:
                    packed[name] = pack_entry(name, entry.get())
                except ConfigError as error:  # only a joining worker is affected, and it reports what it lacks
                    log.debug("worker %d: Cannot share state: %s", self._worker.rank, error)
                if is_limited and len(packed.get(name, b"")) > PUBLISHED_BYTES_MAX:
                    self._large.add(name)
                    del packed[name]
            if is_model and name not in packed:
                omitted.append(name)
        return pack_state(packed | {OMITTED: pack_entry(OMITTED, omitted)})
