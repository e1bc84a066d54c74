"""The one path on which every job ends, and the final checkpoint that it writes.

A graceful stop first lets the workers reach a cut, and tells them to stop only once all have captured their state, so
they stop exactly at the checkpoint. In every other case the servers write the checkpoint after the workers have gone;
see `ps.controller.core.exit_checkpoint`.

A shared round of local steps can take longer than a preemption notice. An urgent stop therefore waits only briefly for
its end, then cuts it at a common clock, and finally stops the workers wherever they are.
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

from ps.controller.core.checkpoint import FINAL_CHECKPOINT_TIMEOUT_S, CheckpointCoordinator
from ps.controller.core.context import ControllerContext
from ps.controller.core.data_progress import DataProgress
from ps.controller.core.exit_checkpoint import Cause, ExitCheckpoint
from ps.messages import Stop
from ps.messages.final_checkpoint import WriteProgress
from ps.types import PeerId, worker_peer

FINALIZE_POLL_S = 0.05  # polling interval while a checkpoint's manifest is written in the background
STOP_WAIT_S = 10.0  # time to reach the cut, or to exit after a failure; schedulers often kill 30 s after SIGTERM
ROUND_WAIT_S = 5.0  # additional time in which an urgent stop waits for the end of a shared round

FinalState = Literal["pending", "written", "unchanged", "failed"]


class StopRequest(NamedTuple):
    """The arguments of `ControllerContext.stop`."""

    reason: str
    failed: bool
    culprit: PeerId | None = None


class Shutdown:
    """The state machine that ends a job. Call `advance` after every event.

    Args:
        timeout_s: Time for workers to exit after a graceful stop. The final checkpoint then goes without them.
    """

    def __init__(self, context: ControllerContext, data: DataProgress, timeout_s: float) -> None:
        self._context, self._members, self._data, self._timeout_s = context, context.members, data, timeout_s
        self.checkpoints: CheckpointCoordinator | None = None
        self.exit_checkpoint = ExitCheckpoint(context, data)
        self.request: StopRequest | None = None  # a stop that waits, or has waited, for the workers to reach a cut
        self._cause: Cause = "stop"
        self._is_ending = self._has_told_workers = self._has_dropped = self._was_busy = False
        self._cut_deadline = -math.inf  # until then, the stop waits for the cut
        self._is_urgent = False
        self._round_deadline = math.inf  # until then, an urgent stop waits for the end of the round
        self._exit_deadline = math.inf  # until then, the final checkpoint waits for running workers
        self._write_deadlines: dict[PeerId, float] = {}  # of the peers that have reported a write
        self._result: FinalState | None = None  # of the checkpoint without workers, once that is decided
        context.peer_handlers[WriteProgress] = self._on_write_progress

    @property
    def is_ending(self) -> bool:
        """Whether the job has stopped, has been asked to stop, or has no work left."""
        return self._is_ending or self._context.stopped is not None

    @property
    def final_checkpoint(self) -> FinalState | None:
        """The state of the final checkpoint, or None while the job runs or if it takes no checkpoints."""
        if self.checkpoints is None or not self._is_ending:
            return None
        last = self.checkpoints.last
        if self._result is None and (self._has_dropped or self.checkpoints.is_busy):
            return "pending"
        return "written" if last is not None and last.is_final else self._result or "pending"

    @property
    def keeps_open_rounds(self) -> bool:
        """Whether a failure must not let the servers commit a round without the failed worker's push."""
        return self.checkpoints is not None and self.checkpoints.exact and not self._data.records

    # Events

    def stop_at_cut(self, request: StopRequest, is_urgent: bool = True) -> None:
        """Stop the job once its workers have captured a final checkpoint. An earlier request takes precedence.

        Args:
            is_urgent: The processes may soon be killed, so the stop must not wait for a long round.
        """
        checkpoints, now = self.checkpoints, self._context.now
        if checkpoints is None:
            self._context.stop(*request)
            return
        if self.request is None and not self.is_ending:
            self.request, self._cut_deadline = request, now + self._cut_wait_s(checkpoints)
            checkpoints.request_final(now, stops_job=True)
        if is_urgent and checkpoints.has_shared_rounds and not self._is_urgent and now < self._cut_deadline:
            self._is_urgent, self._round_deadline = True, now + ROUND_WAIT_S
            self._cut_deadline = self._round_deadline + STOP_WAIT_S

    def _cut_wait_s(self, checkpoints: CheckpointCoordinator) -> float:
        """Return how long workers may take to reach the cut, or in a shared round to take their next step."""
        return max(STOP_WAIT_S, self._timeout_s) if checkpoints.has_shared_rounds else STOP_WAIT_S

    def on_clock(self) -> None:
        """Keep waiting for a shared round that advances, unless the stop is urgent."""
        checkpoints, now = self.checkpoints, self._context.now
        if (
            checkpoints is not None
            and checkpoints.has_shared_rounds
            and not self._is_urgent
            and now < self._cut_deadline
        ):
            self._cut_deadline = now + self._cut_wait_s(checkpoints)

    def fail(self, reason: str, culprit: PeerId | None = None, is_script_error: bool = False) -> None:
        """Stop the job at once as failed."""
        if self.request is not None and not (is_script_error or self._members.live):
            self._context.stop(*self.request)  # whatever caused the request has probably ended the workers too
        self._cut_deadline = -math.inf
        if is_script_error:
            self._cause = "error"
        self._context.stop(reason, True, culprit, drops_lost=not self.keeps_open_rounds)

    def on_worker_exit(self) -> None:
        """Stop waiting for the cut, which a departed worker cannot reach. A shared round is still finished."""
        if self.checkpoints is None or not self.checkpoints.has_shared_rounds:
            self._cut_deadline = -math.inf

    def on_server_lost(self) -> None:
        """Give up the final checkpoint, because some slices no longer exist."""
        if self.checkpoints is not None and self._result is None:
            self.checkpoints.close(abandon=True)
            self._result = "failed"

    def _on_write_progress(self, sender: PeerId, _: WriteProgress) -> None:
        if self.checkpoints is not None:
            self.checkpoints.on_write_progress(self._context.now)
        self._write_deadlines[sender] = self._context.now + FINAL_CHECKPOINT_TIMEOUT_S

    @property
    def _workers_deadline(self) -> float:
        """The time until which running workers are waited for. One that is writing its state gets longer."""
        peers = [] if self._has_dropped else [self._members[rank].peer for rank in self._members.running()]
        return max([self._exit_deadline, *(self._write_deadlines.get(peer, -math.inf) for peer in peers if peer)])

    def next_timer(self) -> float:
        """Return when `advance` must run even if no event arrives."""
        if self.checkpoints is None or not self._is_ending or self._result is not None:
            return math.inf
        if self._was_busy:  # the finalizer runs in another thread, so its end is no event
            return self._context.now + FINALIZE_POLL_S
        awaits_cut = self.request is not None and not self._has_told_workers
        deadline = min(self._round_deadline, self._cut_deadline) if awaits_cut else self._workers_deadline
        return min(deadline if deadline > self._context.now else math.inf, self.checkpoints.next_timer())

    def advance(self) -> None:
        """Take the steps of the shutdown that have become possible."""
        context = self._context
        is_done = not self._members.live and bool(self._members.states["done"])
        if not (self.is_ending or self.request or is_done):
            return
        if not self.is_ending and self.request is None and self._cause != "error":
            self._cause = "finished"
        self._is_ending = True
        self._was_busy = self.checkpoints is not None and self.checkpoints.is_busy
        if self.request is not None and not self._has_told_workers:
            self._stop_workers(self.request)
        is_over = context.stopped is not None or self._has_told_workers or is_done
        if is_over and self.checkpoints is not None and self._result is None:
            self._result = self._advance_checkpoint(self.checkpoints)
        if self.final_checkpoint != "pending" and (is_done or self._has_told_workers):
            context.stop(*self.request or StopRequest("all workers are done", False))

    def _stop_workers(self, request: StopRequest) -> None:
        """Pass the request on once the workers are at the cut, or cannot be waited for any longer."""
        context, checkpoints = self._context, self.checkpoints
        assert checkpoints is not None
        if context.now >= self._round_deadline:
            self._round_deadline = math.inf
            if all(record.static is not None for record in self._data.records.values()):  # leases cannot be taken back
                checkpoints.cut_open_round(context.now)
        if (checkpoints.is_capturing or checkpoints.trails_departed_worker) and context.now < self._cut_deadline:
            return
        self._has_told_workers = True
        if not request.failed or (checkpoints.is_busy and not checkpoints.is_capturing) or context.stopped is not None:
            context.stop(*request)
            return
        for rank in self._members.running():  # a failure would interrupt their steps, so it follows the checkpoint
            context.post(worker_peer(rank), Stop(request.reason, False))

    def _advance_checkpoint(self, checkpoints: CheckpointCoordinator) -> FinalState | None:
        """Wait for the workers and any checkpoint in progress, then write one without workers. Return its result."""
        now, stopped = self._context.now, self._context.stopped
        failed = stopped is not None and stopped.failed
        if self._exit_deadline == math.inf:
            self._exit_deadline = now + (min(STOP_WAIT_S, self._timeout_s) if failed else self._timeout_s)
        if failed or self.request is None:
            checkpoints.close()
        if not self._has_dropped:
            if self._members.states["running"] and now < self._workers_deadline:
                return None
            checkpoints.close()
            for rank in self._members.running():
                checkpoints.on_worker_exit(rank)
            if checkpoints.is_busy:
                return "failed" if checkpoints.is_finalizer_stalled(now) else None
            if not self.exit_checkpoint.is_needed(checkpoints, self._cause):
                return "unchanged"
            self._has_dropped, self._exit_deadline = True, now + self._timeout_s
            self.exit_checkpoint.drop_workers(self.keeps_open_rounds and failed)
        if any(map(self._data.awaits_cursor, self._members)):
            return None if now < self._exit_deadline else "failed"
        return self.exit_checkpoint.advance(checkpoints, self._cause)
