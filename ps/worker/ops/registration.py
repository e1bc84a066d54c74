"""Parameters of a script become slices on servers: placed by the controller, initialised by one worker."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from ps import wire
from ps.buffers import Buffer, Pool
from ps.compression.summary import summary
from ps.config.auto import AUTO, decided
from ps.config.pipeline import replicas
from ps.errors import ConfigError, DeadlineError, StoppedError
from ps.keyspace import Options, Parameter
from ps.messages import BATCH_MAX, BatchAsked, BatchReady, Place, Register, Registered, Spec
from ps.tables.rows import Merged, Table
from ps.transport.base import Message
from ps.types import CONTROLLER, Array, PeerId, WorkerId
from ps.worker.core.progress import knows_updates
from ps.worker.encoding.factor_choice import DenseOrFactors
from ps.worker.io.event_loop import Engine
from ps.worker.io.features import Feature
from ps.worker.ops.bandwidth_probe import measure

BATCH_BYTES_MAX = 48 << 20  # of one that travels; servers get a little more, and no header may be above 64 MiB
LAST_S = 1.0  # after the end of the job an answer may still be under way


class Registration:
    """Batches of parameters of one worker."""

    def __init__(self, worker: Engine, schemes: DenseOrFactors) -> None:
        self._worker, self._schemes = worker, schemes
        self.batches = 0
        self.is_alone = False  # the last batch has the values that this worker gave it, and no other may change them
        self._other_stages: dict[int, Place] = {}  # parameters of the other pipeline stages, by registration number
        if worker.config.parts > 1:
            worker.features.enable(Feature(from_controller={Place: self._on_placement}))

    def _on_placement(self, sender: PeerId, body: Place, buffers: Sequence[Array]) -> None:
        self._other_stages[body.batch] = body

    def register(
        self, batch: Mapping[str, Array | Table], options: Mapping[str, Options], optimizer: str, timeout_s: float
    ) -> None:
        """One batch of parameters; returns when they are placed and, where it is on us, initialised.

        Where a replica has parts each registers its own: they are placed in the order of parts.
        """
        worker = self._worker
        first, before = not self.batches, len(worker.keyspace.parameters)
        for part in range(worker.config.parts):
            if part == worker.part:
                self._register(batch, options, optimizer, timeout_s)
            else:
                self._hear_of_others(optimizer, timeout_s)
        if first:
            names = [parameter.name for parameter in worker.keyspace.parameters[before:]]
            self._say(lambda: worker.config.without_effect(names))

    def _register(
        self, batch: Mapping[str, Array | Table], options: Mapping[str, Options], optimizer: str, timeout_s: float
    ) -> None:
        """What this worker trains."""
        worker = self._worker
        parameters = [
            one.parameter(name, options[name]) if isinstance(one, Table) else Parameter.of(name, one, options[name])
            for name, one in batch.items()
        ]
        number = self.batches
        specs = tuple(Spec.of(parameter) for parameter in parameters)
        if worker.config.compression == AUTO:
            measure(worker, self._schemes, timeout_s)
        who = WorkerId(worker.rank), worker.incarnation
        worker.send(CONTROLLER, _checked(worker.job, Register(*who, number, specs, worker.link, optimizer)))
        answer = self._answer(number, timeout_s)
        if answer.compression:
            parameters = [replace(p, options=decided(worker.config, p.options, answer.compression)) for p in parameters]
            self._say(lambda: f"compression {answer.compression}: {answer.why}")
        if len(answer.order_P):
            parameters = [parameters[place] for place in answer.order_P.tolist()]
        ids = self._place(parameters, optimizer, answer)
        if answer.initialise:
            self._initialise(ids, batch, timeout_s)
            worker.post(CONTROLLER, BatchReady(WorkerId(worker.rank), worker.incarnation, number))
            self._answer(number, timeout_s)
        steps_here = worker.session.cadence.carries == "delta"  # from what was pulled
        self.is_alone = answer.initialise and worker.size == 1 and worker.incarnation == 1 and not steps_here

    def _hear_of_others(self, optimizer: str, timeout_s: float) -> None:
        """What another part of the replica trains: its slices have numbers, but no memory here."""
        worker, number = self._worker, self.batches
        worker.post(CONTROLLER, Register(WorkerId(worker.rank), worker.incarnation, number, (), worker.link, optimizer))
        answer = self._answer(number, timeout_s)
        parameters = [spec.parameter() for spec in self._other_stages.pop(number).specs]
        self._place(parameters, optimizer, answer)
        worker.keyspace.elsewhere.update(parameter.name for parameter in parameters)

    def _place(self, parameters: list[Parameter], optimizer: str, answer: Registered) -> range:
        """The ids of their slices."""
        worker, number = self._worker, self.batches
        if optimizer and not number:
            worker.adopt(optimizer)
        if not knows_updates(worker.config, parameters):
            worker.session.overlays = False
        ids = worker.keyspace.extend(parameters)
        slices = [worker.keyspace.slices[i] for i in ids]
        copies, shared = replicas(worker.size, worker.config.parts), worker.session.gathers
        self._say(lambda: summary(slices, worker.arrays.codecs, copies, shared, is_first=not number))
        self.batches += 1
        worker.session.place(answer.shard_E.tolist(), [item.nbytes for item in slices])
        return ids

    def _say(self, what: Callable[[], str]) -> None:
        """One worker tells the user what holds for all; the others need not put it into words."""
        if self._worker.rank == 0 and self._worker.incarnation == 1 and (text := what()):
            print(f"ps: {text}", file=sys.stderr, flush=True)

    def _answer(self, number: int, timeout_s: float) -> Registered:
        """The controller's answer: where the batch lives. Raises: StoppedError where the job has ended before."""
        worker = self._worker
        worker.behind = None

        def wait(done: Callable[[], bool], seconds: float) -> None:
            ask = BatchAsked(WorkerId(worker.rank), worker.incarnation, number)
            missing = worker.missing
            worker.wait(done, seconds, lambda: missing.at_registration(number), lambda: worker.post(CONTROLLER, ask))

        wait(lambda: number in worker.placed or worker.stopped is not None, timeout_s)
        if worker.stopped is not None:
            try:
                wait(lambda: number in worker.placed, min(timeout_s, LAST_S))
            except DeadlineError:
                raise StoppedError(f"register: the job has stopped: {worker.stopped.reason}") from None
        return worker.placed.pop(number)

    def _initialise(self, ids: Iterable[int], batch: Mapping[str, Array | Table], timeout_s: float) -> None:
        """Sends the initial values; returns when the shards have them."""
        worker = self._worker
        flat = {name: np.ascontiguousarray(one) for name, one in batch.items() if not isinstance(one, Table)}
        known = worker.keyspace.tables
        tables = {name: one.started(known[name]) for name, one in batch.items() if isinstance(one, Table)}
        mine = {}
        for slice_id in ids:
            item = worker.keyspace.slices[slice_id]
            if item.table is None:
                mine[slice_id] = worker.arrays.gather(slice_id, flat, copy=True)
            else:
                mine[slice_id] = _rows_of(tables[item.table.name], item.bucket, worker.arrays.pool)
        worker.initial |= mine
        worker.perform(worker.session.init(mine, worker.port.now()))
        worker.wait(lambda: worker.session.is_initialised, timeout_s, worker.missing.silent_shards)
        for slice_id in mine:
            worker.initial.pop(slice_id).release()


def _rows_of(table: Merged | None, bucket: int, pool: Pool) -> Buffer:
    """What a bucket begins with."""
    buffer = Buffer(pool, np.empty(0 if table is None else table.nbytes(bucket), np.uint8), lent=True)  # used once
    if table is not None:
        table.encode(bucket, buffer.array)
    return buffer


def _checked(job: bytes, register: Register) -> Message:
    """The message. Raises: ConfigError for a batch that is too large to travel."""
    remedy = "register them in several calls, the same on all workers"
    if (count := len(register.specs)) > BATCH_MAX:
        raise ConfigError(f"register: expected at most {BATCH_MAX} parameters in one call, got {count}; {remedy}")
    header = wire.encode(job, register)
    if len(header) > BATCH_BYTES_MAX:
        most, got = (f"{nbytes / 2**20:.1f} MiB" for nbytes in (BATCH_BYTES_MAX, len(header)))
        raise ConfigError(f"register: expected names and shapes of at most {most} in one call, got {got}; {remedy}")
    return Message(header)
