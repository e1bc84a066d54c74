"""The final checkpoint that servers write without live workers.

The servers capture what they have committed and report each worker's clock. The controller's own records supply the
data progress. Each worker's state is the one that it wrote when it exited, or else an earlier one.
"""

from __future__ import annotations

from typing import Literal

from ps.controller.core.checkpoint import CheckpointAttempt, CheckpointCoordinator, JobEnding
from ps.controller.core.context import ControllerContext
from ps.controller.core.data_progress import DataProgress
from ps.messages.final_checkpoint import ExitState, FinalCutTaken
from ps.types import PeerId

Cause = Literal["finished", "stop", "error"]  # "stop" includes the loss of workers, and "error" is a script's
Result = Literal["written", "unchanged", "failed"]
ATTEMPTS_MAX = 3  # a failover or a storage error can interrupt an attempt
ROUNDS_APART = 2  # workers that end together are in the same round of local steps, or in adjacent ones
RECENT_LOSS_S = 60.0  # a worker that was dropped earlier than this before the last one is no longer part of the job


class ExitCheckpoint:
    """The collector of the workers' exit states, and the driver of the checkpoint that uses them."""

    def __init__(self, context: ControllerContext, data: DataProgress) -> None:
        self._context, self._members, self._data = context, context.members, data
        self._states: dict[int, ExitState] = {}  # the newest one of each rank
        self._attempt: CheckpointAttempt | None = None
        self._attempts = 0
        self._cause: Cause = "stop"
        self._is_lockstep = self._keeps_open_rounds = False
        self._round_clocks = 1  # between two exchanges of workers that share their rounds
        self._saved_clock = -1  # the highest clock in the job's newest checkpoint
        self._reports: dict[int, FinalCutTaken | None] = {}  # by shard
        context.worker_handlers[ExitState] = self._on_exit_state
        context.peer_handlers[FinalCutTaken] = self._on_cut_taken

    def is_needed(self, checkpoints: CheckpointCoordinator, cause: Cause) -> bool:
        """Return whether the job has progress that is worth another checkpoint."""
        states = {rank: state for rank in self._members if (state := self._current_state(rank)) is not None}
        if any(state.has_diverged for state in states.values()):
            return False
        last = checkpoints.last
        if last is not None and last.is_final:  # only a script that ignores `should_stop` and finishes improves on it
            if not all(rank in states and states[rank].is_between_steps for rank in last.clocks):
                return False
            return any(states[rank].trained_clock > clock for rank, clock in last.clocks.items())
        saved = checkpoints.resumed_clocks if last is None or cause == "finished" else last.clocks
        newest = max(saved.values(), default=0)
        clocks = {rank: member.clock for rank, member in self._members.items() if member.incarnation}
        clocks |= {rank: state.clock for rank, state in states.items()}
        has_lost = any(rank not in states for rank in clocks)  # its last report may be outdated, but it did tick
        return any(clock > saved.get(rank, newest) for rank, clock in clocks.items()) or (has_lost and last is not None)

    def drop_workers(self, keeps_open_rounds: bool) -> None:
        """Have the shards report how far the workers that are still running got in their data."""
        self._keeps_open_rounds = keeps_open_rounds
        for rank in self._members.running():
            self._data.on_process_lost(rank, is_replaced=True)
            self._context.announce_loss(rank, keeps_open_rounds, self._data.awaits_cursor(rank))

    def advance(self, checkpoints: CheckpointCoordinator, cause: Cause) -> Result | None:
        """Start or repeat the attempt if necessary. Return the result once there is one."""
        if checkpoints.is_busy:
            return "failed" if checkpoints.is_finalizer_stalled(self._context.now) else None
        if self._attempt is not None and checkpoints.last is self._attempt:
            return "written"
        if self._attempt is not None and self._attempt.is_redundant:
            return "unchanged"
        if self._attempts == ATTEMPTS_MAX or (self._attempt is not None and self._attempt.is_hopeless):
            return "failed"
        for rank in sorted(self._members) if not self._keeps_open_rounds else ():
            self._context.announce_loss(rank, wait=False)  # every round that a worker has finished is then committed
        self._attempts, self._cause, self._is_lockstep = self._attempts + 1, cause, checkpoints.exact
        self._round_clocks = checkpoints.round_clocks
        saved = checkpoints.resumed_clocks if checkpoints.last is None else checkpoints.last.clocks
        self._saved_clock = max(saved.values(), default=-1)
        self._attempt, shards = checkpoints.start_without_workers(self._context.now)
        self._reports = dict.fromkeys(shards)
        return "failed" if self._attempt is None else None

    def on_peer_returned(self) -> None:
        """Allow all attempts anew. Those that began while a shard was disconnected could not succeed."""
        self._attempts = 0

    def _on_exit_state(self, state: ExitState) -> None:
        self._states[int(state.worker)] = state

    def _current_state(self, rank: int) -> ExitState | None:
        """Return the exit state of a rank's last process."""
        state = self._states.get(rank)
        return state if state is not None and state.incarnation == self._members[rank].incarnation else None

    def _on_cut_taken(self, _: PeerId, report: FinalCutTaken) -> None:
        attempt = self._attempt
        if attempt is None or report.cut != attempt.cut:
            return
        self._reports[report.shard] = report
        reports = [report for report in self._reports.values() if report is not None]
        if len(reports) == len(self._reports):
            self._describe(attempt, reports)

    def _describe(self, attempt: CheckpointAttempt, reports: list[FinalCutTaken]) -> None:
        """Fill in the clocks at which the workers resume, and where their states are."""
        finished = {
            rank: min(report.clock_W[rank] if rank < len(report.clock_W) else 0 for report in reports)
            for rank in self._saved_ranks()
        }
        attempt.clocks = finished
        if self._is_lockstep:
            attempt.clock = committed = min(report.committed for report in reports)
            attempt.clocks = {
                rank: min(clock, committed) if self._round_clocks > 1 else committed for rank, clock in finished.items()
            }
            # The newest checkpoint may hold unsent local steps, which this one would lack.
            attempt.is_redundant = committed <= self._saved_clock and self._cause != "finished"
        is_whole = all(report.is_whole for report in reports)
        is_exact = not self._is_lockstep or (is_whole and len({report.committed for report in reports}) == 1)
        if self._is_lockstep and not self._keeps_open_rounds and self._cause != "finished":
            is_exact = is_exact and len(set(finished.values())) == 1
        ending = attempt.ending = JobEnding(self._cause)
        for rank, clock in attempt.clocks.items():
            state = self._current_state(rank)
            if state is not None and state.name and state.is_between_steps and state.clock == clock:
                ending.exact_ranks.add(rank)
            elif state is None or not state.is_stateless:
                is_exact = False
            if rank in self._states and self._states[rank].name:
                ending.files[rank] = self._states[rank].name, self._states[rank].clock
        trained = self._trained_clocks(attempt.clocks)
        on_servers = dict.fromkeys(finished, attempt.clock) if self._is_lockstep else finished
        ending.is_exact, ending.trained_clocks = is_exact, {} if trained == on_servers else trained

    def _trained_clocks(self, clocks: dict[int, int]) -> dict[int, int]:
        """Return the clock at which each script resumes, given the servers' `clocks`.

        A worker that closes in mid-round sends its local steps at once, which moves its clock to the end of the round.
        """
        states = {rank: state for rank in clocks if (state := self._current_state(rank)) is not None}
        trained = clocks | {
            rank: min(clocks[rank], state.trained_clock)
            for rank, state in states.items()
            if self._is_lockstep or state.clock > state.trained_clock
        }
        if not self._is_lockstep:
            return trained
        fastest = max(trained.values(), default=0)
        recent = {
            rank: clock for rank, clock in trained.items() if clock >= fastest - ROUNDS_APART * self._round_clocks
        }
        if self._round_clocks == 1 or not self._data.can_resume_at_own_clocks(
            recent.keys(), recent.keys() & states.keys()
        ):
            return dict.fromkeys(trained, fastest)
        return dict.fromkeys(trained, min(recent.values())) | recent  # the job had continued without the others

    def _saved_ranks(self) -> list[int]:
        """Return the ranks that belong to the job. As in any checkpoint, the others resume like new workers."""
        joined = {rank: member for rank, member in self._members.items() if member.incarnation}
        since = max(member.last_seen for member in joined.values()) - RECENT_LOSS_S
        return [
            rank
            for rank, member in sorted(joined.items())
            if member.state != "lost" or (self._cause != "finished" and member.last_seen >= since)
        ]
