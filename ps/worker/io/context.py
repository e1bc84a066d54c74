"""What the parts of a worker share, and lie above: who it is, its numbers and arrays, its line to the others."""

from __future__ import annotations

import os
from typing import Any
from weakref import ref

from ps.buffers import Buffer
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.keyspace import Keyspace
from ps.messages import Enrolled, Stop, Waiting
from ps.metrics import Metrics
from ps.transport.base import Message
from ps.transport.outbox import Outbox
from ps.types import PeerId
from ps.worker.core.actions import Left
from ps.worker.core.progress import knows_updates
from ps.worker.core.session import Session
from ps.worker.encoding.arrays import Arrays
from ps.worker.encoding.encoder import Packed, encoder_seed
from ps.worker.io.driver import Port


class Shared:
    """One worker that the controller knows. The session decides, the arrays are its; both say nothing of the network.

    S, E as in `progress`.
    """

    def __init__(self, port: Port, outbox: Outbox, metrics: Metrics, job: bytes, enrolled: Enrolled) -> None:
        self.port, self.outbox, self.metrics, self.job = port, outbox, metrics, job
        self.pid = os.getpid()
        self.rank, self.size, self.incarnation = int(enrolled.rank), enrolled.size, enrolled.incarnation
        self.config = RunConfig.model_validate_json(enrolled.config)
        self.rule = self.config.rule()
        metrics.traces = self.config.trace
        model, codecs = self.config.model(), self.config.codecs()
        self.session = Session(
            self.rank,
            self.incarnation,
            model,
            self.config.servers,
            knows_updates(self.config),
            self.config.resend_s,
            self.config.inflight_clocks,
        )
        self.keyspace = Keyspace()
        keeps = model.cadence.lazy or model.cadence.steps_locally
        seed = encoder_seed(self.config.seed, self.rank)
        self.arrays = Arrays(self.keyspace, model.cadence, keeps, codecs, seed, port.empty)
        self.stopped: Stop | None = None
        self.behind: Waiting | None = None  # whom a barrier, or a batch without initial values, waits for
        self.answers = 0  # that have said whom a wait is for
        self.has_ticked = False
        self.waited_s = 0.0  # for others, in all calls so far
        self.link = 0.0  # bytes per second to a server; 0: not measured
        self.initial: dict[int, Buffer] = {}  # values that are being sent, by slice
        self.verdicts: dict[int, ref[Left]] = {}  # of pushes, while somebody may ask
        self.has_notes = False  # some have to leave before anything else is pushed
        self.late_notes: list[tuple[int, Packed]] = []  # by slice: their round was committed without them

    @property
    def part(self) -> int:
        """Which part of the model it has, from 0."""
        return self.rank % self.config.parts

    @property
    def rate(self) -> float:
        """The rate at which a gradient of this worker enters the values."""
        return self.session.lr * self.session.rate

    @property
    def busy_s(self) -> float:
        """Seconds, from any begin, without what was waited for others: for the difference of two."""
        return self.port.now() - self.waited_s

    def followed(self, push: int) -> Left:
        """What the verdicts of this push come to, noted as long as somebody holds it."""
        left, verdicts = Left(push), self.verdicts
        verdicts[push] = ref(left, lambda _: verdicts.pop(push, None))
        return left

    def adopt(self, optimizer: str) -> None:
        """The servers use the script's own optimizer from now on."""
        self.config = self.config.with_optimizer(optimizer)
        self.rule = self.config.rule()
        self.session.overlays = knows_updates(self.config)

    def check_process(self) -> None:
        """First of all: another process may not even take a lock, its holder can be a thread that it does not have."""
        if self.pid != os.getpid():
            raise ConfigError(
                "this client was made before a fork: its connections belong to the parent process; "
                "call ps.connect() in the child, or start children with 'spawn'"
            )

    def post(self, to: PeerId, body: Any) -> None:
        """A message without payload, at once."""
        self.check_process()
        self.outbox.post(to, body)
        self.outbox.flush()

    def send(self, to: PeerId, message: Message) -> None:
        """Any message."""
        self.check_process()
        self.outbox.hand_over(to, message)
