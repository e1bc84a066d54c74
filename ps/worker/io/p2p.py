"""Arrays that the workers of one replica send each other: what is under way, what has come, what is needed again.

An array is known by its box, its sender's clock, and its place among those of that clock. So a worker that was started
again may do its clock again: what it sends a second time counts once, and what it was sent for that clock the others
have kept until the servers know that it is through with it.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np

from ps.buffers import Buffer
from ps.errors import FrameError
from ps.keyspace import numpy_dtype
from ps.messages import Mail, MailHad, Missed, Partner, PartnerOver
from ps.types import CONTROLLER, Array, Clock, PeerId, WorkerId, worker_peer
from ps.worker.core.retransmit import Resends
from ps.worker.io.event_loop import Engine
from ps.worker.io.features import Feature

log = logging.getLogger("ps")

PROMPT_BYTES = 64 << 10  # from this size on an array is not sent again for want of a word: it leaves at once
MAIL_BYTES_MAX = 1 << 30  # sent to one worker, whose script has not received them; a single array may be larger
FLOATS = "float16", "bfloat16", "float32", "float64", "complex64", "complex128"
DTYPES = frozenset({"bool", *FLOATS, *(f"{kind}{bits}" for kind in ("int", "uint") for bits in (8, 16, 32, 64))})
Key: TypeAlias = tuple[str, int, int]  # box, clock, place


@dataclass(eq=False, slots=True)
class Letter:
    """One array that this worker has sent."""

    body: Mail
    data: Buffer
    has_arrived: bool = False
    is_taken: bool = False


class Mailboxes:
    """Those of one worker."""

    def __init__(self, worker: Engine) -> None:
        self._worker, self._clock = worker, worker.session.clock
        self._keeps = worker.config.keep_versions  # who is lost comes back, and does its clock again
        self.partners: dict[int, int] = {}  # rank -> incarnation
        self.over: dict[int, PartnerOver] = {}  # by rank: who sends nothing more, and why
        self.is_broken = False  # a part of the replica was lost for good
        self.sender_of: dict[str, int] = {}  # box -> rank
        self.waiting_bytes: Counter[int] = Counter()  # rank -> sent there, and not received by its script
        self._sent: dict[int, dict[Key, Letter]] = {}  # by rank
        self._came: dict[Key, Array] = {}
        self._unconfirmed: set[Key] = set()  # of those that came
        self._put: Counter[tuple[int, str]] = Counter()  # of this clock, by receiver and box
        self._taken: Counter[str] = Counter()  # of this clock, by box
        self._taken_before: Counter[str] | None = None  # of the last clock; None: there was none
        self._resends = Resends(worker.config.resend_s)
        self._is_through = False  # it will ask for nothing again
        worker.features.enable(
            Feature(
                from_controller={Partner: self._on_peer_started, PartnerOver: self._on_peer_ended},
                from_workers={Mail: self._on_message, MailHad: self._on_message},
                timer=self,
                before_wait=self._send_acks,
            )
        )

    # ---- the script -------------------------------------------------------------------------------------------------

    def put(self, to: int, box: str, array: Array) -> None:
        """Sends a copy of the array to this rank."""
        worker = self._worker
        self._follow_clock()
        place = self._put[to, box]
        self._put[to, box] += 1
        who = WorkerId(worker.rank), worker.incarnation
        body = Mail(*who, box, self._clock, place, array.dtype.name, array.shape)
        letter = Letter(body, worker.arrays.pool.copy(array.reshape(-1)))
        self._sent.setdefault(to, {})[box, self._clock, place] = letter
        self.waiting_bytes[to] += letter.data.array.nbytes
        if to in self.partners:  # else it leaves when that one is there
            self._send(to, letter)

    def is_here(self, box: str) -> bool:
        """The next array of this box has come."""
        self._follow_clock()
        return (box, self._clock, self._taken[box]) in self._came

    @property
    def unread(self) -> list[str]:
        """Mailboxes with arrays of this clock that the script has not received."""
        return sorted({box for box, clock, _ in self._came if clock == self._clock})

    def is_over(self, box: str) -> bool:
        """Nothing more comes: its sender is gone, or the replica does not end this clock any more."""
        sender, others = self.sender_of.get(box, -1), self._worker.config.parts - 1
        if self.is_broken or sender in self.over or (sender < 0 and len(self.over) == others):
            return True
        # At a stop some leave at a clock that others have begun: those would wait for each other behind them.
        return self._worker.stopped is not None and any(body.clock <= self._clock for body in self.over.values())

    def take(self, box: str) -> Array:
        """It, for good."""
        key = box, self._clock, self._taken[box]
        self._taken[box] += 1
        self._unconfirmed.discard(key)
        self._answer(self.sender_of[box], key, taken=True)
        return self._came.pop(key)

    @property
    def must_arrive(self) -> bool:
        """What is sent in a clock is with the others before the servers hear that it is over: once they know, nobody
        does it again."""
        if not (self._keeps and self._put):
            return False
        self._follow_clock()
        return bool(self._put)

    def owed(self) -> int:
        """A rank that is still there, and has not got all that was sent to it; -1: none."""
        sent = (
            (to, letter) for to, letters in self._sent.items() if to not in self.over for letter in letters.values()
        )
        return next((to for to, letter in sent if not letter.has_arrived), -1)

    def end(self) -> None:
        """This worker is through: all who have sent it something may forget that."""
        self._is_through = True
        for rank in sorted(set(self.sender_of.values())):
            self._answer(rank, ("", self._clock, 0), taken=False)

    def needed_by(self) -> int:
        """A rank that would need mail of this worker again if it was started anew; -1: none."""
        return next((to for to, sent in self._sent.items() if self._keeps and sent and to not in self.over), -1)

    def remind(self, rank: int) -> None:
        """It is to say how far it is: the answer to any array does."""
        self._send(rank, min(self._sent[rank].values(), key=lambda letter: letter.data.array.nbytes))

    def ask(self, by: int) -> None:
        """The controller is to say where this one stands; -1: the part that is furthest behind."""
        worker = self._worker
        worker.post(CONTROLLER, Missed(WorkerId(worker.rank), worker.incarnation, WorkerId(by)))

    def _follow_clock(self) -> None:
        """What belongs to a clock that has ended is of no use any more."""
        if (clock := self._worker.session.clock) == self._clock:
            return
        self._taken_before = self._taken if self._worker.has_ticked and clock == self._clock + 1 else None
        self._clock, self._put, self._taken = clock, Counter(), Counter()
        for key in [key for key in self._came if key[1] < clock]:
            if self._worker.has_ticked:  # else an earlier incarnation had it
                self._waste(*key)
            del self._came[key]
            self._unconfirmed.discard(key)
            self._answer(self.sender_of[key[0]], key, taken=True)  # else it is kept there for ever

    def _waste(self, box: str, clock: int, place: int) -> None:
        log.warning(
            "worker %d: mailbox %r: expected all arrays of clock %d to be received before its tick, got number %d "
            "left; it is gone", self._worker.rank, box, clock, place,
        )  # fmt: skip

    # ---- the other workers ------------------------------------------------------------------------------------------

    def _on_peer_started(self, sender: PeerId, body: Partner, buffers: Sequence[Array]) -> None:
        """Connect to a stage that has started or restarted, and send it the messages retained for it."""
        rank = int(body.worker)
        self._worker.port.is_reached(rank, body.place)
        self.over.pop(rank, None)
        self._know(rank, body.incarnation)

    def _on_peer_ended(self, sender: PeerId, body: PartnerOver, buffers: Sequence[Array]) -> None:
        self.over[int(body.worker)] = body
        self.is_broken |= body.lost
        self._worker.leaves |= body.lost

    def _know(self, rank: int, incarnation: int) -> bool:
        """False: it speaks of an incarnation that is over."""
        known = self.partners.get(rank, 0)
        if incarnation > known:
            self.partners[rank] = incarnation
            for letter in self._sent.get(rank, {}).values():
                if letter.is_taken:
                    self.waiting_bytes[rank] += letter.data.array.nbytes
                letter.has_arrived = letter.is_taken = False
                self._send(rank, letter)
        return incarnation >= known

    def _on_message(self, sender: PeerId, body: Mail | MailHad, buffers: Sequence[Array]) -> None:
        if not self._know(int(body.worker), body.incarnation):
            return
        if isinstance(body, Mail):
            try:
                self._receive(body, buffers)
            except FrameError as error:
                self._worker.reject(sender, error)
        else:
            self._had(body)

    def _receive(self, mail: Mail, buffers: Sequence[Array]) -> None:
        self._follow_clock()
        rank, key = int(mail.worker), (mail.box, int(mail.clock), mail.place)
        known = self.sender_of.setdefault(mail.box, rank)
        if known != rank:
            raise FrameError(
                f"mailbox {mail.box!r}: expected arrays of worker {known}, as before, got one of worker {rank}; give "
                "each sender a name of its own"
            )
        taken = mail.clock < self._clock or (mail.clock == self._clock and mail.place < self._taken[mail.box])
        if not taken and key not in self._came:
            self._came[key] = _array_of(mail, buffers)
        before = self._taken_before
        if mail.clock == self._clock - 1 and before is not None and mail.place >= before[mail.box]:
            self._waste(*key)
            before[mail.box] = mail.place + 1
        if taken:
            self._answer(rank, key, taken)
        else:
            self._unconfirmed.add(key)

    def _send_acks(self) -> None:
        """Says what has arrived. The script may take it at once: that is one message less."""
        if self._unconfirmed:
            unconfirmed, self._unconfirmed = self._unconfirmed, set()
            for key in sorted(unconfirmed):
                self._answer(self.sender_of[key[0]], key, taken=False)

    def _answer(self, rank: int, key: Key, taken: bool) -> None:
        worker = self._worker
        who = WorkerId(worker.rank), worker.incarnation
        box, clock, place = key
        over = Clock(worker.session.closed + self._is_through)
        worker.outbox.post(worker_peer(rank), MailHad(*who, box, Clock(clock), place, taken, over))

    def _had(self, had: MailHad) -> None:
        rank, key = int(had.worker), (had.box, int(had.clock), had.place)
        sent = self._sent.get(rank, {})
        if (letter := sent.get(key)) is not None:
            letter.has_arrived = True
            self._resends.answered(("mail", rank, id(letter)))
            if had.taken:
                self._is_taken(rank, letter)
        for key, letter in list(sent.items()):
            is_over = letter.has_arrived and key[1] < had.over
            if is_over:  # the answer that said so may be lost
                self._is_taken(rank, letter)
            if is_over or (letter.is_taken and not self._keeps):
                sent.pop(key).data.release()

    def _is_taken(self, rank: int, letter: Letter) -> None:
        if not letter.is_taken:
            letter.is_taken = True
            self.waiting_bytes[rank] -= letter.data.array.nbytes

    def _send(self, to: int, letter: Letter) -> None:
        worker, pool = self._worker, self._worker.arrays.pool
        self._resends.sent(("mail", to, id(letter)), worker.port.now())
        under_way, key = self._resends.sending, (id(letter), to)
        under_way.begin(key)
        data = letter.data.hold()
        buffers = [data.array] if data.array.size else []
        worker.outbox.send(
            worker_peer(to), letter.body, buffers, lambda: pool.release((data,)), lambda: under_way.end(key)
        )

    # ---- time -------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float:
        """When `on_timer` has something to do; infinity when nothing is unanswered."""
        return self._resends.earliest

    def on_timer(self, now: float) -> None:
        """Sends again what has been unanswered for too long."""
        open_ = {id(letter): (to, letter) for to, sent in self._sent.items() for letter in sent.values()}
        due = self._resends.take_due(now, lambda key: key[-1] in open_ and not open_[key[-1]][1].has_arrived)
        for key in due:
            to, letter = open_[key[-1]]
            if to in self.over:
                self._resends.answered(key)
            else:
                self._send(to, letter)


def _array_of(mail: Mail, buffers: Sequence[Array]) -> Array:
    """A copy of what came. Raises: FrameError."""
    what = f"mailbox {mail.box!r}: worker {mail.worker}"
    if mail.dtype not in DTYPES:
        raise FrameError(f"{what}: dtype: expected one of {', '.join(sorted(DTYPES))}, got {mail.dtype!r}")
    dtype, size = numpy_dtype(mail.dtype), math.prod(mail.shape)
    nbytes = sum(buffer.nbytes for buffer in buffers)
    if len(buffers) > 1 or nbytes != size * dtype.itemsize:
        raise FrameError(f"{what}: expected {size * dtype.itemsize} bytes of {mail.shape} {mail.dtype}, got {nbytes}")
    if not size:
        return np.empty(mail.shape, dtype)
    made: Array = buffers[0].reshape(-1).view(np.uint8).copy().view(dtype).reshape(mail.shape)
    return made
