"""Messages that record which examples have been trained on. See `ps.static_data_sharding` for streams and cursors.

A worker attaches its cursors to every `Tick`, so the servers can tell exactly how far a lost worker got.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

from ps.keyspace import NAME_BYTES_MAX
from ps.messages.fields import ClockField, Counts, Flag, Number, RankField, Text
from ps.types import frozen
from ps.wire import HEADER_BYTES_MAX, message
from ps.wire_fields import INT64, text

DatasetName: TypeAlias = Annotated[str, text(NAME_BYTES_MAX)]
LEASED = "leased"  # in `OpenDataset.layout`
STEP_CLOCKS_MAX = 64  # a batch that takes more clocks, such as a whole file, does not hold up a checkpoint
UNSHUFFLED = -(2**63)  # in place of a seed


@message(111)
@frozen
class OpenDataset:
    """Worker -> controller: start or continue iterating over a dataset. The reply is `DataAssignment`.

    Attributes:
        epochs: The total number of epochs, or the number so far if the script does not declare it.
        layout: A `ps.static_data_sharding.Layout`, or `LEASED`.
        fingerprint: A checksum of a few examples, or 0 if unknown.
        derived_cursor: The position that follows from the clock, for a checkpoint without a data record.
        cursor_key_P: With `cursor_P`, the cursors that the servers hold for this rank at `clock`.
    """

    worker: RankField
    incarnation: Number
    data: DatasetName
    examples: Number
    epochs: Number
    batch: Number
    layout: Annotated[str, text(16)]
    seed: Annotated[int, INT64]
    fingerprint: Number
    clock: ClockField
    derived_cursor: Number
    cursor_key_P: Counts
    cursor_P: Counts


@message(112)
@frozen
class DataAssignment:
    """Controller -> worker: the worker's batches of a dataset.

    Attributes:
        key: Identifies this worker's cursor in ticks.
        cursor: The first batch to train on. It applies only to a process that has not started yet.
        begin_clock: A joining worker ticks without pushing until this clock, to fall in step with the others.
        barrier_is_due: The other workers have yet to pass the barrier that ends the previous epoch, if there is one.
        plan: JSON with the shuffling seeds, the clocks per batch and the `ps.static_data_sharding.Stream`.
        notice: A warning to show.
    """

    data: DatasetName
    key: Number
    cursor: Number
    begin_clock: Number
    barrier_is_due: Flag
    plan: Annotated[str, text(HEADER_BYTES_MAX)]
    notice: Text


@message(113)
@frozen
class RevokeData:
    """Controller -> worker: stop starting new batches until the next `DataAssignment`. The reply is `DataRevoked`."""

    data: DatasetName


@message(114)
@frozen
class DataRevoked:
    """Worker -> controller: the batches that the worker keeps, and its pace.

    Attributes:
        started: The worker keeps its batches below this index.
        is_finished: Its loop over the dataset has ended.
        clock: A recent clock that began with batch `cursor`.
        batches: With `clocks`, the loop's rhythm: this many batches per this many clocks. Both are 0 if unknown.
    """

    worker: RankField
    incarnation: Number
    data: DatasetName
    started: Number
    is_finished: Flag
    clock: Number
    cursor: Number
    batches: Number
    clocks: Number


@message(115)
@frozen
class DataTrained:
    """Worker -> controller: the servers have all batches below `cursor`, except for skipped ones.

    Attributes:
        epoch: The epoch of the worker's next batch.
    """

    worker: RankField
    incarnation: Number
    data: DatasetName
    cursor: Number
    epoch: Number


@message(116)
@frozen
class DataSkipped:
    """Worker -> controller: the worker passes over its batches [start, stop), because an epoch has ended early."""

    worker: RankField
    incarnation: Number
    data: DatasetName
    start: Number
    stop: Number


@message(117)
@frozen
class LastCursors:
    """Shard -> controller: how far a lost worker got on this shard.

    Attributes:
        finished: The number of clocks that it finished on every slice.
        touched: The number of clocks from which the shard has kept at least one push.
        clock_P: With `key_P` and `cursor_P`, the cursors of its latest ticks, by the number of finished clocks.
    """

    shard: Number
    lost_worker: RankField
    finished: Number
    touched: Number
    clock_P: Counts
    key_P: Counts
    cursor_P: Counts

    @property
    def history(self) -> list[tuple[int, int, int]]:
        """The cursors as (clock, key, cursor)."""
        return list(zip(self.clock_P, self.key_P, self.cursor_P, strict=True))


@message(118)
@frozen
class StepPeriod:
    """Worker -> controller: each batch takes `clocks` clocks, and one begins at `clock`."""

    worker: RankField
    incarnation: Number
    data: DatasetName
    clocks: Number
    clock: Number


@message(119)
@frozen
class AssignmentPoll:
    """Worker -> controller: ask what delays a `DataAssignment`. The `Waiting` reply names the worker."""

    worker: RankField
    incarnation: Number
    data: DatasetName


@message(127)
@frozen
class EpochQuery:
    """Worker -> controller: ask for the earliest epoch of a dataset that is not over. The reply is `EpochReply`."""

    worker: RankField
    incarnation: Number
    data: DatasetName


@message(128)
@frozen
class EpochReply:
    """Controller -> worker: the epoch of the last batch that the slowest worker is known to have trained."""

    data: DatasetName
    epoch: Number
