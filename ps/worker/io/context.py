"""State shared by all components of a worker: identity, configuration, session, arrays and outbox."""

from __future__ import annotations

import os
from typing import Any
from weakref import ref

from ps.buffer_pool import Buffer
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.keyspace import Keyspace
from ps.messages import EnrollReply, Stop, Waiting
from ps.metrics import Metrics
from ps.optim.add import Add
from ps.transport.base import Message
from ps.transport.batching_send_queue import Outbox
from ps.types import PeerId
from ps.worker.core.actions import PushHandle
from ps.worker.core.clocks_and_versions import can_reproduce_updates
from ps.worker.core.session import Session
from ps.worker.encoding.array_store import WorkerArrays
from ps.worker.encoding.encoder import EncodedFrame, encoder_seed, outlier_limit
from ps.worker.io.clock_and_network import Driver


class WorkerContext:
    """The shared state of an enrolled worker, which connects its I/O-free session and arrays to the network."""

    def __init__(self, driver: Driver, outbox: Outbox, metrics: Metrics, job: bytes, enrolled: EnrollReply) -> None:
        self.driver, self.outbox, self.metrics, self.job = driver, outbox, metrics, job
        self.pid = os.getpid()
        self.rank, self.size, self.incarnation = int(enrolled.rank), enrolled.size, enrolled.incarnation
        self.config = RunConfig.model_validate_json(enrolled.config)
        self.optimizer = self.config.rule()
        metrics.traces = self.config.trace
        model, codecs = self.config.model(), self.config.codecs()
        self.start_clock = 0  # the clock at which this process joined the job
        self.session = Session(
            self.rank,
            self.incarnation,
            model,
            self.config.servers,
            can_reproduce_updates(self.config),
            self.config.resend_s,
            self.config.inflight_clocks,
        )
        self.keyspace = Keyspace()
        has_cache = model.cadence.lazy or model.cadence.steps_locally
        seed = encoder_seed(self.config.seed, self.rank)
        self.arrays = WorkerArrays(self.keyspace, model.cadence, has_cache, codecs, seed, driver.empty)
        self.arrays.encoder.has_stateful_optimizer = bool(self.optimizer.state)
        self.arrays.encoder.limit = outlier_limit(self.config, self.size)
        self.arrays.encoder.warns_of_masks = self.rank == 0
        self.stopped: Stop | None = None
        self.blocker: Waiting | None = None  # the controller's latest report of the worker that blocks this one
        self.status_replies = 0  # number of replies that have identified a blocking worker
        self.has_ticked = False
        self.waited_s = 0.0  # total time spent blocked
        self.bandwidth = 0.0  # bandwidth to a server in bytes per second, or 0 if not measured
        self.saved_bandwidth = 0.0  # the measurement to reuse after a resume, if any
        self.initial: dict[int, Buffer] = {}  # initial values in flight, by slice
        self.push_handles: dict[int, ref[PushHandle]] = {}  # by push id, while a future references the handle
        self.has_overrides = False  # overrides are queued and must be sent before the next push
        # (slice id, frame) of overrides that missed their round
        self.late_overrides: list[tuple[int, EncodedFrame]] = []

    @property
    def stage(self) -> int:
        """This worker's zero-based pipeline stage."""
        return self.rank % self.config.parts

    @property
    def joins_late(self) -> bool:
        """Whether this process is a replacement or an addition, rather than one that the job started with."""
        return self.incarnation > 1 or self.rank >= self.config.workers

    @property
    def is_optional(self) -> bool:
        """Whether the job would have started without this process, so that a failure to join is its own."""
        is_surplus = self.rank >= self.config.workers
        may_be_dropped = self.config.on_worker_loss == "drop" and (self.joins_late or self.config.workers_max > 0)
        return self.config.parts == 1 and (is_surplus or may_be_dropped)

    @property
    def effective_lr(self) -> float:
        """The effective learning rate that servers apply to this worker's gradients."""
        return self.session.lr * self.session.rate

    @property
    def feedback_lr(self) -> float:
        """The learning rate whose changes rescale error-feedback residuals, or 0 if the optimizer ignores it."""
        return 0.0 if isinstance(self.optimizer, Add) else self.effective_lr

    @property
    def busy_s(self) -> float:
        """A timer, in seconds, that pauses while the worker is blocked. Only differences are meaningful."""
        return self.driver.now() - self.waited_s

    def track_push(self, push: int) -> PushHandle:
        """Return a handle that collects the results of a push for as long as the handle is referenced."""
        handle, handles = PushHandle(push), self.push_handles
        handles[push] = ref(handle, lambda _: handles.pop(push, None))
        return handle

    def adopt_optimizer(self, optimizer: str) -> None:
        """Update the local configuration after the servers have switched to the script's optimizer."""
        self.config = self.config.with_optimizer(optimizer)
        self.optimizer = self.config.rule()
        self.arrays.encoder.has_stateful_optimizer = bool(self.optimizer.state)
        self.session.updates_cache = can_reproduce_updates(self.config)

    def check_process(self) -> None:
        """Raise ConfigError in a forked child.

        Call this before taking a lock, whose owner may not exist in the child.
        """
        if self.pid != os.getpid():
            raise ConfigError(
                "This client was created before a fork, so its connections belong to the parent process. "
                "Call ps.connect() in the child, or start children with 'spawn'."
            )

    def post(self, to: PeerId, body: Any) -> None:
        """Send a message without a payload immediately."""
        self.check_process()
        self.outbox.post(to, body)
        self.outbox.flush()

    def send(self, to: PeerId, message: Message) -> None:
        """Send an already serialized message, with or without a payload."""
        self.check_process()
        self.outbox.send_encoded(to, message)
