"""Synchronous aggregation: one combined update per slice and round, once a quorum of workers has finished it."""

from __future__ import annotations

from collections.abc import Callable, Collection

import numpy as np

from ps.consistency import Consistency, Gather
from ps.messages import PushStatus
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Commit, Contribution, PendingPushes, PushRefused, Record

Round = dict[int, list[Contribution]]  # worker -> its pushes in this round


class SyncCommitter:
    """The committer for synchronous consistency models, which tracks the open rounds of every slice.

    A round is numbered by the version that its commit starts from. A worker has finished round `r` of a slice when its
    entry in `done_WS` exceeds `r`. This state is not replicated: a new primary starts with empty rounds, and workers
    resend their pushes.
    """

    def __init__(self, ledger: Ledger, model: Consistency, lr: Callable[[int], float]) -> None:
        self.ledger, self.model, self.lr = ledger, model, lr
        self.admitted_WS = [last_S.copy() for last_S in ledger.last_seq_WS]  # last sequence number admitted
        self.blocked: set[int] = set()  # workers that are waiting for others, for example at a barrier
        self.held: set[int] = set()  # workers that are waiting for a checkpoint
        # oldest round that accepts pushes: the version, plus 1 while a commit is in flight
        self.open_S = ledger.version_S.copy()
        self.rounds: list[dict[int, Round]] = [{} for _ in ledger.ids_S]
        # pushes to refuse once the commit in flight completes
        self.late: list[list[tuple[int, int]]] = [[] for _ in ledger.ids_S]
        self.in_flight: dict[int, Commit] = {}  # by slice: the commit that has started but is not in the ledger yet
        gather = self.gather
        self.clocks, self.by_clock = gather.clocks, gather.by == "clock"
        self.shift_S = self._shift_E(ledger.ids_S)  # offset of each slice's round boundaries, in clocks
        self.done_WS = [self._done_S(clock_S) for clock_S in ledger.clock_WS]
        self.changed = True  # membership or slices changed, so every round must be rechecked
        self._quorum = gather.quorum
        self._delivered_S: list[int] = []  # number of awaited workers that have finished the open round
        self._complete: set[int] = set()  # slices whose open round the quorum has finished
        self._committed, self._lagging = 0, set[int]()  # cache for `committed`, and the slices that limit it
        self._recount_delivered()

    @property
    def gather(self) -> Gather:
        """The consistency model's quorum rule for the current number of live workers."""
        decision = self.model.commit(max(self.ledger.live, 1))
        assert isinstance(decision, Gather)
        return decision

    def _shift_E(self, slice_ids: list[int]) -> list[int]:
        shift_E: list[int] = self.model.cadence.shift_E(np.array(slice_ids, np.int64)).tolist()
        return shift_E

    def _done_S(self, clock_S: list[int]) -> list[int]:
        """Convert finished clocks to finished rounds, per slice."""
        return [(clock + shift) // self.clocks for clock, shift in zip(clock_S, self.shift_S, strict=True)]

    # ---- slices and members -----------------------------------------------------------------------------------------

    def add_slices(self, count: int) -> None:
        first = len(self.rounds)
        self.shift_S = self._shift_E(self.ledger.ids_S)
        for admitted_S, done_S, clock_S in zip(self.admitted_WS, self.done_WS, self.ledger.clock_WS, strict=True):
            admitted_S += [0] * count
            done_S += self._done_S(clock_S)[first:]
        self.open_S += self.ledger.version_S[first:]  # existing slices may have commits in flight
        self.rounds.extend({} for _ in range(count))
        self.late.extend([] for _ in range(count))
        self._lagging.clear()
        self._recount_delivered()

    def initial_slice_state(self, slice_E: list[int], clock_W: list[int]) -> tuple[list[int], list[list[int]]]:
        """Return the initial versions of new slices, given by id, and each worker's clock on them."""
        live = [clock for clock, is_live in zip(clock_W, self.ledger.live_W, strict=True) if is_live]
        min_clock, shift_E = min(live, default=0) if self.by_clock else 0, self._shift_E(slice_E)
        start_E = [(min_clock + shift) // self.clocks for shift in shift_E]
        clock_E = [max(start * self.clocks - shift, 0) for start, shift in zip(start_E, shift_E, strict=True)]
        return start_E, [clock_E.copy() for _ in clock_W]

    def ensure_rank(self, worker: int) -> None:
        """Extend the per-worker state to cover every rank in the ledger."""
        while len(self.done_WS) < len(self.ledger.last_seq_WS):
            self.admitted_WS.append([0] * len(self.rounds))
            self.done_WS.append([0] * len(self.rounds))

    def joining_clock_S(self) -> list[int]:
        """Return a joining worker's clock on each slice: the first clock of the open round."""
        return self._first_clock_S(self.open_S)

    def join(self, worker: int) -> None:
        self.done_WS[worker] = list(map(max, self.done_WS[worker], self.open_S))  # keep the rounds it had finished
        self.blocked.discard(worker)
        if self.ledger.live == 1:
            self._recount_delivered()
        else:
            self._add_delivered(worker, 1)

    def leave(self, worker: int) -> None:
        """Stop counting a departed worker toward the quorum."""
        if not self.ledger.live:
            self._recount_delivered()
        else:
            self._add_delivered(worker, -1)

    def set_blocked(self, worker: int, blocked: bool) -> None:
        """Record whether a worker is blocked on other workers and therefore cannot push."""
        if blocked:
            self.blocked.add(worker)
        else:
            self.blocked.discard(worker)

    def _awaited_rows(self, exclude: Collection[int] = ()) -> list[list[int]]:
        """Return each live worker's count of finished rounds per slice. If none is live, departed workers count."""
        live_W, none_live = self.ledger.live_W, not self.ledger.live
        return [done_S for w, done_S in enumerate(self.done_WS) if (live_W[w] or none_live) and w not in exclude]

    def _add_delivered(self, worker: int, sign: int) -> None:
        """Add (`sign` 1) or remove (`sign` -1) a worker's finished rounds in the quorum counts."""
        for index, (done, open_) in enumerate(zip(self.done_WS[worker], self.open_S, strict=True)):
            self._delivered_S[index] += sign * (done > open_)
        self.changed = True

    def _recount_delivered(self) -> None:
        rows = self._awaited_rows()
        self._delivered_S = [sum([done_S[i] > open_ for done_S in rows]) for i, open_ in enumerate(self.open_S)]
        self.changed = True

    # ---- clocks -----------------------------------------------------------------------------------------------------

    def prefix_S(self, worker: int) -> list[int]:
        """Return, per slice, the sequence number up to which the worker's pushes have a result or joined a round."""
        return self.admitted_WS[worker]

    def gate_clock_E(self, worker: int, slices: list[int], clock: int) -> list[int]:
        """Return the worker's clock per slice for the model's gate.

        For version-based rounds, that is its next round.
        """
        if self.by_clock:
            return [clock + self.shift_S[index] for index in slices]
        done_S = self.done_WS[worker]
        return [done_S[index] for index in slices]

    def clock_S(self, worker: int) -> list[int]:
        """Return the number of clocks that the worker has finished on each slice."""
        return self._first_clock_S(self.done_WS[worker])

    def clock_W(self, index: int) -> list[int]:
        """Return the number of clocks that each worker has finished on one slice."""
        return [max(done_S[index] * self.clocks - self.shift_S[index], 0) for done_S in self.done_WS]

    def resume_clock_S(self, worker: int) -> list[int]:
        """Return, per slice, the highest clock at which the worker can resume, given the rounds it has finished."""
        return self._last_exchange_S(self.done_WS[worker])

    @property
    def committed(self) -> int:
        """The clock up to which every slice is committed. No restarted worker needs a version from before it."""
        if not self._lagging:
            last_S = self._last_exchange_S(self.ledger.version_S)
            self._committed = min(last_S)
            self._lagging = {index for index, last in enumerate(last_S) if last == self._committed}
        return self._committed

    def version_E(self, slices: list[int], clock: int) -> list[int]:
        """Return the version of each slice that a worker at `clock` computes on."""
        return [(clock + self.shift_S[index]) // self.clocks for index in slices]

    def checkpoint_ready_E(self, slices: list[int], clock_W: list[int]) -> tuple[list[bool], bool]:
        """Return which slices are exactly at a checkpoint's clock, and whether any slice has overshot it.

        All workers share the checkpoint clock. Version-based rounds are independent of clocks, so a slice is ready
        once nothing that it has gathered awaits a commit.
        """
        if not self.by_clock:
            return [index not in self.in_flight and not self._has_gathered(index) for index in slices], False
        version_E = [self.ledger.version_S[index] for index in slices]
        target_E = self.version_E(slices, max(clock_W, default=0))
        return list(map(int.__eq__, version_E, target_E)), any(map(int.__gt__, version_E, target_E))

    def _has_gathered(self, index: int) -> bool:
        """Return whether a worker, live or not, has finished the slice's open round with a push."""
        open_ = self.open_S[index]
        return any(self.done_WS[worker][index] > open_ for worker in self.rounds[index].get(open_, ()))

    def _first_clock_S(self, round_S: list[int]) -> list[int]:
        """Return the clock at which the given round of each slice begins."""
        return [max(round_ * self.clocks - shift, 0) for round_, shift in zip(round_S, self.shift_S, strict=True)]

    def _last_exchange_S(self, round_S: list[int]) -> list[int]:
        """Return, per slice, the clock of the last exchange before the one that ends the given round."""
        begin = self.clocks - self.clocks // self.model.cadence.fragments
        return [round_ * self.clocks + begin - shift for round_, shift in zip(round_S, self.shift_S, strict=True)]

    # ---- pushes and commits -----------------------------------------------------------------------------------------

    def admit(self, worker: int, index: int, seq: int, base: int, weight: float, clock: int) -> PushStatus | None:
        """Add a push to its round.

        Returns:
            GATHERED if accepted, LATE if the round is over, or None if the refusal must wait for the commit in flight.
        """
        self.admitted_WS[worker][index] = seq
        self.blocked.discard(worker)  # a worker that pushes is no longer blocked
        round_, open_ = (clock + self.shift_S[index]) // self.clocks if self.by_clock else base, self.open_S[index]
        if round_ >= open_:
            push, rounds = Contribution(worker, seq, weight, clock), self.rounds[index]
            rounds.setdefault(round_, {}).setdefault(worker, []).append(push)
            return PushStatus.GATHERED
        if open_ > self.ledger.version_S[index]:
            self.late[index].append((worker, seq))
            return None
        return PushStatus.LATE

    def close_clock(self, worker: int, slices: list[int], clock: int, base_E: list[int]) -> tuple[Record | None, bool]:
        """Close the worker's clock on these slices.

        Returns:
            No log record, and whether the worker missed a version-based round and skips ahead to the open one.
        """
        late, done_S, is_awaited = False, self.done_WS[worker], self.ledger.live_W[worker] or not self.ledger.live
        for index, base in zip(slices, base_E, strict=True):
            open_, before = self.open_S[index], done_S[index]
            if self.by_clock:
                done = (clock + self.shift_S[index]) // self.clocks
            elif base == open_:
                done = open_ + 1
            else:
                done, late = open_, True
            if done > before:
                done_S[index] = done
                if before <= open_ < done and is_awaited:
                    self._delivered_S[index] += 1
                    if self._delivered_S[index] >= self._quorum:
                        self._complete.add(index)
        return None, late

    def start_ready(self) -> list[Commit]:
        """Start and return a commit for every idle, initialized slice whose open round has reached its quorum."""
        if self.changed:
            self.changed, self._quorum = False, self.gather.quorum
            self._complete = {index for index, count in enumerate(self._delivered_S) if count >= self._quorum}
        complete = self._complete
        if (self.blocked or self.held) and not self.by_clock:
            complete = complete | self._complete_without_blocked()
        if not complete:
            return []
        version_S, ready_S = self.ledger.version_S, self.ledger.ready_S
        return [self._start(i) for i in sorted(complete) if self.open_S[i] == version_S[i] and ready_S[i]]

    def _complete_without_blocked(self) -> set[int]:
        """Return the slices whose open round has been finished by every worker that is not blocked or held."""
        awaited = self._awaited_rows(self.blocked | self.held)
        return {
            index
            for index, open_ in enumerate(self.open_S)
            if (self._delivered_S[index] or (self.held and self._has_gathered(index)))
            and all(done_S[index] > open_ for done_S in awaited)
        }

    def on_applied(self, commit: Commit) -> list[PushRefused]:
        """Complete a commit and return refusals for the late pushes that arrived while it was in flight."""
        del self.in_flight[commit.slice]
        self._lagging.discard(commit.slice)
        if not self.late[commit.slice]:
            return []
        late, self.late[commit.slice] = self.late[commit.slice], []
        return [PushRefused(worker, commit.slice, seq, commit.version) for worker, seq in late]

    def discard(self, worker: int) -> list[int]:
        """Drop the worker's pushes in rounds it has not finished. Returns the last sequence number kept per slice."""
        kept_S, done_S = self.admitted_WS[worker], self.done_WS[worker]
        for index, rounds in enumerate(self.rounds):
            for round_, entries in rounds.items():
                if round_ >= done_S[index]:
                    kept_S[index] -= len(entries.pop(worker, ()))
        return kept_S.copy()

    def ahead(self, worker: int) -> list[tuple[int, int]]:
        """Return an empty list: synchronous models never apply a push before its clock is finished."""
        return []

    def _start(self, index: int) -> Commit:
        round_, ledger = self.open_S[index], self.ledger
        self.open_S[index] = round_ + 1
        entries = self.rounds[index].pop(round_, {})
        done_W = [done_S[index] for done_S in self.done_WS]
        finished = tuple([worker for worker, done in enumerate(done_W) if done > round_])
        ahead = [worker for worker in finished if done_W[worker] > round_ + 1]
        self._delivered_S[index] = sum([ledger.live_W[worker] or not ledger.live for worker in ahead])
        if self._delivered_S[index] < self._quorum:
            self._complete.discard(index)
        pushes = tuple([push for worker in finished if worker in entries for push in entries.pop(worker)])
        steps = max([push.weight for push in pushes], default=0.0) > 0.0  # overrides alone are not an optimizer step
        late = tuple([(worker, push.seq) for worker in sorted(entries) for push in entries[worker]]) if entries else ()
        begin = round_ * self.clocks - self.shift_S[index]  # the clock at which the round begins
        head = (index, round_ + 1, self.lr(max(begin, 0)), ledger.steps_S[index] + steps, 0, round_)
        commit = self.in_flight[index] = Commit(*head, pushes, finished, max(begin + self.clocks, 0), late)
        return commit

    # ---- failover ----

    def uncommitted_pushes(self, worker: int) -> list[tuple[int, int, Contribution]]:
        """Return (slice, round, push) for each of the worker's admitted but uncommitted pushes."""
        in_flight = (
            (index, commit.base, push) for index, commit in self.in_flight.items() for push in commit.contributions
        )
        pushes = [entry for entry in in_flight if entry[2].worker == worker]
        for index, rounds in enumerate(self.rounds):
            pushes += [(index, round_, push) for round_, entries in rounds.items() for push in entries.get(worker, ())]
        return pushes

    def restore_pending(self, pending: PendingPushes) -> None:
        """Restore, after a failover, the pushes and finished rounds that their worker can no longer resend."""
        for slice, round_, push in pending.pushes:
            admitted_S = self.admitted_WS[push.worker]
            admitted_S[slice] = max(admitted_S[slice], push.seq)
            self.rounds[slice].setdefault(round_, {}).setdefault(push.worker, []).append(push)
        is_awaited, done_S = self.ledger.live_W[pending.worker] or not self.ledger.live, self.done_WS[pending.worker]
        self._add_delivered(pending.worker, -is_awaited)
        done_S[: len(pending.done_S)] = map(max, done_S, pending.done_S)
        self._add_delivered(pending.worker, is_awaited)
