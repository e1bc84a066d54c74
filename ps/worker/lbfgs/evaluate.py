"""The worker loop of `client.minimize`: request work items and evaluate them at the current L-BFGS point."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

from ps.messages import GradientsAck, MinimizeResult, PointReply, WorkItem, WorkRequest, WorkResult
from ps.types import CONTROLLER, Array, Clock, PeerId, WorkerId
from ps.worker.io.feature_hooks import FeatureHooks
from ps.worker.lbfgs.exchange import NamedArrays, PointExchange
from ps.worker.runtime import Worker

Compute: TypeAlias = Callable[[NamedArrays, WorkItem], tuple[float | None, NamedArrays]]


class LbfgsSettings(NamedTuple):
    """The L-BFGS settings on which all workers must agree; see `WorkRequest`."""

    examples: int
    rows: int
    steps: int
    memory: int
    tolerance: float
    fingerprint: float = 0.0


class LbfgsEvaluator:
    """One worker's side of a `minimize` call, which overlaps computation with requests and gradient uploads.

    Args:
        compute: Returns a work item's loss (None if anything is not finite) and its gradients by name.
        timeout_s: Timeout for each individual wait.
    """

    def __init__(self, worker: Worker, settings: LbfgsSettings, compute: Compute, timeout_s: float) -> None:
        self._worker, self._settings, self._compute, self._timeout_s = worker, settings, compute, timeout_s
        self._exchange = PointExchange(worker, timeout_s)
        self._request_id = 0  # id of the latest work request
        self._reply: WorkItem | MinimizeResult | None = None  # reply to the latest work request
        self._pending_result: WorkResult | None = None  # reported once all shards have the gradients
        self._superseded: GradientsAck | None = None  # the last assigned work item that another worker finished first

    def run(self) -> tuple[MinimizeResult, NamedArrays] | None:
        """Evaluate work items until the solver ends. Return its result and parameters, or None if asked to leave."""
        self._worker.blocker = None  # discard any status left over from a barrier
        feature = FeatureHooks(
            from_controller={
                WorkItem: self._on_reply,
                MinimizeResult: self._on_reply,
                GradientsAck: self._on_superseded,
            },
            from_servers={PointReply: self._exchange.on_reply, GradientsAck: self._exchange.on_reply},
        )
        self._worker.features.enable(feature)
        try:
            self._request_work()
            while isinstance(reply := self._await_reply(), WorkItem):
                self._request_work()
                if not self._is_superseded(reply) and self._exchange.fetch(reply.point):
                    self._evaluate(reply)
            if reply is None or not self._exchange.fetch(reply.point):
                return None
            return reply, self._exchange.values
        finally:
            self._worker.features.disable(feature)

    def _evaluate(self, item: WorkItem) -> None:
        worker, started_s = self._worker, self._worker.busy_s
        loss, grads = self._compute(self._exchange.values, item)
        worker.step_timer.slow_down(worker.busy_s - started_s)
        worker.poll()
        self._report()
        self._pending_result = WorkResult(WorkerId(worker.rank), worker.incarnation, item.point, item.item, loss)
        if loss is not None:
            self._exchange.send(item.item, grads)

    def _report(self) -> None:
        """Wait until the shards have the last work item's gradients, then queue its result for the controller."""
        if self._pending_result is not None:
            self._exchange.settle()
            self._worker.outbox.post(CONTROLLER, self._pending_result)
            self._pending_result = None

    def _request_work(self) -> None:
        self._request_id = next(self._worker.request_ids)
        self._reply = None
        self._send_request(waits=False)

    def _send_request(self, waits: bool) -> None:
        worker, settings = self._worker, self._settings
        sender = WorkerId(worker.rank), worker.incarnation, Clock(worker.session.clock)
        worker.post(CONTROLLER, WorkRequest(*sender, **settings._asdict(), number=self._request_id, waits=waits))

    def _await_reply(self) -> WorkItem | MinimizeResult | None:
        """Wait for the reply to the latest work request. Return None if this worker was asked to leave."""
        if self._reply is None:
            self._report()
            self._wait(lambda: self._has_status)
        if self._reply is None:  # other workers hold all remaining items, so report this one as idle
            self._send_request(waits=True)
            self._wait(lambda: False)
        return None if self._worker.is_leaving else self._reply

    def _wait(self, stop_early: Callable[[], bool]) -> None:
        worker = self._worker
        worker.wait(
            lambda: self._reply is not None or worker.is_leaving or stop_early(),
            self._timeout_s,
            lambda: worker.stalls.describe_work_item(self._request_id),
            lambda: self._send_request(waits=True),
        )

    @property
    def _has_status(self) -> bool:
        """Whether the controller has reported the worker that blocks the latest request."""
        return self._worker.blocker is not None and self._worker.blocker.id == self._request_id

    def _is_superseded(self, item: WorkItem) -> bool:
        """Return whether another worker has already completed this work item."""
        return self._superseded == GradientsAck(item.point, item.item)

    def _on_superseded(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        self._superseded = body

    def _on_reply(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        if body.number == self._request_id:
            self._reply = body
