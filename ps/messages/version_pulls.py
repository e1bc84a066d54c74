"""Pulling a slice's version without its values, which tells a worker its round under `quorum`."""

from __future__ import annotations

from ps.messages.data_plane import EXACT_VALUES
from ps.messages.fields import Counts, Ids, Number
from ps.types import frozen
from ps.wire import message

VERSION_ONLY = EXACT_VALUES + 1  # in `Pull.mark_K`: answer for this slice with `PullVersions`


@message(29)
@frozen
class PullVersions:
    """Server -> worker: the reply to a `Pull` for its slices that are marked `VERSION_ONLY`."""

    id: Number
    slice_E: Ids
    version_E: Counts
