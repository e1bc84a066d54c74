"""Messages that name the chief and pass snapshots of replicated worker state through the controller."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from ps.messages.fields import Flag, Number, RankField
from ps.types import frozen
from ps.wire import message
from ps.wire_fields import blob

STATE_CHUNK_BYTES = 8 << 20
Chunk: TypeAlias = Annotated[bytes, blob(STATE_CHUNK_BYTES)]


@message(120)
@frozen
class ChiefChanged:
    """Controller -> workers: the rank of the chief. It is 0 until this message says otherwise."""

    rank: RankField


@message(121)
@frozen
class StateAvailable:
    """Worker -> controller: the worker has finished its setup, so it can give its state to others."""

    worker: RankField
    incarnation: Number


@message(122)
@frozen
class StateWanted:
    """Controller -> worker: upload a snapshot for a worker that joins at `clock`."""

    joiner: RankField
    clock: Number


@message(123)
@frozen
class StateUpload:
    """Worker -> controller: one chunk of a snapshot. Unless it is the last, the reply is `StateUploadAck`.

    Attributes:
        joiner: The worker that the snapshot is for, -1 if the chief publishes it, or the sender after `ModelWanted`.
        is_final: The chief has finished training, so the controller must keep the snapshot across its own restart.
    """

    worker: RankField
    incarnation: Number
    joiner: RankField
    is_final: Flag
    total: Number
    offset: Number
    chunk: Chunk


@message(124)
@frozen
class StateUploadAck:
    """Controller -> worker: continue the upload at `offset`."""

    offset: Number


@message(125)
@frozen
class StateRequest:
    """Worker or reader -> controller: download a snapshot from `offset` on. The reply is `StateDownload`.

    Attributes:
        stage: The pipeline stage whose state is wanted.
        joiner: The requesting worker if it wants a live peer's state at `clock`, or -1 for the published snapshot.
    """

    stage: Number
    joiner: RankField
    clock: Number
    offset: Number


@message(126)
@frozen
class StateDownload:
    """Controller -> worker or reader: one chunk of a snapshot, which is empty if there is none.

    Attributes:
        checkpoint: The number of the job's newest checkpoint, or 0.
    """

    checkpoint: Number
    total: Number
    offset: Number
    chunk: Chunk


@message(131)
@frozen
class ModelRequest:
    """Reader -> controller: download the chief's current model entries. It continues like a `StateRequest`."""


@message(132)
@frozen
class ModelWanted:
    """Controller -> chief: upload the current model entries for readers."""
