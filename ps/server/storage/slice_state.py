"""Exporting and restoring the complete server state of one slice, for checkpoints and replication.

The key names are fixed by the checkpoint format: `stepping` and `own/` hold the slice's parameter groups.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from ps.compression.onebit import uses_rotation
from ps.server.storage.slice_param_groups import SliceParamGroups
from ps.server.storage.values import ParameterStore
from ps.tables.snapshot import BucketSnapshot
from ps.types import Array


class SliceState(NamedTuple):
    """A point-in-time snapshot of one slice.

    Attributes:
        arrays: The arrays by name. Some reference live buffers until `release` is called.
        metadata: The remaining state, as JSON.
        table_snapshot: A table bucket's rows, in place of `arrays`.
    """

    arrays: dict[str, Array]
    metadata: str
    release: Callable[[], None]
    table_snapshot: BucketSnapshot | None = None


def export_slice(values: ParameterStore, index: int) -> SliceState:
    """Snapshot a slice. Values are referenced; optimizer state and tables, which change in place, are copied."""
    if (bucket := values.tables.get(index)) is not None:
        return SliceState(bucket.to_arrays(), json.dumps(bucket.metadata()), lambda: None)
    held = values.current[index].hold()
    arrays = {"values": held.array} | {f"state/{i}": state.copy() for i, state in enumerate(values.state[index])}
    metadata: dict[str, object] = {}
    if (view := values.view[index]) is not None:  # the view shared by all workers, and its codec state
        memory = view.memory
        arrays |= {"view": view.values.array.copy()} | {f"view/{n}": a.copy() for n, a in memory.arrays.items()}
        metadata["view"] = [memory.seed, memory.encoded, memory.lr]
        if uses_rotation(view.codec):
            metadata["rotated"] = True
    if (groups := values.param_groups.get(index)) is not None:
        metadata["stepping"], group_arrays = groups.export_state()
        arrays |= {f"own/{name}": array for name, array in group_arrays.items()}
    return SliceState(arrays, json.dumps(metadata) if metadata else "", held.release)


def export_for_checkpoint(values: ParameterStore, index: int) -> SliceState:
    """Snapshot a slice for a background thread, which copies table rows while the server keeps updating them."""
    if (bucket := values.tables.get(index)) is None:
        return export_slice(values, index)
    rows = bucket.snapshot()
    return SliceState({}, json.dumps(bucket.metadata()), rows.close, rows)


def export_for_replica(values: ParameterStore, index: int) -> SliceState:
    """Snapshot a slice for a follower, including the older versions that workers may need after a failover."""
    snapshot = export_slice(values, index)
    if (bucket := values.tables.get(index)) is not None:
        return SliceState(snapshot.arrays | bucket.undo.to_arrays(), snapshot.metadata, snapshot.release)
    held = {f"kept/{version}": buffer.hold() for version, buffer in values.retained[index].items()}
    held |= {
        f"base/{worker}": buffer.hold() for (worker, slice_index), buffer in values.base.items() if slice_index == index
    }

    def release() -> None:
        snapshot.release()
        for buffer in held.values():
            buffer.release()

    return SliceState(
        snapshot.arrays | {name: buffer.array for name, buffer in held.items()}, snapshot.metadata, release
    )


def restore_for_replica(values: ParameterStore, index: int, arrays: Mapping[str, Array], metadata: str) -> None:
    """Restore a slice and its retained older versions from the result of `export_for_replica`."""
    restore_slice(values, index, arrays, metadata)
    if (bucket := values.tables.get(index)) is not None:
        bucket.undo.restore(arrays)
        return
    for name, array in arrays.items():
        kind, _, number = name.partition("/")
        if kind == "kept":
            values.retained[index][int(number)] = values.pool.copy(array)
        elif kind == "base":
            values.base[int(number), index] = values.pool.copy(array)


def restore_slice(values: ParameterStore, index: int, arrays: Mapping[str, Array], metadata: str) -> None:
    """Restore a slice from a snapshot. The slice must already exist and have no other references."""
    if (bucket := values.tables.get(index)) is not None:
        bucket.restore(arrays, json.loads(metadata))
        return
    values.store(index, arrays["values"])
    for i, state in enumerate(values.state[index]):
        np.copyto(state, arrays.get(f"state/{i}", 0.0))  # absent if the job resumes with fresh optimizer state
    fields = json.loads(metadata) if metadata else {}
    view = values.view[index]
    if view is not None and "view" in arrays:
        if uses_rotation(view.codec) and not fields.get("rotated"):
            # Under other codecs the values can drift far from the view, on which the workers trained. Rotated frames
            # would close that gap within a few steps and spike the loss, so training continues from the view.
            values.store(index, arrays["view"])
        view.reset(values.pool.copy(arrays["view"]))
        view.memory.seed, view.memory.encoded, view.memory.lr = fields["view"]
        view.memory.arrays |= {n.removeprefix("view/"): a for n, a in arrays.items() if n.startswith("view/")}
    if "stepping" in fields:
        group_arrays = {name.removeprefix("own/"): array for name, array in arrays.items() if name.startswith("own/")}
        values.param_groups[index] = SliceParamGroups.from_state(values.slices[index], fields["stepping"], group_arrays)
