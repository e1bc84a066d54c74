"""Messages between workers and the controller: enrollment, registration, barriers, data leases and shutdown."""

from __future__ import annotations

from dataclasses import field
from typing import Annotated

from ps.keyspace import NAME_BYTES_MAX
from ps.messages.fields import IDENTITY_ORDER, Array64, ClockField, Flag, Number, RankField, Real, Specs, Text
from ps.types import frozen
from ps.wire import message
from ps.wire_fields import INT64, REAL, text, tuple_of

LOG_VALUES_MAX = 256  # maximum number of metrics in one `LogMetrics` message


@message(40)
@frozen
class Enroll:
    """Worker or reader -> controller: a request to join the job. The reply is `EnrollReply`.

    Attributes:
        rank: Requested rank, or -1 for any free rank.
        nonce: Unique per process start, so that a reply to a dead process at the same address is ignored.
        address: Where other workers connect to this one in a multi-process run.
    """

    rank: RankField
    reader: Flag
    nonce: Number
    address: Text = ""


@message(41)
@frozen
class EnrollReply:
    """Controller -> worker or reader: the assigned rank and incarnation, and the state of the run.

    Attributes:
        config: The authoritative run configuration as JSON.
        barriers: Number of barriers released so far.
        epochs: Number of data epochs that have ended.
        passed: Number of barriers that an earlier incarnation passed before its first clock. This one skips them.
    """

    rank: RankField
    incarnation: Number
    nonce: Number  # copied from the `Enroll` request
    size: Number
    config: Annotated[str, text(1 << 20)]
    barriers: Number = 0
    epochs: Number = 0
    passed: Number = 0


@message(42)
@frozen
class Register:
    """Worker -> controller: a request to register parameters. The reply is `RegisterReply`.

    All workers make the same registrations in the same order.

    Attributes:
        batch: Registration number.
        specs: Empty if another pipeline stage owns the parameters. A `PlaceSlices` then describes them before the
            reply.
    """

    worker: RankField
    incarnation: Number
    batch: Number
    specs: Specs
    link: Real = 0.0  # measured bandwidth to a server in bytes per second, if the run needs it
    optimizer: Text = ""  # server optimizer requested by the script, if the run configures none


@message(43)
@frozen
class RegisterReply:
    """Controller -> worker: the shard assigned to each slice of the newly registered parameters.

    If `initialize` is set, this worker must send the initial values to the servers and report `RegistrationReady`. It
    then receives a second reply, together with all other workers.
    """

    batch: Number  # registration number
    initialize: Flag
    epoch: Number  # version of the placement map
    shard_E: Array64
    compression: Text = ""  # the codec that `auto` selected for this registration
    compression_reason: Text = ""
    # Permutation from this worker's parameter order to the cluster's order; empty if they are the same.
    order_P: Array64 = field(default_factory=lambda: IDENTITY_ORDER)


@message(59)
@frozen
class RegistrationReady:
    """Worker -> controller: the servers have the initial values for the parameters of one `register` call."""

    worker: RankField
    incarnation: Number
    batch: Number  # registration number


@message(68)
@frozen
class RegistrationPoll:
    """Worker -> controller: ask what blocks a pending `register` call. The `Waiting` reply names the worker."""

    worker: RankField
    incarnation: Number
    batch: Number  # registration number


@message(46)
@frozen
class ProgressReport:
    """Worker -> controller: a heartbeat with the worker's current clock."""

    worker: RankField
    incarnation: Number
    clock: ClockField


@message(49)
@frozen
class Barrier:
    """Worker -> controller: the worker has reached a barrier.

    `has_ticked` is set if this incarnation has finished a clock.
    """

    worker: RankField
    incarnation: Number
    number: Number
    has_ticked: Flag


@message(50)
@frozen
class BarrierOpen:
    """Controller -> workers: all live workers have reached this barrier and may continue."""

    number: Number


@message(54)
@frozen
class EpochDone:
    """Worker -> controller: the worker has finished its data shard for this epoch."""

    worker: RankField
    incarnation: Number
    epoch: Number


@message(55)
@frozen
class EpochEnd:
    """Controller -> workers: enough workers have finished this data epoch, so all move to the next one."""

    epoch: Number


@message(56)
@frozen
class ExamplesSkipped:
    """Worker -> controller: the number of examples that the worker skipped because `EpochEnd` ended the epoch early."""

    worker: RankField
    incarnation: Number
    epoch: Number
    examples: Number


@message(69)
@frozen
class Blocked:
    """Worker -> controller: a periodic report that the worker is waiting for another one, for deadlock detection.

    Attributes:
        blocked_on: Rank of the other worker, or -1 if the wait has ended.
        reason: Human-readable description of the wait.
    """

    worker: RankField
    incarnation: Number
    blocked_on: RankField
    reason: Text


@message(65)
@frozen
class LeaseRequest:
    """Worker -> controller: a request for the next examples of a dataset, with a report of completed ones.

    The reply is `LeaseGranted` once examples are available. Until then, each request gets `LeaseDeferred`. Positions
    span all epochs: index p of epoch e is position e * examples + p.

    Attributes:
        id: Request id, increasing within an incarnation.
        clock: The worker's current clock.
        size: Maximum number of positions to lease, or 0 to report progress only.
        waits: The worker will neither push nor tick until it has a reply.
        rate: Throughput in positions per second, excluding waits, or 0 if unknown.
        start_P: With `stop_P`, the ranges of positions that the worker has completed.
    """

    worker: RankField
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
class LeaseGranted:
    """Controller -> worker: a lease on examples [start, stop) of one epoch, empty once the data is exhausted.

    Attributes:
        floor: All positions below this one are complete.
        pace: The worker's throughput relative to the mean of all workers, or 1 if unknown.
        share: The worker's throughput relative to the fastest worker, or 1 if unknown.
        until: Once the data is exhausted, the clock at which every worker ends.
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
class LeaseDeferred:
    """Controller -> worker: no examples are available, because other workers hold the remaining leases.

    Attributes:
        request_clock: The requester may finish this clock, but must ask again before it finishes another.
        worker: One of the lease holders.
        clock: That holder's clock.
        silent_s: Seconds since that holder's last message.
    """

    data: Annotated[str, text(NAME_BYTES_MAX)]
    id: Number
    request_clock: Number
    worker: RankField
    clock: Annotated[int, INT64]
    silent_s: Real


@message(57)
@frozen
class SetLr:
    """Worker -> controller: set the learning rate to `lr` from `at_clock` onward. The reply is `LrSet`."""

    worker: RankField
    incarnation: Number
    id: Number
    lr: Real
    at_clock: ClockField


@message(60)
@frozen
class LrSet:
    """Controller -> worker: every shard has applied the learning-rate change with this id."""

    id: Number


@message(58)
@frozen
class LogMetrics:
    """Worker -> controller: metrics that the script logged `ago` seconds earlier."""

    worker: RankField
    incarnation: Number
    clock: ClockField
    ago: Annotated[float, REAL]
    names: Annotated[tuple[str, ...], tuple_of(text(NAME_BYTES_MAX), LOG_VALUES_MAX)]
    values: Annotated[tuple[float, ...], tuple_of(REAL, LOG_VALUES_MAX)]


@message(53)
@frozen
class Done:
    """Worker -> controller: the training function has returned, or has raised `error`.

    `leaves` is set if the worker was asked to leave while the job continues, or has failed to join a job that can
    do without it.
    """

    worker: RankField
    incarnation: Number
    error: Text
    leaves: Flag = False


@message(70)
@frozen
class CaptureState:
    """Controller -> worker: capture the worker's state for checkpoint `number`. The reply is `StateCaptured`.

    Attributes:
        cut: Unique id of this checkpoint attempt.
        clock: Capture after this many clocks have finished, or after the next clock if 0.
        expiries: Number of earlier attempts whose hold timed out. Each one doubles the deadline.
        stops_job: The job stops at this checkpoint, so `should_stop` waits for the controller after the capture.
    """

    cut: Number
    number: Number
    clock: ClockField
    expiries: Number = 0
    stops_job: Flag = False


@message(71)
@frozen
class StateCaptured:
    """Worker -> controller: the clock at which the worker captured its checkpoint state.

    A clock later than the requested one means that the request arrived too late.
    """

    worker: RankField
    incarnation: Number
    cut: Number
    clock: ClockField


@message(72)
@frozen
class CheckpointFileWritten:
    """Worker or shard -> controller: the result of writing a checkpoint file. `error` is empty on success."""

    cut: Number
    name: Annotated[str, text(NAME_BYTES_MAX)]
    nbytes: Number
    crc32: Number
    error: Text = ""


@message(51)
@frozen
class Stop:
    """A request to the controller to end the job, which it forwards to all peers. `failed` marks an error."""

    reason: Text
    failed: Flag
