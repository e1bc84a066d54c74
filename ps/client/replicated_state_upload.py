"""Giving replicated state to others: to joining workers on request, and, from the chief, to readers and `--save`."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Iterable, Mapping
from typing import TypeAlias

from ps.checkpoint.state_encoding import pack_entry, pack_states
from ps.checkpoint.worker_state_keys import MODEL_PREFIX, MOMENT
from ps.client.state_entry import StateEntry, StepPoint
from ps.errors import ConfigError
from ps.messages.state_transfer import StateAvailable
from ps.types import CONTROLLER, WorkerId
from ps.worker.io.feature_hooks import FeatureHooks
from ps.worker.ops.state_transfer import StateTransfer
from ps.worker.runtime import Worker

log = logging.getLogger("ps")

PUBLISH_S = 5.0  # interval at which the chief publishes; it also does so whenever the clock has doubled
SMALL_BYTES_MAX = 4 << 20  # a larger entry is captured only for a joining worker or, as part of the model, at the end
HISTORY_BYTES_MAX, HISTORY_LENGTH_MAX = 32 << 20, 1024
HISTORY_TIME_SHARE = 0.005  # of the training time, at most
CAPTURE_S_MIN = 4e-4  # about what a small PyTorch model's capture takes; in virtual time it would otherwise be free
CATCH_UP_CLOCKS = 16  # a worker that is this close behind a joiner serves it once it has reached the joiner's clock
OMITTED = "ps.omitted"  # the entry that lists the model entries that a published snapshot lacks

PackedState: TypeAlias = dict[str, bytes]


class StateSharing:
    """The sender of one worker's replicated state.

    A restarted worker is usually behind its peers. So that it gets the state of its own clock, each worker keeps a
    history of its small entries, one for each exchange with the servers if that is cheap enough.

    Attributes:
        pushing_clock: The clock of the blocking `push_pull` call in progress, if any. The script has not run since
            that push, so its state is still that of this clock.
    """

    def __init__(self, worker: Worker, transfer: StateTransfer, states: Mapping[str, StateEntry]) -> None:
        self._worker, self._transfer, self._states = worker, transfer, states
        self.pushing_clock: int | None = None
        self.is_active = False  # setup has ended, and there is replicated state
        self.is_routine = False  # the capture in progress recurs during training, so it must be cheap
        self.publishes_model = True  # at the end, for readers and `--save`
        self._large: set[str] = set()
        self._history: deque[tuple[int, PackedState]] = deque()
        self._history_bytes, self._history_at = 0, 0.0
        # A simulated job that waits for restarts keeps every clock, so that they are exact however short its steps are.
        self._capture_s_min = 0.0 if worker.config.on_worker_loss == "wait" else CAPTURE_S_MIN
        self._capture_s = math.inf  # the duration of the latest capture for the history
        self._clock = -1  # of the last point
        self._publish_at, self._publish_clock = 0.0, 0

    def start(self) -> None:
        """Offer this worker's replicated state, if it has any. Call it when setup has ended."""
        worker = self._worker
        if not self.is_active and any(entry.replicated for entry in self._states.values()):
            self.is_active = True
            worker.features.enable(FeatureHooks(before_wait=self._serve_while_blocked))
            worker.post(CONTROLLER, StateAvailable(WorkerId(worker.rank), worker.incarnation))

    def suspend(self) -> None:
        """Stop offering state that an outage has outdated, until the next `start`."""
        if self.is_active:
            self._worker.features.disable(FeatureHooks(before_wait=self._serve_while_blocked))
        self.is_active, self._history_bytes = False, 0
        self._history.clear()
        self._transfer.cancel_uploads()

    def remember_start(self, point: StepPoint) -> None:
        """Record the state that this process has just restored, which a restarted peer may need for the same clock."""
        clock = self._worker.session.clock
        if point is StepPoint.BATCH or not self._history or self._history[-1][0] != clock:
            self._history.clear()
            self._history_bytes = 0
            self._remember(clock, self._capture_small(clock, point))

    def publish_soon(self) -> None:
        """Publish at the next clock, because state has changed in a way that cannot be extrapolated."""
        self._publish_clock = 0

    def on_point(self, point: StepPoint) -> None:
        """At the first point of each clock, record the state, publish it if due, and serve joining workers."""
        worker, clock = self._worker, self._worker.session.clock
        if clock == self._clock:
            return
        self._clock, now = clock, worker.driver.now()
        publishes = (clock >= self._publish_clock or now >= self._publish_at) and self._is_publisher
        if publishes or (now >= self._history_at and not clock % worker.session.cadence.stretch):
            state = self._capture_small(clock, point)
            self._remember(clock, state)
            previous_s, self._capture_s = self._capture_s, max(worker.driver.now() - now, self._capture_s_min)
            # Use the shorter of the last two captures, so that one slow capture leaves no gap in the history.
            self._history_at = now + min(previous_s, self._capture_s) / HISTORY_TIME_SHARE
            if publishes:
                self._publish_at, self._publish_clock = now + PUBLISH_S, 2 * clock + 1
                self._publish(state)
        if self._transfer.wanted:
            self._serve(clock, point)
        if self._transfer.is_model_wanted:
            self._serve_model()

    def finish(self, timeout_s: float) -> None:
        """Publish the chief's whole model, and complete all uploads. Call it when training has ended."""
        if self._is_publisher and self.publishes_model and (model := self._model_entries):
            state = self._capture_small(self._worker.session.clock, StepPoint.BATCH)
            self._publish(state | self._capture(name for name in model if name not in state), is_final=True)
        self._transfer.drain(timeout_s)

    @property
    def _is_publisher(self) -> bool:
        worker = self._worker
        return worker.rank // worker.config.parts == worker.chief // worker.config.parts

    @property
    def _model_entries(self) -> list[str]:
        return [name for name in self._states if name.startswith(MODEL_PREFIX)]

    def _publish(self, state: PackedState, is_final: bool = False) -> None:
        omitted = [name for name in self._model_entries if name not in state]
        self._transfer.upload(pack_states([state | {OMITTED: pack_entry(OMITTED, omitted)}]), is_final=is_final)

    def _remember(self, clock: int, state: PackedState) -> None:
        self._history.append((clock, state))
        self._history_bytes += sum(map(len, state.values()))
        while self._history_bytes > HISTORY_BYTES_MAX or len(self._history) > HISTORY_LENGTH_MAX:
            self._history_bytes -= sum(map(len, self._history.popleft()[1].values()))

    # ---- serving ----------------------------------------------------------------------------------------------------

    def _serve_model(self) -> None:
        worker, self._transfer.is_model_wanted = self._worker, False
        state = self._moment(worker.session.clock, StepPoint.BATCH) | self._capture(self._model_entries)
        self._transfer.upload(pack_states([state]), worker.rank)

    def _serve_while_blocked(self) -> None:
        if self._transfer.is_model_wanted:
            self._serve_model()
        if not self._transfer.wanted:
            return
        if self.pushing_clock is None:
            self._serve(self._worker.session.clock, StepPoint.BATCH, is_approximate=True)
        else:
            self._serve(self.pushing_clock, StepPoint.UPDATE)

    def _serve(self, clock: int, point: StepPoint, is_approximate: bool = False) -> None:
        """Answer joining workers with the state that is closest to their clocks."""
        transfer = self._transfer
        due = [request for request in transfer.wanted if not clock < request.clock <= clock + CATCH_UP_CLOCKS]
        transfer.wanted = [request for request in transfer.wanted if request not in due]
        for request in due:
            closest, earlier = min(self._history, key=lambda item: abs(item[0] - request.clock), default=(clock, {}))
            if abs(closest - request.clock) > abs(clock - request.clock):
                earlier = {}
            names = [name for name, entry in self._states.items() if entry.replicated and name not in earlier]
            current = self._moment(clock, point, is_approximate) | self._capture(names)
            transfer.upload(pack_states([earlier, current] if earlier else [current]), request.joiner)

    # ---- capturing --------------------------------------------------------------------------------------------------

    def _moment(self, clock: int, point: StepPoint, is_approximate: bool = False) -> PackedState:
        return {MOMENT: pack_entry(MOMENT, [int(clock), int(point), self._worker.rank, is_approximate])}

    def _capture_small(self, clock: int, point: StepPoint) -> PackedState:
        entries = [(name, entry) for name, entry in self._states.items() if entry.replicated]
        self.is_routine = True
        try:
            state = self._capture(n for n, entry in entries if n not in self._large and entry.cost() <= SMALL_BYTES_MAX)
        finally:
            self.is_routine = False
        self._large.update(name for name, packed in state.items() if len(packed) > SMALL_BYTES_MAX)
        return self._moment(clock, point) | {name: packed for name, packed in state.items() if name not in self._large}

    def _capture(self, names: Iterable[str]) -> PackedState:
        state = {}
        for name in names:
            try:
                state[name] = pack_entry(name, self._states[name].get())
            except ConfigError as error:  # only a joining worker is affected, and it reports what it lacks
                log.debug("worker %d: Cannot share state: %s", self._worker.rank, error)
        return state
