"""What all calls of a client rest on: who and where this worker is, the checks before each call, the post."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable
from functools import wraps
from threading import RLock
from typing import Any, TypeVar

from ps.client.validation import checked_number
from ps.config import RunConfig
from ps.config.pipeline import replicas
from ps.errors import ConfigError
from ps.metrics import Metrics
from ps.types import CONTROLLER
from ps.worker.runtime import Worker

C = TypeVar("C", bound=type[Any])


class Calls:
    """A worker as its script sees it."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._closed = False
        self.lock = RLock()  # of the calls: one runs at a time, whoever makes it

    # ---- who and where ----------------------------------------------------------------------------------------------

    @property
    def rank(self) -> int:
        """This worker's rank, from 0; kept across restarts."""
        return self._worker.rank

    @property
    def size(self) -> int:
        """Workers of the run."""
        return self._worker.size

    @property
    def part(self) -> int:
        """Which part of the model this worker has, from 0; the run option `parts` says how many there are."""
        return self._worker.part

    @property
    def data_rank(self) -> int:
        """Which share of the data is this worker's, from 0: its rank, or that of its copy of a split model."""
        return self.rank // self.config.parts

    @property
    def data_ranks(self) -> int:
        """How many shares the data has: one for each worker, or for each copy of a split model."""
        return replicas(self.size, self.config.parts)

    @property
    def clock(self) -> int:
        """Clocks that this worker has finished; a restarted worker goes on from here."""
        return self._worker.session.clock

    @property
    def has_ticked(self) -> bool:
        """This process has finished a clock: it does not stand where it began."""
        return self._worker.has_ticked

    @property
    def config(self) -> RunConfig:
        """The options of the run, with the optimizer that the script has asked for."""
        return self._worker.config

    @property
    def seed(self) -> int:
        """The run's seed, 0 when none was given: for data order and initial values."""
        return self._worker.config.seed or 0

    @property
    def lr(self) -> float:
        """The learning rate in force at the last pull."""
        return self._worker.session.lr * self._worker.notes.share

    @property
    def bundles(self) -> list[tuple[str, ...]]:
        """The trainable parameters, those together that share a slice, as small ones do: pushed together they travel
        a little faster."""
        keyspace = self._worker.keyspace
        names = [
            tuple(keyspace.parameters[piece.parameter].name for piece in s.pieces)
            for s in keyspace.slices
            if s.trainable
        ]
        return list(dict.fromkeys(names))

    def push_bytes(self, names: Iterable[str]) -> int:
        """Bytes of payload that a push of these parameters takes at most, encoded as the run says."""
        keyspace, codecs = self._worker.keyspace, self._worker.arrays.codecs
        return sum(codecs.push_bytes(keyspace.slices[i]) for i in keyspace.slice_ids(names))

    def factors_pay(self, name: str, k: int) -> bool:
        """Whether factors of k rows of this matrix would travel, were they pushed now: so they are worth keeping."""
        return self._worker.schemes.pay(name, k)

    @property
    def fetches_next(self) -> bool:
        """Whether the next pull fetches values, rather than giving the worker's own."""
        return self._worker.session.pull_travels

    @property
    def now(self) -> float:
        """Seconds, monotonic: of this machine's clock, or virtual ones in a seeded cluster."""
        return self._worker.port.now()

    @property
    def busy_s(self) -> float:
        """Seconds that this worker has not waited for others; take the difference of two looks."""
        return self._worker.busy_s

    @property
    def metrics(self) -> Metrics:
        """This worker's counters and histograms."""
        return self._worker.metrics

    @property
    def should_stop(self) -> bool:
        """True once the job was stopped in order, or this worker is to leave it: leave the loop. Raises: StoppedError
        when it has failed elsewhere, so that nothing behind the loop takes half a training for a whole one."""
        if not self._closed:
            self._worker.check_process()
            with self.lock:
                self._worker.poll()
        return self._worker.stopped is not None or self._worker.leaves

    # ---- checks -----------------------------------------------------------------------------------------------------

    def _post(self, body: Any) -> None:
        self._worker.post(CONTROLLER, body)

    def _timeout(self, timeout: float | None) -> float:
        seconds = math.inf if timeout is None else checked_number("timeout", timeout)
        if not seconds > 0:
            raise ConfigError(f"timeout: expected seconds > 0, got {timeout!r}; None: while others are at work")
        return seconds

    def _open(self, call: str) -> None:
        if self._closed:
            raise ConfigError(f"{call}: this client is closed; call it before close() or the end of its with block")

    def _registered(self, call: str) -> None:
        self._open(call)
        if not self._worker.registration.batches:
            raise ConfigError(f"{call}: no parameters yet; call client.register({{name: array}}) first")


def one_at_a_time(*names: str) -> Callable[[C], C]:
    """Makes these methods of a class of calls hold its `lock`; within a call the same thread may make others."""

    def decorate(cls: C) -> C:
        for name in names:
            setattr(cls, name, _locked(getattr(cls, name)))
        return cls

    return decorate


def _locked(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        if self._worker.pid != os.getpid():  # after a fork nobody may be there to let go of it
            return method(self, *args, **kwargs)
        with self.lock:
            return method(self, *args, **kwargs)

    return call
