"""Between workers and the controller: ranks, parameters, barriers, epochs, examples, rates, the end."""

from __future__ import annotations

from dataclasses import field
from typing import Annotated

from ps.keyspace import NAME_BYTES_MAX
from ps.messages.fields import IN_ORDER, Array64, AtClock, Flag, Number, Real, Specs, Text, Worker
from ps.types import frozen
from ps.wire import message
from ps.wire_fields import INT64, REAL, text, tuple_of

LOG_VALUES_MAX = 256  # that one `Log` takes


@message(40)
@frozen
class Enroll:
    """Worker or reader -> controller: rank -1 asks for any free one. Answered by Enrolled.

    nonce: another for each start of a process, so that nobody takes the answer to one that died at its address.
    place: where other parts of its replica dial it, between processes.
    """

    rank: Worker
    reader: Flag
    nonce: Number
    place: Text = ""


@message(41)
@frozen
class Enrolled:
    """The controller's word on rank, incarnation and run. The server is the authority: config is the run's own JSON.

    barriers: opened so far. epochs: data epochs that have ended. passed: barriers that an earlier incarnation has been
    through before its first clock; this one is not held up there again.
    """

    rank: Worker
    incarnation: Number
    nonce: Number  # of the Enroll
    size: Number
    config: Annotated[str, text(1 << 20)]
    barriers: Number = 0
    epochs: Number = 0
    passed: Number = 0


@message(42)
@frozen
class Register:
    """A batch of parameters; all workers register the same batches, one after the other. Answered by Registered.

    specs: empty where another part of the replica holds them; then Place says first what they are.
    """

    worker: Worker
    incarnation: Number
    batch: Number
    specs: Specs
    link: Real = 0.0  # bytes per second that this worker has measured to a server, where the run asks for it
    optimizer: Text = ""  # the server optimizer that the script asks for, where the run names none


@message(43)
@frozen
class Registered:
    """Where the batch lives. initialise: this worker's values are the initial ones: it sends them to the shards, says
    BatchReady, and is answered once more, like all others then."""

    batch: Number
    initialise: Flag
    epoch: Number
    shard_E: Array64
    compression: Text = ""  # what `auto` has become for this batch, and why
    why: Text = ""
    order_P: Array64 = field(
        default_factory=lambda: IN_ORDER
    )  # places in this worker's own batch, in the order that is in force; empty: the same


@message(59)
@frozen
class BatchReady:
    """Worker -> controller: the shards have the initial values of this batch."""

    worker: Worker
    incarnation: Number
    batch: Number


@message(68)
@frozen
class BatchAsked:
    """Worker -> controller: it still waits for this batch. Answered by Waiting, which says for whom."""

    worker: Worker
    incarnation: Number
    batch: Number


@message(46)
@frozen
class Progress:
    """Worker -> controller: a heartbeat that carries progress, not mere life."""

    worker: Worker
    incarnation: Number
    clock: AtClock


@message(49)
@frozen
class Barrier:
    """Worker -> controller: it has come to this barrier. begun: it has finished a clock in this incarnation."""

    worker: Worker
    incarnation: Number
    number: Number
    begun: Flag


@message(50)
@frozen
class BarrierOpen:
    number: Number


@message(54)
@frozen
class EpochDone:
    """Worker -> controller: it has been through its part of this data epoch."""

    worker: Worker
    incarnation: Number
    epoch: Number


@message(55)
@frozen
class EpochEnd:
    """Controller -> workers: enough workers have finished this data epoch; go on to the next."""

    epoch: Number


@message(56)
@frozen
class Skipped:
    """Worker -> controller: examples of this epoch that it left out because of EpochEnd."""

    worker: Worker
    incarnation: Number
    epoch: Number
    examples: Number


@message(69)
@frozen
class Blocked:
    """Worker -> controller: it waits for another worker, as it has just been told; said again while that is so.

    by: that one; -1: it waits for nobody any more. why: for whom, and where, in words.
    """

    worker: Worker
    incarnation: Number
    by: Worker
    why: Text


@message(65)
@frozen
class Lease:
    """Worker -> controller: it asks for its next examples of a data set. Answered by Leased, once there are any; else
    by Withheld, each time it is asked.

    Positions run over all epochs: place p of epoch e is e * examples + p. id: grows with each question of this
    incarnation. clock: its own. size: positions asked for at most; 0: no question, only news. waits: it pushes nothing
    until it has an answer, and closes no clock. rate: positions that it computes per second, waits left out; 0: not
    known yet. start_P, stop_P: what it is through with.
    """

    worker: Worker
    incarnation: Number
    data: Annotated[str, text(NAME_BYTES_MAX)]
    examples: Number
    epochs: Number
    id: Number
    clock: Number
    size: Number
    waits: Flag
    rate: Real
    start_P: Array64
    stop_P: Array64


@message(66)
@frozen
class Leased:
    """Positions [start, stop), of one epoch, are this worker's; none: all are done. floor: all below is done.

    pace, share: its rate over the mean of all workers' and over the largest; 1 while that is not known. until: where
    all is done, the clock at which every worker ends.
    """

    data: Annotated[str, text(NAME_BYTES_MAX)]
    id: Number
    start: Number
    stop: Number
    floor: Number
    pace: Real
    share: Real
    until: Number


@message(67)
@frozen
class Withheld:
    """Nothing is free: others still hold the rest. worker: one that does; its clock, its last sign of life.

    asked: the clock of the question. The worker may close it, and no further one before it has asked again.
    """

    data: Annotated[str, text(NAME_BYTES_MAX)]
    id: Number
    asked: Number
    worker: Worker
    clock: Annotated[int, INT64]
    silent_s: Real


@message(57)
@frozen
class SetLr:
    """Worker -> controller: from `at_clock` on the learning rate is `lr`. Answered by LrSet."""

    worker: Worker
    incarnation: Number
    id: Number
    lr: Real
    at_clock: AtClock


@message(60)
@frozen
class LrSet:
    """The change of this id is in force on every shard."""

    id: Number


@message(58)
@frozen
class Log:
    """Worker -> controller: metrics of one clock, logged `ago` seconds before: for the view, stop rules, sweeps."""

    worker: Worker
    incarnation: Number
    clock: AtClock
    ago: Annotated[float, REAL]
    names: Annotated[tuple[str, ...], tuple_of(text(NAME_BYTES_MAX), LOG_VALUES_MAX)]
    values: Annotated[tuple[float, ...], tuple_of(REAL, LOG_VALUES_MAX)]


@message(53)
@frozen
class Done:
    """Worker -> controller: train() returned (error empty) or raised. leaves: it was asked to; others go on."""

    worker: Worker
    incarnation: Number
    error: Text
    leaves: Flag = False


@message(70)
@frozen
class KeepState:
    """Controller -> worker: its state belongs to this checkpoint, as it is when `clock` clocks are finished; 0: after
    the next one. cut: another for each try. Answered by StateKept."""

    cut: Number
    number: Number
    clock: AtClock


@message(71)
@frozen
class StateKept:
    """Worker -> controller: it has taken its state at this clock; a later one than was asked for: it was too late."""

    worker: Worker
    incarnation: Number
    cut: Number
    clock: AtClock


@message(72)
@frozen
class Written:
    """Worker or shard -> controller: its part of a checkpoint. why: it could not be written; empty: it is."""

    cut: Number
    name: Annotated[str, text(NAME_BYTES_MAX)]
    nbytes: Number
    crc32: Number
    why: Text = ""


@message(51)
@frozen
class Stop:
    """Anyone -> controller, controller -> all: the job ends; failed: as an error."""

    reason: Text
    failed: Flag
