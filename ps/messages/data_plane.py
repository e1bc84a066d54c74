"""Data-plane messages between workers or readers and servers: pushes, pulls and clock ticks."""

from __future__ import annotations

from dataclasses import field
from typing import Annotated

from ps.messages.fields import (
    ClockField,
    Codecs,
    Counts,
    Flag,
    Ids,
    Number,
    RankField,
    Real,
    Text,
)
from ps.types import frozen
from ps.wire import message
from ps.wire_fields import CODES_E, INT64, RANK

# ---- worker -> shard ------------------------------------------------------------------------------------------------


@message(1)
@frozen
class Join:
    """A request to add a worker, or its new incarnation, to a shard. The reply is `JoinReply`."""

    worker: RankField
    incarnation: Number


@message(2)
@frozen
class Init:
    """Initial values for new slices, one buffer each. The first values received win. The reply is `InitDone`."""

    worker: RankField
    incarnation: Number
    slice_E: Ids


@message(3)
@frozen
class Push:
    """Gradients or parameter deltas from one clock, one frame per slice.

    Attributes:
        weight: Number of examples that the gradients were computed from.
        seq_E: Sequence numbers, consecutive from 1 for each (worker, slice).
        base_E: Slice versions that the gradients were computed on.
        codec_K: Codec id of each frame.
        shared_K: 1-based index of the shared buffer that each frame needs, or 0 for none. Shared buffers follow the
            per-slice buffers.
    """

    worker: RankField
    incarnation: Number
    clock: ClockField
    weight: Real
    slice_E: Ids
    seq_E: Counts
    base_E: Counts
    codec_K: Codecs = field(default_factory=list)
    shared_K: Counts = field(default_factory=list)


@message(4)
@frozen
class Tick:
    """A notification that a worker has finished `clock`. The reply is `TickAck`.

    Slices that are not listed received no push.

    Attributes:
        seq_E: Sequence number of the worker's last push to each slice.
        base_E: Slice versions that the worker computed on.
        cursors: Pairs of a key and a data cursor that includes this clock. See `ps.messages.data_progress`.
    """

    worker: RankField
    incarnation: Number
    clock: ClockField
    slice_E: Ids
    seq_E: Counts
    base_E: Counts
    cursors: Counts = field(default_factory=list)


EXACT_VALUES = 1 << 62  # in `Pull.mark_K`; no view ever reaches this version


@message(5)
@frozen
class Pull:
    """A worker's request for parameter values at a clock. The reply is `PullReply`.

    Attributes:
        oldest: Lowest pull id that the worker is still waiting for. Pulls with a lower id are stale duplicates.
        late: The previous tick missed its round. The worker then reads the current values, so that it does not wait for
            workers that are waiting for its push.
        seq_E: The server replies only after the worker's pushes up to these sequence numbers have a result.
        mark_K: Version of the worker's view of each slice, or 0 if it has none. See `PullReply`. `EXACT_VALUES`
            requests the server's own values instead. They arrive with view version 0, and no view changes.
    """

    worker: RankField
    incarnation: Number
    id: Number
    oldest: Number
    clock: ClockField
    late: Flag
    slice_E: Ids
    seq_E: Counts
    mark_K: Counts = field(default_factory=list)


@message(6)
@frozen
class Read:
    """A reader's request for the current values, which bypasses the consistency model. The reply is `PullReply`.

    Attributes:
        mark_K: The slice version that the reader holds plus 1, or 0 for none. A match is answered with UNCHANGED.
    """

    id: Number
    slice_E: Ids
    mark_K: Counts = field(default_factory=list)


@message(7)
@frozen
class Leave:
    """A notification that a worker has finished, so the shard stops waiting for its clock. The reply is `LeaveDone`."""

    worker: RankField
    incarnation: Number


@message(8)
@frozen
class PushStatusRequest:
    """A query for the results of pushes, sent behind them. The reply is `PushResults`, or `Gap` if they were lost."""

    worker: RankField
    incarnation: Number
    slice_E: Ids
    seq_E: Counts


@message(30)
@frozen
class PullStatusRequest:
    """A query about an unanswered pull, sent behind it. The replies are `PullStatus` and, if it is parked, `Waiting`.

    Attributes:
        attempt: Number of times that the pull has been resent to this shard.
        late: Replaces `Pull.late` of the parked pull.
    """

    worker: RankField
    incarnation: Number
    id: Number
    attempt: Number
    late: Flag


# ---- shard -> worker ------------------------------------------------------------------------------------------------


@message(20)
@frozen
class JoinReply:
    """A shard's reply to `Join`, with the position from which the worker resumes.

    Attributes:
        joined: The worker is a new member. It starts at the highest clock that any shard reports.
        seq_E: Sequence number of the worker's last push with a final result, per slice.
        clock_E: Number of clocks that the worker has finished, per slice.
        ahead_slice_P: With `ahead_clock_P`, one entry for each push of an earlier incarnation that was applied in an
            unfinished clock. The worker does not repeat these pushes.
        cursor_history: Triples of finished clocks, key and data cursor from earlier incarnations' latest ticks.
    """

    incarnation: Number
    joined: Flag
    clock: ClockField  # shard-wide clock, needed when the shard holds no slices
    slice_E: Ids
    seq_E: Counts
    clock_E: Counts
    ahead_slice_P: Ids
    ahead_clock_P: Counts
    cursor_history: Counts = field(default_factory=list)


@message(21)
@frozen
class InitDone:
    """An acknowledgment that the listed slices have initial values."""

    slice_E: Ids


@message(22)
@frozen
class PushResults:
    """The status of a worker's pushes, per slice.

    Attributes:
        version_E: The slice version that includes the push (APPLIED) or was committed without it (LATE).
    """

    incarnation: Number
    slice_E: Ids
    seq_E: Counts
    code_E: Annotated[list[int], CODES_E]
    version_E: Counts


@message(23)
@frozen
class Gap:
    """A request to retransmit lost pushes. `seq_E` is the last sequence number that each slice accepted."""

    incarnation: Number
    slice_E: Ids
    seq_E: Counts


@message(24)
@frozen
class TickAck:
    """An acknowledgment of `Tick`. `late` is set if a slice had already committed the round without this worker."""

    incarnation: Number
    clock: ClockField
    late: Flag


@message(25)
@frozen
class PullReply:
    """Parameter values in reply to `Pull` or `Read`: one buffer per slice, each from exactly one version.

    With pull compression or factor broadcast, `codec_K` gives the content of each buffer:

    - RAW: the full view. With factor broadcast, the optimizer state follows it.
    - UNCHANGED: nothing, because the view is unchanged.
    - FACTORS: a step descriptor, which lists the factors to apply and how.
    - Any other codec: a delta that advances the view from version `mark_K - 1` to `mark_K`.

    Readers receive only RAW or UNCHANGED, and their `version_E` is the last commit that may have changed a value.

    Attributes:
        lr: Current learning rate, which error feedback uses to rescale residuals.
        rate: Learning-rate multiplier for asynchronous updates.
    """

    id: Number
    slice_E: Ids
    version_E: Counts
    min_clock_E: Counts
    lr: Real
    rate: Real
    codec_K: Codecs = field(default_factory=list)
    mark_K: Counts = field(default_factory=list)


@message(26)
@frozen
class Waiting:
    """A reply to a query or repeated request that is still blocked, naming the worker that it is waiting for.

    Servers send it for parked pulls. The controller sends it for barriers and for registrations that lack initial
    values; `id` is then the barrier or registration number and `slice` is -1.

    Attributes:
        silent_s: Seconds since the blocking worker's last message, or -1 if it has never sent one.
    """

    id: Number
    slice: Annotated[int, RANK]
    worker: RankField  # -1: the initial values are missing
    clock: Annotated[int, INT64]
    silent_s: Real


@message(27)
@frozen
class LeaveDone:
    """An acknowledgment of `Leave`."""

    incarnation: Number


@message(28)
@frozen
class Rejected:
    """A notification that a peer's message was rejected. If `fenced` is set, that incarnation must stop."""

    incarnation: Number
    reason: Text
    fenced: Flag


@message(31)
@frozen
class PullStatus:
    """The reply to `PullStatusRequest`, sent behind all pull replies.

    The shard still holds back `parked` slices. If the worker lacks more than that, a message was lost.
    """

    id: Number
    attempt: Number
    parked: Number


# ---- transport -> its own process, in the name of the peer ----------------------------------------------------------


@message(32)
@frozen
class Reconnected:
    """A notice that the connection to the peer was replaced. Earlier messages in either direction may be lost."""


@message(33)
@frozen
class TransferProgress:
    """A notice that a long message to or from the peer has advanced."""


# ---- both ways ------------------------------------------------------------------------------------------------------


@message(64)
@frozen
class Probe:
    """A message that the server echoes with the same buffer, behind all its other replies.

    Workers time it to measure bandwidth. An echo also proves that earlier requests without a reply were lost.
    """

    id: Number
