"""A worker's part of `client.minimise`: gets portions of the data, computes them at the point of the moment."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

from ps.messages import Counted, Found, Point, Portion, Seek, Summed
from ps.types import CONTROLLER, Array, Clock, PeerId, WorkerId
from ps.worker.io.features import Feature
from ps.worker.lbfgs.exchange import Named, Points
from ps.worker.runtime import Worker

Compute: TypeAlias = Callable[[Named, Portion], tuple[float | None, Named]]


class Plan(NamedTuple):
    """What all workers say alike: see `Seek`."""

    examples: int
    rows: int
    steps: int
    memory: int
    tolerance: float
    shown: float = 0.0


class Minimising:
    """One call of one worker. While it computes, the next portion and the last answers are under way.

    compute: the loss of a portion, None where something is not finite, and its gradients by name. timeout_s: for each
    wait.
    """

    def __init__(self, worker: Worker, plan: Plan, compute: Compute, timeout_s: float) -> None:
        self._worker, self._plan, self._compute, self._timeout_s = worker, plan, compute, timeout_s
        self._points = Points(worker, timeout_s)
        self._request_id = 0  # of the latest work request
        self._answer: Portion | Found | None = None  # to the last question
        self._done: Summed | None = None  # to be told once all shards have the gradients
        self._over: Counted | None = None  # the last portion of this worker that another one was faster with

    def run(self) -> tuple[Found, Named] | None:
        """To the end of the call, with the values found; None: this worker was asked to leave before."""
        self._worker.behind = None  # what was said of a barrier
        feature = Feature(
            from_controller={Portion: self._hear, Found: self._hear, Counted: self._hear_counted},
            from_servers={Point: self._points.hear, Counted: self._points.hear},
        )
        self._worker.features.enable(feature)
        try:
            self._ask()
            while isinstance(answer := self._take(), Portion):
                self._ask()
                if not self._is_over(answer) and self._points.fetch(answer.point):
                    self._do(answer)
            if answer is None or not self._points.fetch(answer.point):
                return None
            return answer, self._points.values
        finally:
            self._worker.features.disable(feature)

    def _do(self, portion: Portion) -> None:
        worker, began = self._worker, self._worker.busy_s
        loss, sums = self._compute(self._points.values, portion)
        worker.pace.slow_down(worker.busy_s - began)
        worker.poll()
        self._report()
        self._done = Summed(WorkerId(worker.rank), worker.incarnation, portion.point, portion.portion, loss)
        if loss is not None:
            self._points.send(portion.portion, sums)

    def _report(self) -> None:
        """The last portion is done, once it is; the controller hears of it with the next question."""
        if self._done is not None:
            self._points.settle()
            self._worker.outbox.post(CONTROLLER, self._done)
            self._done = None

    def _ask(self) -> None:
        self._request_id = next(self._worker.request_ids)
        self._answer = None
        self._post(waits=False)

    def _post(self, waits: bool) -> None:
        worker, plan = self._worker, self._plan
        mine = WorkerId(worker.rank), worker.incarnation, Clock(worker.session.clock)
        worker.post(CONTROLLER, Seek(*mine, **plan._asdict(), number=self._request_id, waits=waits))

    def _take(self) -> Portion | Found | None:
        """The answer; None: this worker is to leave."""
        if self._answer is None:
            self._report()
            self._wait(lambda: self._is_told)
        if self._answer is None:  # others have all that is left, but nothing else is to be done here
            self._post(waits=True)
            self._wait(lambda: False)
        return None if self._worker.leaves else self._answer

    def _wait(self, is_enough: Callable[[], bool]) -> None:
        worker = self._worker
        worker.wait(
            lambda: self._answer is not None or worker.leaves or is_enough(),
            self._timeout_s,
            lambda: worker.missing.at_portion(self._request_id),
            lambda: self._post(waits=True),
        )

    @property
    def _is_told(self) -> bool:
        """The controller has said for whom the answer waits."""
        return self._worker.behind is not None and self._worker.behind.id == self._request_id

    def _is_over(self, portion: Portion) -> bool:
        """Another worker has done it meanwhile."""
        return self._over == Counted(portion.point, portion.portion)

    def _hear_counted(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        self._over = body

    def _hear(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        if body.number == self._request_id:
            self._answer = body
