"""`client.minimise` as the controller sees it: portions to workers, operations to shards, one result to all."""

from __future__ import annotations

import math

from ps.controller.core.context import ControllerContext
from ps.controller.core.lbfgs.solver import BEST, Descent, Talk, Wish
from ps.controller.core.lbfgs.work_queue import Portions
from ps.messages import MEMORY_MAX, POINT, Combine, Combined, Counted, Found, Portion, Rejected, Seek, Summed, Term
from ps.types import server_peer, worker_peer

SAME = ("examples", "rows", "steps", "memory", "tolerance")  # what all workers say alike
CLOSE = 1e-3  # what machines that compute the same may differ by
PORTIONS = 20  # for each worker, where the script does not say how large they are


class Minimiser:
    """One call at a time: that of the last clock. It goes on as long as any worker does."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._call: Seek | None = None  # as it was asked first
        self._descent: Descent
        self._talk: Talk[None]
        self._rows = 0  # of a portion
        self._portions: Portions | None = None  # of the pass under way
        self._wish: Wish | None = None  # that shards have not fulfilled
        self._dots: dict[int, tuple[float, ...]] = {}  # their answers
        self._number = self._point = 0  # of the last Combine, and of the last point
        self._open: dict[int, Seek] = {}  # questions without an answer, by rank
        self._answered: dict[int, int] = {}  # the last question of each rank that has one
        self._is_over = False

    # ---- workers ----------------------------------------------------------------------------------------------------

    def seek(self, message: Seek) -> None:
        """A question; who has to wait for its answer hears for whom."""
        rank = int(message.worker)
        if wrong := self._begin(message):
            text = f"worker {rank}: minimise: {wrong}"
            self._context.post(worker_peer(rank), Rejected(message.incarnation, text, fenced=False))
            return
        if message.number <= self._answered.get(rank, 0):
            return  # the answer is on its way
        self._open[rank] = message
        if message.waits and self._portions is not None:
            self._portions.give_back(rank)  # what it may have given up: it has nothing to compute
        if self._context.stopped is not None and not self._is_over:
            self._end("the run was stopped")
        self._deal()
        if rank in self._open and self._portions is not None and (other := self._portions.awaited(rank)) >= 0:
            self._context.post(worker_peer(rank), self._context.waiting_for(other, message.number))

    def _begin(self, message: Seek) -> str:
        """The first question of a clock begins a call. What is wrong with one that does not fit, in words."""
        call = self._call
        if not (message.examples and 0 < message.memory <= MEMORY_MAX):
            got = f"{message.examples} and {message.memory}"
            return f"examples, memory: expected at least 1, and 1 to {MEMORY_MAX}, got {got}"
        if call is None or message.clock > call.clock:
            self._call = message
            self._open.clear()
            self._answered.clear()
            self._descent = Descent(message.examples, message.steps, message.memory, message.tolerance)
            self._talk, self._is_over = self._descent.talk(), False
            self._rows = message.rows or -(-message.examples // (PORTIONS * max(len(self._context.members.live), 1)))
            self._tell(next(self._talk))
            return ""
        if message.clock < call.clock:
            return f"expected clock {call.clock}, at which the others are, got {message.clock}"
        for name in SAME:
            expected, got = getattr(call, name), getattr(message, name)
            if expected != got:
                return f"{name}: expected {expected} like the other workers, got {got}"
        if abs(message.shown - call.shown) > CLOSE * max(abs(message.shown), abs(call.shown)):
            return (
                "gradient: expected that of the same data in the same order on every worker, and without randomness, "
                "got another one for row 0 than the other workers"
            )
        return ""

    def summed(self, message: Summed) -> None:
        """A portion is done."""
        if self._portions is None or message.point != self._point:
            return
        ranks = self._portions.done(message.portion, math.inf if message.loss is None else message.loss)
        for rank in ranks:
            if rank != message.worker:  # it may not have begun
                self._context.post(worker_peer(rank), Counted(message.point, message.portion))
        if self._portions.loss is not None:
            loss, self._portions = self._portions.loss, None
            self._go_on([loss])

    def hurry(self) -> None:
        """The run is about to end: the best point so far is the result, so that a checkpoint has it."""
        if self.is_at_work:
            self._end("the run was stopped")

    @property
    def is_at_work(self) -> bool:
        """A call is under way."""
        return self._call is not None and not self._is_over

    def give_back(self, rank: int) -> None:
        """The worker is gone, or starts again: others do what it has not done."""
        self._open.pop(rank, None)
        self._answered.pop(rank, None)
        if self._portions is not None:
            self._portions.give_back(rank)
            self._deal()

    def _deal(self, begins: bool = False) -> None:
        """Answers what can be answered. begins: the pass does, and who gets nothing of its own has nothing to do."""
        for rank, message in sorted(self._open.items()):
            if self._is_over and self._wish is None:
                answer: Found | Portion = self._found(message.number)
            elif self._portions is None or (portion := self._portions.deal(rank, message.waits or begins)) < 0:
                continue
            else:
                span = self._portions.span(portion)
                answer = Portion(message.number, self._point, portion, *span, *self._place)
            del self._open[rank]
            self._answered[rank] = message.number
            self._context.post(worker_peer(rank), answer)

    def _found(self, question: int) -> Found:
        (steps, loss), end = self._place, self._descent
        return Found(question, self._point, steps, loss, end.passes, end.why)

    @property
    def _place(self) -> tuple[int, float | None]:
        """Steps made, and the loss there."""
        loss = self._descent.loss
        return self._descent.steps, loss if math.isfinite(loss) else None

    # ---- shards -----------------------------------------------------------------------------------------------------

    def combined(self, message: Combined) -> None:
        """A shard has done what it was told."""
        if message.number != self._number or self._wish is None:
            return
        self._dots[message.shard] = message.dots
        if len(self._dots) < self._context.shards:
            return
        wish, self._wish = self._wish, None
        if wish.is_pass:
            assert self._call is not None
            self._portions = Portions(self._call.examples, self._rows)
            self._deal(begins=True)
        elif self._is_over:
            self._deal()
        else:
            parts = [dots for _, dots in sorted(self._dots.items())]
            self._go_on([sum(column) for column in zip(*parts, strict=True)])

    def _go_on(self, answer: list[float]) -> None:
        try:
            self._tell(self._talk.send(answer))
        except StopIteration:
            self._end(self._descent.why)

    def _end(self, why: str) -> None:
        """Workers get the best point, whatever was tried last."""
        self._talk.close()
        self._descent.why, self._is_over, self._portions = why, True, None
        self._tell(Wish((Term(POINT, 1.0, BEST),)))

    def _tell(self, wish: Wish) -> None:
        """All shards do the same, each with its part."""
        self._wish, self._dots = wish, {}
        self._number += 1
        moves = wish.is_pass or self._is_over
        self._point += moves
        left, right = map(list, zip(*wish.dots, strict=True)) if wish.dots else ([], [])
        assert self._call is not None
        point, portions = (self._point, -(-self._call.examples // self._rows)) if moves else (0, 0)
        order = Combine(self._number, point, portions, wish.terms, left, right, self._is_over)
        for shard in range(self._context.shards):
            self._context.post(server_peer(shard), order)
