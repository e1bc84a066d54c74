"""The base class of the client: worker properties, precondition checks and locking."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable, Iterable
from functools import wraps
from threading import RLock
from typing import Any, TypeVar

from ps.client.state_restore import StateRestorer
from ps.client.validation import checked_number
from ps.config import RunConfig
from ps.config.pipeline import count_pipelines
from ps.errors import ConfigError
from ps.metrics import Metrics
from ps.types import CONTROLLER
from ps.worker.runtime import Worker

C = TypeVar("C", bound=type[Any])


class ClientBase:
    """State, properties and checks shared by all client mixins."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._closed = False
        self._restorer: StateRestorer | None = None  # set until the first tick of a process that continues a job
        self.lock = RLock()  # serializes calls from different threads

    # ---- properties -------------------------------------------------------------------------------------------------

    @property
    def rank(self) -> int:
        """This worker's zero-based rank, which is preserved across restarts."""
        return self._worker.rank

    @property
    def size(self) -> int:
        """The number of workers in the run."""
        return self._worker.size

    @property
    def part(self) -> int:
        """This worker's zero-based pipeline stage, or 0 without `--pipeline-stages`."""
        return self._worker.stage

    @property
    def data_rank(self) -> int:
        """The index of this worker's data shard: its rank, or its pipeline's index under pipeline parallelism."""
        return self.rank // self.config.parts

    @property
    def data_ranks(self) -> int:
        """The number of data shards: one per worker, or one per pipeline under pipeline parallelism."""
        return count_pipelines(self.size, self.config.parts)

    @property
    def clock(self) -> int:
        """The number of clocks that this worker has finished. A restarted worker resumes from this count."""
        if self._restorer is not None:
            self._restorer.note_clock_read(sys._getframe(1).f_globals.get("__name__", ""))
        return self._worker.session.clock

    @property
    def has_ticked(self) -> bool:
        """Whether this process has finished at least one clock since it started."""
        return self._worker.has_ticked

    @property
    def config(self) -> RunConfig:
        """The run's options, including the optimizer that the script requested."""
        return self._worker.config

    @property
    def seed(self) -> int:
        """The run's random seed (0 if unset), for data order and initial values."""
        return self._worker.config.seed or 0

    @property
    def lr(self) -> float:
        """The learning rate in effect at the last pull."""
        return self._worker.session.lr * self._worker.overrides.lr_multiplier

    @property
    def bundles(self) -> list[tuple[str, ...]]:
        """The names of the trainable parameters, grouped by shared slice.

        Small parameters share a slice. Pushing such a group in one call is slightly faster.
        """
        worker = self._worker
        members = ([worker.keyspace.parameters[piece.parameter] for piece in s.pieces] for s in worker.keyspace.slices)
        names = (tuple(p.name for p in parameters if worker.is_trainable(p)) for parameters in members)
        return list(dict.fromkeys(filter(None, names)))

    def push_bytes(self, names: Iterable[str]) -> int:
        """Return the maximum payload size in bytes of a push of these parameters, after compression."""
        keyspace, codecs = self._worker.keyspace, self._worker.arrays.codecs
        return sum(codecs.push_bytes(keyspace.slices[i]) for i in keyspace.slice_ids(names))

    def factors_pay(self, name: str, k: int) -> bool:
        """Return whether a push would send sufficient factors instead of the dense gradient.

        Use it to decide whether to keep the factors during the backward pass.

        Args:
            name: A registered weight matrix.
            k: Rows per factor, usually the batch size.
        """
        return self._worker.schemes.prefers_factors(name, k)

    @property
    def fetches_next(self) -> bool:
        """Whether a pull after this clock must fetch from the servers, however fresh this worker's cache is."""
        return self._worker.session.is_pull_due

    @property
    def now(self) -> float:
        """Monotonic time in seconds. In a seeded cluster this is virtual time."""
        return self._worker.driver.now()

    @property
    def busy_s(self) -> float:
        """Seconds that this worker has spent not waiting. Only differences between readings are meaningful."""
        return self._worker.busy_s

    @property
    def metrics(self) -> Metrics:
        """This worker's counters and histograms."""
        return self._worker.metrics

    @property
    def is_chief(self) -> bool:
        """Whether this is the one worker that should save results.

        It is rank 0 at first. If the chief is dropped or asked to leave, the lowest remaining rank takes over.
        """
        self._poll()
        return self.rank == self._worker.chief and not self._worker.is_leaving

    @property
    def should_stop(self) -> bool:
        """Whether the training loop should exit because the job was stopped or this worker was asked to leave.

        Raises:
            StoppedError: The job failed elsewhere. Raising keeps the code after the loop from treating a partly trained
                model as finished.
        """
        self._poll()
        return self._worker.stopped is not None or self._worker.is_leaving

    def _poll(self) -> None:
        if not self._closed:
            self._worker.check_process()
            with self.lock:
                self._worker.poll()

    # ---- checks -----------------------------------------------------------------------------------------------------

    def _post(self, body: Any) -> None:
        self._worker.post(CONTROLLER, body)

    def _timeout(self, timeout: float | None) -> float:
        seconds = math.inf if timeout is None else checked_number("timeout", timeout)
        if not seconds > 0:
            raise ConfigError(
                f"timeout: expected seconds > 0, got {timeout!r}. Pass None to wait as long as other workers "
                "make progress."
            )
        return seconds

    def _check_open(self, call: str) -> None:
        if self._closed:
            raise ConfigError(f"{call}: This client is closed. Make the call before close() or inside the with block.")

    def _check_registered(self, call: str) -> None:
        self._check_open(call)
        if not self._worker.registrar.count:
            raise ConfigError(f"{call}: No parameters are registered. Call client.register({{name: array}}) first.")


def synchronized(*names: str) -> Callable[[C], C]:
    """Return a class decorator that makes the named methods hold the instance's reentrant `lock`."""

    def decorate(cls: C) -> C:
        for name in names:
            setattr(cls, name, _locked(getattr(cls, name)))
        return cls

    return decorate


def _locked(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        if self._worker.pid != os.getpid():  # after a fork, the thread that holds the lock may not exist
            return method(self, *args, **kwargs)
        with self.lock:
            return method(self, *args, **kwargs)

    return call
