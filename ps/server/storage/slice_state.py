"""One slice with all that a server keeps of it, as plain arrays: taken at one moment, put back as it was."""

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
    """arrays: by name. Some are held, until `release` is called. notes: the rest, as JSON. frozen: a table's rows, in
    place of arrays."""

    arrays: dict[str, Array]
    notes: str
    release: Callable[[], None]
    frozen: Frozen | None = None


def taken(values: Values, index: int) -> Piece:
    """This slice as it is now. Values are held, not copied; what is updated in place, state and tables, is copied."""
    if (bucket := values.tables.get(index)) is not None:
        return Piece(bucket.taken(), json.dumps(bucket.told()), lambda: None)
    held = values.current[index].hold()
    arrays = {"values": held.array} | {f"state/{i}": state.copy() for i, state in enumerate(values.state[index])}
    notes: dict[str, object] = {}
    if (view := values.view[index]) is not None:  # what all workers read, and how its codec goes on
        memory = view.memory
        arrays |= {"view": view.values.array.copy()} | {f"view/{n}": a.copy() for n, a in memory.arrays.items()}
        notes["view"] = [memory.seed, memory.encoded, memory.lr]
    if (stepping := values.stepping.get(index)) is not None:
        notes["stepping"], own = stepping.taken()
        arrays |= {f"own/{name}": array for name, array in own.items()}
    return Piece(arrays, json.dumps(notes) if notes else "", held.release)


def frozen(values: Values, index: int) -> Piece:
    """As `taken`, for another thread: rows of a table are copied there, while they change here."""
    if (bucket := values.tables.get(index)) is None:
        return taken(values, index)
    rows = bucket.freeze()
    return Piece({}, json.dumps(bucket.told()), rows.close, rows)


def taken_to_lead(values: Values, index: int) -> Piece:
    """As `taken`, with the versions that workers still need: all that another server must have to lead."""
    piece = taken(values, index)
    if (bucket := values.tables.get(index)) is not None:
        return Piece(piece.arrays | bucket.undo.taken(), piece.notes, piece.release)
    held = {f"kept/{version}": buffer.hold() for version, buffer in values.kept[index].items()}
    held |= {f"base/{worker}": buffer.hold() for (worker, at), buffer in values.base.items() if at == index}

    def release() -> None:
        piece.release()
        for buffer in held.values():
            buffer.release()

    return Piece(piece.arrays | {name: buffer.array for name, buffer in held.items()}, piece.notes, release)


def put_to_lead(values: Values, index: int, arrays: Mapping[str, Array], notes: str) -> None:
    """As `put`, of what `taken_to_lead` gave."""
    put(values, index, arrays, notes)
    if (bucket := values.tables.get(index)) is not None:
        bucket.undo.put(arrays)
        return
    for name, array in arrays.items():
        kind, _, number = name.partition("/")
        if kind == "kept":
            values.kept[index][int(number)] = values.pool.copy(array)
        elif kind == "base":
            values.base[int(number), index] = values.pool.copy(array)


def put(values: Values, index: int, arrays: Mapping[str, Array], notes: str) -> None:
    """The slice goes on from a piece of it. It was added before, and nobody holds it yet."""
    if (bucket := values.tables.get(index)) is not None:
        bucket.put(arrays, json.loads(notes))
        return
    values.store(index, arrays["values"])
    for i, state in enumerate(values.state[index]):
        np.copyto(state, arrays[f"state/{i}"])
    told = json.loads(notes) if notes else {}
    view = values.view[index]
    if view is not None and "view" in arrays:
        view.jump(values.pool.copy(arrays["view"]))
        view.memory.seed, view.memory.encoded, view.memory.lr = told["view"]
        view.memory.arrays |= {n.removeprefix("view/"): a for n, a in arrays.items() if n.startswith("view/")}
    if "stepping" in told:
        own = {name.removeprefix("own/"): array for name, array in arrays.items() if name.startswith("own/")}
        values.stepping[index] = Stepping.put(values.slices[index], told["stepping"], own)
