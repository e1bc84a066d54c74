"""Commits of gathering models: one aggregated step per slice and round, when its quorum has finished it."""

from __future__ import annotations

from collections.abc import Callable, Collection

import numpy as np

from ps.consistency import Consistency, Gather
from ps.messages import Code
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Commit, Contribution, Record, Refused, Stays

Round = dict[int, list[Contribution]]  # worker -> its pushes in this round


class Rounds:
    """Open rounds of every slice. A round is named by the version that its commit starts from.

    done_WS: the round up to which a worker has finished, exclusive: `done > round` means it has delivered. Nothing in
    here is replicated: a new primary starts with empty rounds and asks for the pushes again.
    """

    def __init__(self, ledger: Ledger, model: Consistency, lr: Callable[[int], float]) -> None:
        self.ledger, self.model, self.lr = ledger, model, lr
        self.admitted_WS = [last_S.copy() for last_S in ledger.last_WS]  # last push number taken
        self.resting: set[int] = set()  # who waits for others, at a barrier or the like
        self.open_S = ledger.version_S.copy()  # rounds that pushes may still enter: version, + 1 while in flight
        self.rounds: list[dict[int, Round]] = [{} for _ in ledger.ids_S]
        self.late: list[list[tuple[int, int]]] = [[] for _ in ledger.ids_S]  # refused, once the commit in flight is in
        self.flying: dict[int, Commit] = {}  # by slice: what is not in the ledger yet
        gather = self.gather
        self.clocks, self.by_clock = gather.clocks, gather.by == "clock"
        self.shift_S = self._shift_E(ledger.ids_S)  # clocks by which a slice's rounds are ahead
        self.done_WS = [self._done_S(clock_S) for clock_S in ledger.clock_WS]
        self.changed = True  # members or slices: any round may be complete
        self._quorum = gather.quorum
        self._delivered_S: list[int] = []  # of those whom a round waits for, how many have finished the open one
        self._complete: set[int] = set()  # slices whose open round the quorum has finished
        self._committed, self._behind = 0, set[int]()  # see `committed`; the slices that hold it back
        self._count()

    @property
    def gather(self) -> Gather:
        """The model's decision for the workers that are live now."""
        decision = self.model.commit(max(self.ledger.live, 1))
        assert isinstance(decision, Gather)
        return decision

    def _shift_E(self, slice_ids: list[int]) -> list[int]:
        shift_E: list[int] = self.model.cadence.shift_E(np.array(slice_ids, np.int64)).tolist()
        return shift_E

    def _done_S(self, clock_S: list[int]) -> list[int]:
        """The round that follows from so many finished clocks on each slice."""
        return [(clock + shift) // self.clocks for clock, shift in zip(clock_S, self.shift_S, strict=True)]

    # ---- slices and members -----------------------------------------------------------------------------------------

    def add_slices(self, count: int) -> None:
        first = len(self.rounds)
        self.shift_S = self._shift_E(self.ledger.ids_S)
        for admitted_S, done_S, clock_S in zip(self.admitted_WS, self.done_WS, self.ledger.clock_WS, strict=True):
            admitted_S += [0] * count
            done_S += self._done_S(clock_S)[first:]
        self.open_S += self.ledger.version_S[first:]  # old ones may be in flight
        self.rounds.extend({} for _ in range(count))
        self.late.extend([] for _ in range(count))
        self._behind.clear()
        self._count()

    def start_of_new(self, slice_E: list[int], clock_W: list[int]) -> tuple[list[int], list[list[int]]]:
        """The versions that new slices (by id) start with, and each worker's clock on each of them."""
        live = [clock for clock, is_live in zip(clock_W, self.ledger.live_W, strict=True) if is_live]
        least, shift_E = min(live, default=0) if self.by_clock else 0, self._shift_E(slice_E)
        start_E = [(least + shift) // self.clocks for shift in shift_E]
        clock_E = [max(start * self.clocks - shift, 0) for start, shift in zip(start_E, shift_E, strict=True)]
        return start_E, [clock_E.copy() for _ in clock_W]

    def make_room(self, worker: int) -> None:
        """A row for every rank that the ledger knows."""
        while len(self.done_WS) < len(self.ledger.last_WS):
            self.admitted_WS.append([0] * len(self.rounds))
            self.done_WS.append([0] * len(self.rounds))

    def joining_clock_S(self) -> list[int]:
        """The clock that a joiner has on each slice: it takes part from the open round on."""
        return self._begin_S(self.open_S)

    def join(self, worker: int) -> None:
        self.done_WS[worker] = list(map(max, self.done_WS[worker], self.open_S))  # what it had finished stays
        self.resting.discard(worker)
        if self.ledger.live == 1:
            self._count()
        else:
            self._add_delivered(worker, 1)

    def leave(self, worker: int) -> None:
        """It does not count any more: nobody waits for it."""
        if not self.ledger.live:
            self._count()
        else:
            self._add_delivered(worker, -1)

    def rest(self, worker: int, resting: bool) -> None:
        """The worker waits for others and pushes nothing meanwhile, or goes on."""
        if resting:
            self.resting.add(worker)
        else:
            self.resting.discard(worker)

    def _counting(self, but: Collection[int] = ()) -> list[list[int]]:
        """Rows of those whom a round waits for. With nobody live, what those who left had finished counts."""
        live_W, nobody = self.ledger.live_W, not self.ledger.live
        return [done_S for w, done_S in enumerate(self.done_WS) if (live_W[w] or nobody) and w not in but]

    def _add_delivered(self, worker: int, one: int) -> None:
        """What this worker has finished counts from now on, or no more."""
        for index, (done, open_) in enumerate(zip(self.done_WS[worker], self.open_S, strict=True)):
            self._delivered_S[index] += one * (done > open_)
        self.changed = True

    def _count(self) -> None:
        rows = self._counting()
        self._delivered_S = [sum([done_S[i] > open_ for done_S in rows]) for i, open_ in enumerate(self.open_S)]
        self.changed = True

    # ---- clocks -----------------------------------------------------------------------------------------------------

    def prefix_S(self, worker: int) -> list[int]:
        """Per slice the last push number up to which all have a verdict: gathered is one."""
        return self.admitted_WS[worker]

    def gate_clock_E(self, worker: int, slices: list[int], clock: int) -> list[int]:
        """The worker's clock on these slices, as the gate asks for it: by version it is the round it may go on to."""
        if self.by_clock:
            return [clock + self.shift_S[index] for index in slices]
        done_S = self.done_WS[worker]
        return [done_S[index] for index in slices]

    def clock_S(self, worker: int) -> list[int]:
        """Clocks that the worker has finished, per slice."""
        return self._begin_S(self.done_WS[worker])

    def clock_W(self, index: int) -> list[int]:
        """Clocks that each worker has finished on one slice."""
        return [max(done_S[index] * self.clocks - self.shift_S[index], 0) for done_S in self.done_WS]

    def standing_S(self, worker: int) -> list[int]:
        """Per slice the last clock at which the worker can stand, by what it has finished."""
        return self._last_S(self.done_WS[worker])

    @property
    def committed(self) -> int:
        """No worker comes back to an earlier clock and finds a later version: all had finished more than that."""
        if not self._behind:
            last_S = self._last_S(self.ledger.version_S)
            self._committed = min(last_S)
            self._behind = {index for index, last in enumerate(last_S) if last == self._committed}
        return self._committed

    def version_E(self, slices: list[int], clock: int) -> list[int]:
        """The version of each slice that a worker at this clock computes on."""
        return [(clock + self.shift_S[index]) // self.clocks for index in slices]

    def cut_E(self, slices: list[int], clock_W: list[int]) -> tuple[list[bool], bool]:
        """Which of these slices hold all rounds up to this clock, the same of all workers; True: one holds more.

        Where rounds are versions they go by no clock: any will do.
        """
        if not self.by_clock:
            return [True] * len(slices), False
        version_E = [self.ledger.version_S[index] for index in slices]
        target_E = self.version_E(slices, max(clock_W, default=0))
        return list(map(int.__eq__, version_E, target_E)), any(map(int.__gt__, version_E, target_E))

    def _begin_S(self, round_S: list[int]) -> list[int]:
        """The clock at which this round of each slice begins."""
        return [max(number * self.clocks - shift, 0) for number, shift in zip(round_S, self.shift_S, strict=True)]

    def _last_S(self, round_S: list[int]) -> list[int]:
        """The last clock of an exchange at which each slice is in this round: the next exchange ends it."""
        begin = self.clocks - self.clocks // self.model.cadence.fragments
        return [number * self.clocks + begin - shift for number, shift in zip(round_S, self.shift_S, strict=True)]

    # ---- pushes and commits -----------------------------------------------------------------------------------------

    def take(self, worker: int, index: int, seq: int, base: int, weight: float, clock: int) -> Code | None:
        """Admits one push into its round; LATE when the round is over; None while its refusal has to wait its turn."""
        self.admitted_WS[worker][index] = seq
        self.resting.discard(worker)  # it gave up waiting
        number, open_ = (clock + self.shift_S[index]) // self.clocks if self.by_clock else base, self.open_S[index]
        if number >= open_:
            push, rounds = Contribution(worker, seq, weight, clock), self.rounds[index]
            rounds.setdefault(number, {}).setdefault(worker, []).append(push)
            return Code.GATHERED
        if open_ > self.ledger.version_S[index]:
            self.late[index].append((worker, seq))
            return None
        return Code.LATE

    def finish(self, worker: int, slices: list[int], clock: int, base_E: list[int]) -> tuple[Record | None, bool]:
        """The worker's clock is closed on these slices. True: by version, it was too late on some, and jumps there."""
        late, done_S, counts = False, self.done_WS[worker], self.ledger.live_W[worker] or not self.ledger.live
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
                if before <= open_ < done and counts:
                    self._delivered_S[index] += 1
                    if self._delivered_S[index] >= self._quorum:
                        self._complete.add(index)
        return None, late

    def due(self) -> list[Commit]:
        """Commits that can start now."""
        if self.changed:
            self.changed, self._quorum = False, self.gather.quorum
            self._complete = {index for index, count in enumerate(self._delivered_S) if count >= self._quorum}
        complete = self._complete
        if self.resting and not self.by_clock:
            complete = complete | self._complete_but_for_resting()
        if not complete:
            return []
        version_S, ready_S = self.ledger.version_S, self.ledger.ready_S
        return [self._start(i) for i in sorted(complete) if self.open_S[i] == version_S[i] and ready_S[i]]

    def _complete_but_for_resting(self) -> set[int]:
        """No more than those who do not rest can be waited for."""
        awaited = self._counting(self.resting)
        return {
            index
            for index, open_ in enumerate(self.open_S)
            if self._delivered_S[index] and all(done_S[index] > open_ for done_S in awaited)
        }

    def applied(self, commit: Commit) -> list[Refused]:
        """The commit is in the ledger; what came during it is settled now."""
        del self.flying[commit.slice]
        self._behind.discard(commit.slice)
        if not self.late[commit.slice]:
            return []
        late, self.late[commit.slice] = self.late[commit.slice], []
        return [Refused(worker, commit.slice, seq, commit.version) for worker, seq in late]

    def discard(self, worker: int) -> list[int]:
        """Forgets what the worker pushed in rounds it has not finished; returns per slice the last number kept."""
        kept_S, done_S = self.admitted_WS[worker], self.done_WS[worker]
        for index, rounds in enumerate(self.rounds):
            for number, entries in rounds.items():
                if number >= done_S[index]:
                    kept_S[index] -= len(entries.pop(worker, ()))
        return kept_S.copy()

    def ahead(self, worker: int) -> list[tuple[int, int]]:
        """None: what a worker has not finished was discarded, or is gathered under its finished clock."""
        return []

    def _start(self, index: int) -> Commit:
        number, ledger = self.open_S[index], self.ledger
        self.open_S[index] = number + 1
        entries = self.rounds[index].pop(number, {})
        done_W = [done_S[index] for done_S in self.done_WS]
        finished = tuple([worker for worker, done in enumerate(done_W) if done > number])
        ahead = [worker for worker in finished if done_W[worker] > number + 1]
        self._delivered_S[index] = sum([ledger.live_W[worker] or not ledger.live for worker in ahead])
        if self._delivered_S[index] < self._quorum:
            self._complete.discard(index)
        pushes = tuple([push for worker in finished if worker in entries for push in entries.pop(worker)])
        steps = max([push.weight for push in pushes], default=0.0) > 0.0  # notes are no step
        late = tuple([(worker, push.seq) for worker in sorted(entries) for push in entries[worker]]) if entries else ()
        begin = number * self.clocks - self.shift_S[index]  # the clock at which the round begins
        head = (index, number + 1, self.lr(max(begin, 0)), ledger.number_S[index] + steps, 0, number)
        commit = self.flying[index] = Commit(*head, pushes, finished, max(begin + self.clocks, 0), late)
        return commit

    # ---- who leads next ---------------------------------------------------------------------------------------------

    def kept_of(self, worker: int) -> list[tuple[int, int, Contribution]]:
        """(slice, round, push): what this worker has pushed that is taken and not in the ledger yet."""
        flying = ((index, one.base, push) for index, one in self.flying.items() for push in one.contributions)
        found = [one for one in flying if one[2].worker == worker]
        for index, rounds in enumerate(self.rounds):
            found += [(index, number, push) for number, entries in rounds.items() for push in entries.get(worker, ())]
        return found

    def put_back(self, stays: Stays) -> None:
        """A new primary has what nobody can push again."""
        for slice, number, push in stays.pushes:
            admitted_S = self.admitted_WS[push.worker]
            admitted_S[slice] = max(admitted_S[slice], push.seq)
            self.rounds[slice].setdefault(number, {}).setdefault(push.worker, []).append(push)
        counts, done_S = self.ledger.live_W[stays.worker] or not self.ledger.live, self.done_WS[stays.worker]
        self._add_delivered(stays.worker, -counts)
        done_S[: len(stays.done_S)] = map(max, done_S, stays.done_S)
        self._add_delivered(stays.worker, counts)
