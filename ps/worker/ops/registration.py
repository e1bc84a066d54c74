"""Parameter registration: the controller assigns slices to servers, and one worker uploads the initial values."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from ps import wire
from ps.buffer_pool import Buffer, Pool
from ps.compression.accuracy_loss import accuracy_warnings
from ps.compression.startup_summary import describe_compression
from ps.config.auto_compression import AUTO, with_selected_codec
from ps.config.pipeline import count_pipelines
from ps.errors import ConfigError, DeadlineError, StoppedError
from ps.keyspace import Options, Parameter, Slice
from ps.messages import (
    REGISTRATION_PARAMETERS_MAX,
    PlaceSlices,
    Register,
    RegisterReply,
    RegistrationPoll,
    RegistrationReady,
    Spec,
)
from ps.tables.worker_table_api import MergedRows, Table
from ps.transport.base import Message
from ps.types import CONTROLLER, Array, PeerId, WorkerId
from ps.worker.core.clocks_and_versions import can_reproduce_updates
from ps.worker.encoding.factor_choice import SchemeSelector
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks
from ps.worker.ops.bandwidth_probe import ensure_bandwidth

REGISTRATION_BYTES_MAX = 48 << 20  # leaves room for the placement data within the 64 MiB header limit
STOP_GRACE_S = 1.0  # grace period for a reply that is in flight when the job stops


class Registrar:
    """The component that registers a worker's parameters with the controller and the servers."""

    def __init__(self, worker: EventLoop, schemes: SchemeSelector) -> None:
        self._worker, self._schemes = worker, schemes
        self.count = 0
        self.is_sole_writer = False  # this worker initialized the last registration, and no other worker can change it
        self._warnings: set[str] = set()  # already printed
        # parameters of the other pipeline stages, by registration number
        self._other_stages: dict[int, PlaceSlices] = {}
        if worker.config.parts > 1:
            worker.features.enable(FeatureHooks(from_controller={PlaceSlices: self._on_placement}))

    def _on_placement(self, sender: PeerId, body: PlaceSlices, buffers: Sequence[Array]) -> None:
        self._other_stages[body.batch] = body

    def register(
        self, values: Mapping[str, Array | Table], options: Mapping[str, Options], optimizer: str, timeout_s: float
    ) -> None:
        """Register parameters, and block until they are placed and any initial values from this worker are uploaded.

        With pipeline parallelism, each stage registers its own parameters, and they are placed in stage order.
        """
        worker = self._worker
        first, before = not self.count, len(worker.keyspace.parameters)
        for stage in range(worker.config.parts):
            if stage == worker.stage:
                self._register(values, options, optimizer, timeout_s)
            else:
                self._register_other_stage(optimizer, timeout_s)
        if first:
            names = [parameter.name for parameter in worker.keyspace.parameters[before:]]
            self._announce(lambda: worker.config.without_effect(names))

    def _register(
        self, values: Mapping[str, Array | Table], options: Mapping[str, Options], optimizer: str, timeout_s: float
    ) -> None:
        """Register the parameters that this worker trains."""
        worker = self._worker
        parameters = [
            value.parameter(name, options[name])
            if isinstance(value, Table)
            else Parameter.from_array(name, value, options[name])
            for name, value in values.items()
        ]
        number = self.count
        specs = tuple(Spec.from_parameter(parameter) for parameter in parameters)
        if worker.config.compression == AUTO:
            ensure_bandwidth(worker, self._schemes, timeout_s)
        sender = WorkerId(worker.rank), worker.incarnation
        worker.send(
            CONTROLLER, _encode_registration(worker.job, Register(*sender, number, specs, worker.bandwidth, optimizer))
        )
        reply = self._await_reply(number, timeout_s)
        if reply.compression:
            parameters = [
                replace(p, options=with_selected_codec(worker.config, p.options, reply.compression)) for p in parameters
            ]
            self._announce(lambda: f"compression {reply.compression}: {reply.compression_reason}")
        if len(reply.order_P):
            parameters = [parameters[index] for index in reply.order_P.tolist()]
        ids = self._place(parameters, optimizer, reply)
        if reply.initialize:
            self._initialize(ids, values, timeout_s)
            worker.post(CONTROLLER, RegistrationReady(WorkerId(worker.rank), worker.incarnation, number))
            self._await_reply(number, timeout_s)
        steps_locally = worker.session.cadence.carries == "delta"  # local steps need pulled values as their baseline
        self.is_sole_writer = reply.initialize and worker.size == 1 and worker.incarnation == 1 and not steps_locally

    def _register_other_stage(self, optimizer: str, timeout_s: float) -> None:
        """Learn another pipeline stage's parameters, which take up slice ids but no memory on this worker."""
        worker, number = self._worker, self.count
        worker.post(
            CONTROLLER, Register(WorkerId(worker.rank), worker.incarnation, number, (), worker.bandwidth, optimizer)
        )
        reply = self._await_reply(number, timeout_s)
        parameters = [spec.to_parameter() for spec in self._other_stages.pop(number).specs]
        self._place(parameters, optimizer, reply)
        worker.keyspace.other_stage_names.update(parameter.name for parameter in parameters)

    def _place(self, parameters: list[Parameter], optimizer: str, reply: RegisterReply) -> range:
        """Add placed parameters to the keyspace and the session, and return their slice ids."""
        worker, number = self._worker, self.count
        if optimizer and not number:
            worker.adopt_optimizer(optimizer)
        if not can_reproduce_updates(worker.config, parameters):
            worker.session.updates_cache = False
        ids = worker.keyspace.extend(parameters)
        slices = [worker.keyspace.slices[i] for i in ids]
        pipelines, shared = count_pipelines(worker.size, worker.config.parts), worker.session.is_synchronous
        self._announce(
            lambda: describe_compression(slices, worker.arrays.codecs, pipelines, shared, is_first=not number)
        )
        self._announce(lambda: self._new_accuracy_warnings(slices))
        self.count += 1
        worker.session.add_slices(reply.shard_E.tolist(), [item.nbytes for item in slices])
        return ids

    def _new_accuracy_warnings(self, slices: Sequence[Slice]) -> str:
        """Return the warnings about these slices' codecs that no earlier registration has printed."""
        worker, codecs = self._worker, self._worker.arrays.codecs
        used = (codec for item in slices for codec in (codecs.push_codec(item), codecs.pull_codec(item)))
        new = accuracy_warnings(used, worker.optimizer, worker.config.model()) - self._warnings
        self._warnings |= new
        return "\nps: ".join(sorted(new))

    def _announce(self, build_text: Callable[[], str]) -> None:
        """Print a run-wide notice from the first incarnation of rank 0. Other workers do not build the text."""
        if self._worker.rank == 0 and self._worker.incarnation == 1 and (text := build_text()):
            print(f"ps: {text}", file=sys.stderr, flush=True)

    def _await_reply(self, number: int, timeout_s: float) -> RegisterReply:
        """Wait for the controller's reply to a `register` call. Raise StoppedError if the job stops first."""
        worker = self._worker
        worker.blocker = None

        def wait(done: Callable[[], bool], seconds: float) -> None:
            poll = RegistrationPoll(WorkerId(worker.rank), worker.incarnation, number)
            stalls = worker.stalls
            worker.wait(
                done, seconds, lambda: stalls.describe_registration(number), lambda: worker.post(CONTROLLER, poll)
            )

        wait(lambda: number in worker.register_replies or worker.stopped is not None, timeout_s)
        if worker.stopped is not None:
            try:
                wait(lambda: number in worker.register_replies, min(timeout_s, STOP_GRACE_S))
            except DeadlineError:
                raise StoppedError(f"register: the job has stopped: {worker.stopped.reason}") from None
        return worker.register_replies.pop(number)

    def _initialize(self, ids: Iterable[int], values: Mapping[str, Array | Table], timeout_s: float) -> None:
        """Send the initial values, and block until the servers have acknowledged them."""
        worker = self._worker
        flat = {name: np.ascontiguousarray(value) for name, value in values.items() if not isinstance(value, Table)}
        known = worker.keyspace.tables
        tables = {name: value.started(known[name]) for name, value in values.items() if isinstance(value, Table)}
        buffers = {}
        for slice_id in ids:
            item = worker.keyspace.slices[slice_id]
            if item.table is None:
                buffers[slice_id] = worker.arrays.gather(slice_id, flat, copy=True)
            else:
                buffers[slice_id] = _encode_initial_rows(tables[item.table.name], item.bucket, worker.arrays.pool)
        worker.initial |= buffers
        worker.perform(worker.session.init(buffers, worker.driver.now()))
        worker.wait(lambda: worker.session.is_initialized, timeout_s, worker.stalls.describe_silent_shards)
        for slice_id in buffers:
            worker.initial.pop(slice_id).release()


def _encode_initial_rows(table: MergedRows | None, bucket: int, pool: Pool) -> Buffer:
    """Encode the initial rows of one embedding-table bucket."""
    buffer = Buffer(pool, np.empty(0 if table is None else table.nbytes(bucket), np.uint8), lent=True)  # used once
    if table is not None:
        table.encode(bucket, buffer.array)
    return buffer


def _encode_registration(job: bytes, register: Register) -> Message:
    """Serialize a request to register parameters. Raise ConfigError if it is too large for one message."""
    remedy = "register them in several calls, the same on all workers"
    if (count := len(register.specs)) > REGISTRATION_PARAMETERS_MAX:
        raise ConfigError(
            f"register: expected at most {REGISTRATION_PARAMETERS_MAX} parameters in one call, got {count}; {remedy}"
        )
    header = wire.encode(job, register)
    if len(header) > REGISTRATION_BYTES_MAX:
        limit, actual = (f"{nbytes / 2**20:.1f} MiB" for nbytes in (REGISTRATION_BYTES_MAX, len(header)))
        raise ConfigError(f"register: expected names and shapes of at most {limit} in one call, got {actual}; {remedy}")
    return Message(header)
