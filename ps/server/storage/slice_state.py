"""Exporting and restoring the complete server state of one slice, for checkpoints and replication."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from ps.server.storage.param_groups import Stepping
from ps.server.storage.values import Values
from ps.tables.snapshot import Frozen
from ps.types import Array


class Piece(NamedTuple):
    """A point-in-time snapshot of one slice.

    Attributes:
        arrays: The arrays by name. Some reference live buffers until `release` is called.
        metadata: The remaining state, as JSON.
        table_snapshot: A table bucket's rows, in place of `arrays`.
    """

    arrays: dict[str, Array]
    notes: str
    release: Callable[[], None]
    frozen: Frozen | None = None


def taken(values: Values, index: int) -> Piece:
    """Snapshot a slice. Values are referenced; optimizer state and tables, which change in place, are copied."""
    if (bucket := values.tables.get(index)) is not None:
        return Piece(bucket.taken(), json.dumps(bucket.told()), lambda: None)
    held = values.current[index].hold()
    arrays = {"values": held.array} | {f"state/{i}": state.copy() for i, state in enumerate(values.state[index])}
    metadata: dict[str, object] = {}
    if (view := values.view[index]) is not None:  # the view shared by all workers, and its codec state
        memory = view.memory
        arrays |= {"view": view.values.array.copy()} | {f"view/{n}": a.copy() for n, a in memory.arrays.items()}
        metadata["view"] = [memory.seed, memory.encoded, memory.lr]
    if (groups := values.stepping.get(index)) is not None:
        metadata["stepping"], group_arrays = groups.taken()
        arrays |= {f"own/{name}": array for name, array in group_arrays.items()}
    return Piece(arrays, json.dumps(metadata) if metadata else "", held.release)


def frozen(values: Values, index: int) -> Piece:
    """Snapshot a slice for a background thread, which copies table rows while the server keeps updating them."""
    if (bucket := values.tables.get(index)) is None:
        return taken(values, index)
    rows = bucket.freeze()
    return Piece({}, json.dumps(bucket.told()), rows.close, rows)


def taken_to_lead(values: Values, index: int) -> Piece:
    """Snapshot a slice for a follower, including the older versions that workers may need after a failover."""
    snapshot = taken(values, index)
    if (bucket := values.tables.get(index)) is not None:
        return Piece(snapshot.arrays | bucket.undo.taken(), snapshot.notes, snapshot.release)
    held = {f"kept/{version}": buffer.hold() for version, buffer in values.kept[index].items()}
    held |= {
        f"base/{worker}": buffer.hold() for (worker, slice_index), buffer in values.base.items() if slice_index == index
    }

    def release() -> None:
        snapshot.release()
        for buffer in held.values():
            buffer.release()

    return Piece(snapshot.arrays | {name: buffer.array for name, buffer in held.items()}, snapshot.notes, release)


def put_to_lead(values: Values, index: int, arrays: Mapping[str, Array], metadata: str) -> None:
    """Restore a slice and its retained older versions from the result of `export_for_replica`."""
    put(values, index, arrays, metadata)
    if (bucket := values.tables.get(index)) is not None:
        bucket.undo.put(arrays)
        return
    for name, array in arrays.items():
        kind, _, number = name.partition("/")
        if kind == "kept":
            values.kept[index][int(number)] = values.pool.copy(array)
        elif kind == "base":
            values.base[int(number), index] = values.pool.copy(array)


def put(values: Values, index: int, arrays: Mapping[str, Array], metadata: str) -> None:
    """Restore a slice from a snapshot. The slice must already exist and have no other references."""
    if (bucket := values.tables.get(index)) is not None:
        bucket.put(arrays, json.loads(metadata))
        return
    values.store(index, arrays["values"])
    for i, state in enumerate(values.state[index]):
        np.copyto(state, arrays[f"state/{i}"])
    fields = json.loads(metadata) if metadata else {}
    view = values.view[index]
    if view is not None and "view" in arrays:
        view.jump(values.pool.copy(arrays["view"]))
        view.memory.seed, view.memory.encoded, view.memory.lr = fields["view"]
        view.memory.arrays |= {n.removeprefix("view/"): a for n, a in arrays.items() if n.startswith("view/")}
    if "stepping" in fields:
        group_arrays = {name.removeprefix("own/"): array for name, array in arrays.items() if name.startswith("own/")}
        values.stepping[index] = Stepping.put(values.slices[index], fields["stepping"], group_arrays)
