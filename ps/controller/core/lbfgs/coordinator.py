"""Coordination of `client.minimize`: assigns work items to workers and vector operations to shards."""

from __future__ import annotations

import math

from ps.controller.core.context import ControllerContext
from ps.controller.core.lbfgs.solver import BEST, LbfgsSolver, SolverRequest
from ps.controller.core.lbfgs.work_queue import WorkQueue
from ps.messages import (
    MEMORY_MAX,
    POINT,
    CombineVectors,
    DotProducts,
    GradientsAck,
    MinimizeResult,
    Rejected,
    Term,
    WorkItem,
    WorkRequest,
    WorkResult,
)
from ps.types import server_peer, worker_peer

SHARED_ARGUMENTS = ("examples", "rows", "steps", "memory", "tolerance")  # must be equal on all workers
GRADIENT_RTOL = 1e-3  # relative tolerance between workers that compute the same gradient
ITEMS_PER_WORKER = 20  # default number of work items per worker and pass


class LbfgsCoordinator:
    """The driver of the job's current `client.minimize` call, which continues as long as any worker is alive."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._call: WorkRequest | None = None  # the first request of the current call
        self._solver = LbfgsSolver(0, 0, 0, 0.0)  # replaced by each call
        self._rows = 0  # examples per work item
        self._queue: WorkQueue | None = None  # work items of the current pass
        self._operation: SolverRequest | None = None  # the solver request that the shards are executing
        self._dots: dict[int, tuple[float, ...]] = {}  # partial dot products, by shard
        self._number = self._point = 0  # ids of the latest shard command and trial point
        self._pending: dict[int, WorkRequest] = {}  # unanswered work requests, by rank
        self._answered: dict[int, int] = {}  # id of each rank's last answered request
        self._is_finished = False
        context.worker_handlers |= {WorkRequest: self.on_work_request, WorkResult: self.on_item_done}
        context.peer_handlers[DotProducts] = lambda _, message: self.on_shard_result(message)

    # Workers

    def on_work_request(self, message: WorkRequest) -> None:
        """Handle a worker's request for work. If none is available, tell it which worker it is waiting for."""
        rank = int(message.worker)
        if error := self._start_or_validate(message):
            text = f"worker {rank}: minimize: {error}"
            self._context.post(worker_peer(rank), Rejected(message.incarnation, text, fenced=False))
            return
        if message.number <= self._answered.get(rank, 0):
            return  # the reply is already in flight
        self._pending[rank] = message
        if message.waits and self._queue is not None:
            self._queue.release(rank)  # it is idle, so it has abandoned any items it held
        if self._context.stopped is not None and not self._is_finished:
            self._finish("the run was stopped")
        self._assign_work()
        if rank in self._pending and self._queue is not None and (other := self._queue.awaited_rank(rank)) >= 0:
            self._context.post(worker_peer(rank), self._context.waiting_for(other, message.number))

    def _start_or_validate(self, message: WorkRequest) -> str:
        """Start a call on a clock's first request. Return an error if a later request does not match it."""
        call = self._call
        if not (message.examples and 0 < message.memory <= MEMORY_MAX):
            got = f"{message.examples} and {message.memory}"
            return f"examples, memory: expected examples >= 1 and memory from 1 to {MEMORY_MAX}, got {got}"
        if call is None or message.clock > call.clock:
            self._call = message
            self._pending.clear()
            self._answered.clear()
            self._solver = LbfgsSolver(message.examples, message.steps, message.memory, message.tolerance)
            self._is_finished = False
            self._rows = message.rows or -(
                -message.examples // (ITEMS_PER_WORKER * max(len(self._context.members.live), 1))
            )
            self._send_to_shards(self._solver.start())
            return ""
        if message.clock < call.clock:
            return f"expected clock {call.clock} like the other workers, got {message.clock}"
        for name in SHARED_ARGUMENTS:
            expected, got = getattr(call, name), getattr(message, name)
            if expected != got:
                return f"{name}: expected {expected} like the other workers, got {got}"
        if abs(message.fingerprint - call.fingerprint) > GRADIENT_RTOL * max(
            abs(message.fingerprint), abs(call.fingerprint)
        ):
            return (
                "gradient: The result for row 0 differs from that of the other workers. The function must be "
                "deterministic, and every worker must have the same data in the same order."
            )
        return ""

    def on_item_done(self, message: WorkResult) -> None:
        """Record a finished work item, and resume the solver if the pass is complete."""
        if self._queue is None or message.point != self._point:
            return
        ranks = self._queue.complete(message.item, math.inf if message.loss is None else message.loss)
        for rank in ranks:
            if rank != message.worker:  # cancel the backup copy, which may not have started
                self._context.post(worker_peer(rank), GradientsAck(message.point, message.item))
        if self._queue.loss is not None:
            loss, self._queue = self._queue.loss, None
            self._resume_solver([loss])

    def stop_early(self) -> None:
        """End the call with the best point so far, so that the final checkpoint contains it."""
        if self.is_running:
            self._finish("the run was stopped")

    @property
    def is_running(self) -> bool:
        """Whether a `client.minimize` call is in progress."""
        return self._call is not None and not self._is_finished

    @property
    def has_run(self) -> bool:
        """Whether the job has begun a `client.minimize` call."""
        return self._call is not None

    def release(self, rank: int) -> None:
        """Reassign the unfinished work items of a worker that has left or restarted."""
        self._pending.pop(rank, None)
        self._answered.pop(rank, None)
        if self._queue is not None:
            self._queue.release(rank)
            self._assign_work()

    def _assign_work(self, new_pass: bool = False) -> None:
        """Answer pending requests with work items or the final result.

        Args:
            new_pass: A pass is starting, so every requesting worker counts as idle and may get a backup copy.
        """
        for rank, message in sorted(self._pending.items()):
            if self._is_finished and self._operation is None:
                reply: MinimizeResult | WorkItem = self._result(message.number)
            elif self._queue is None or (item := self._queue.assign(rank, message.waits or new_pass)) < 0:
                continue
            else:
                span = self._queue.span(item)
                reply = WorkItem(message.number, self._point, item, *span, *self._progress)
            del self._pending[rank]
            self._answered[rank] = message.number
            self._context.post(worker_peer(rank), reply)

    def _result(self, request_id: int) -> MinimizeResult:
        (steps, loss), solver = self._progress, self._solver
        return MinimizeResult(request_id, self._point, steps, loss, solver.passes, solver.stop_reason)

    @property
    def _progress(self) -> tuple[int, float | None]:
        """The number of steps taken and the current loss, which is None unless it is finite."""
        loss = self._solver.loss
        return self._solver.steps, loss if math.isfinite(loss) else None

    # Shards

    def on_shard_result(self, message: DotProducts) -> None:
        """Record a shard's result for the current vector operations, and continue once all shards have replied."""
        if message.number != self._number or self._operation is None:
            return
        self._dots[message.shard] = message.dots
        if len(self._dots) < self._context.shards:
            return
        operation, self._operation = self._operation, None
        if operation.is_pass:
            assert self._call is not None
            self._queue = WorkQueue(self._call.examples, self._rows)
            self._assign_work(new_pass=True)
        elif self._is_finished:
            self._assign_work()
        else:
            partial_dots = [dots for _, dots in sorted(self._dots.items())]
            self._resume_solver([sum(column) for column in zip(*partial_dots, strict=True)])

    def _resume_solver(self, reply: list[float]) -> None:
        if (request := self._solver.advance(reply)) is None:
            self._finish(self._solver.stop_reason)
        else:
            self._send_to_shards(request)

    def _finish(self, reason: str) -> None:
        """Stop the solver and make the best point, rather than the last trial point, the result."""
        self._solver.stop_reason, self._is_finished, self._queue = reason, True, None
        self._send_to_shards(SolverRequest((Term(POINT, 1.0, BEST),)))

    def _send_to_shards(self, operation: SolverRequest) -> None:
        """Send vector operations to all shards. Each shard applies them to its own slices."""
        self._operation, self._dots = operation, {}
        self._number += 1
        is_new_point = operation.is_pass or self._is_finished
        self._point += is_new_point
        left, right = map(list, zip(*operation.dots, strict=True)) if operation.dots else ([], [])
        assert self._call is not None
        point, item_count = (self._point, -(-self._call.examples // self._rows)) if is_new_point else (0, 0)
        command = CombineVectors(self._number, point, item_count, operation.terms, left, right, self._is_finished)
        for shard in range(self._context.shards):
            self._context.post(server_peer(shard), command)
