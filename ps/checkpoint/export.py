"""The parameters of a checkpoint as one safetensors file, for programs that know nothing of slices."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ps.checkpoint.folder import Folder
from ps.checkpoint.manifest import Manifest, keys_name, values_name
from ps.checkpoint.process_files import PartReader
from ps.checkpoint.store import Store
from ps.checkpoint.tensors import Content, Form, packed
from ps.errors import ConfigError
from ps.keyspace import Parameter, Piece, numpy_dtype
from ps.tables.keys import ids_of, names_in_files
from ps.types import Array, Int64


def export(store: Store, manifest: Manifest, path: Path, since: Manifest | None = None) -> None:
    """Writes them in their registered dtypes, a table NAME as NAME.ids and NAME.rows; all or nothing. Holds one
    parameter and one slice at a time, and the ids of all tables.

    since: an older checkpoint of the run. Then of tables only rows that are new or others than in there, and in
    NAME.gone the ids whose rows are no more.

    Raises: OSError; ConfigError when values are missing.
    """
    slices, found = _Slices(store, manifest), dict[str, Content]()
    before = None if since is None else _Slices(store, since)
    for index, parameter in enumerate(chain.from_iterable(manifest.parameters)):
        if parameter.buckets:
            of_table = slices.table(index, parameter, before)
            if taken := found.keys() & of_table.keys():
                raise ConfigError(f"--since: expected no parameter {min(taken)!r}: the table's change has that name")
            found |= of_table
        else:
            found[parameter.name] = Content(
                Form(parameter.dtype, parameter.shape), partial(slices.array, index, parameter)
            )
    text = {"format": "pt", "writer": manifest.writer}
    Folder(path.parent, make=False).put(path.name, packed(found, text))


class Change(NamedTuple):
    """Of one bucket. gone: keys."""

    is_new_R: Array
    gone: Array


def _change(now: tuple[Array, Array], before: tuple[Array, Array]) -> Change:
    """From older to newer keys and rows."""
    (key_R, row_RD), (old_key_R, old_RD) = now, before
    if not len(old_key_R):
        return Change(np.ones(len(key_R), bool), old_key_R)
    order = np.argsort(old_key_R)
    place_R = order[np.searchsorted(old_key_R, key_R, sorter=order).clip(max=len(order) - 1)]
    is_new_R = (old_key_R[place_R] != key_R) | (old_RD[place_R].view(np.uint32) != row_RD.view(np.uint32)).any(axis=1)
    return Change(is_new_R, np.setdiff1d(old_key_R, key_R, assume_unique=True))


class _Slices:
    """Of one checkpoint. index: of a parameter, over all batches."""

    def __init__(self, store: Store, manifest: Manifest) -> None:
        self._manifest, self._url = manifest, store.url
        self._places: dict[int, list[tuple[int, Piece]]] = {}
        for slice_id, place in enumerate(manifest.slices):
            for piece in place.pieces:
                self._places.setdefault(piece.parameter, []).append((slice_id, piece))
        self._reader = lru_cache(None)(lambda part: PartReader(store, part))
        self._shared = lru_cache(4)(self._read)  # of small parameters, large ones between them; one for each kind

    def array(self, index: int, parameter: Parameter) -> Array:
        """Raises: ConfigError when values are missing."""
        places = self._places.get(index, [])
        self._check(parameter, sum(piece.stop - piece.start for _, piece in places), parameter.size)
        flat = np.empty(parameter.size, numpy_dtype(parameter.dtype))
        for slice_id, (_, start, stop, offset) in places:
            is_alone = len(self._manifest.slices[slice_id].pieces) == 1
            whole = (self._read if is_alone else self._shared)(slice_id, values_name)
            flat[start:stop] = whole[offset : offset + stop - start]
        return flat.reshape(parameter.shape)

    def table(self, index: int, parameter: Parameter, before: _Slices | None) -> dict[str, Content]:
        """Its ids, ascending, and the rows beside them. Raises: ConfigError when buckets are missing."""
        buckets = self._buckets(index, parameter)
        keys = [self._read(slice_id, keys_name) for slice_id in buckets]
        as_ids, as_rows = names_in_files(parameter.name)
        is_new = [np.ones(len(key_R), bool) for key_R in keys]
        more = {}
        if before is not None:
            pairs = zip(buckets, before._buckets_of(parameter), strict=True)
            changes = [_change(self._rows(new), before._rows(old)) for new, old in pairs]
            is_new = [change.is_new_R for change in changes]
            gone = np.sort(ids_of(np.concatenate([change.gone for change in changes])))
            more = {f"{parameter.name}.gone": Content(Form("int64", gone.shape), lambda: gone)}
        ids: Int64 = ids_of(np.concatenate([key_R[some] for key_R, some in zip(keys, is_new, strict=True)]))
        order = np.argsort(ids)

        def rows() -> Array:
            pairs = zip(buckets, is_new, strict=True)
            return np.concatenate([self._read(slice_id, values_name)[some] for slice_id, some in pairs])[order]

        return {
            as_ids: Content(Form("int64", ids.shape), lambda: ids[order]),
            as_rows: Content(Form("float32", (len(ids), parameter.shape[1])), rows),
            **more,
        }

    def _buckets(self, index: int, parameter: Parameter) -> list[int]:
        """Their slices."""
        buckets = [slice_id for slice_id, _ in self._places.get(index, [])]
        self._check(parameter, len(buckets), parameter.buckets)
        return buckets

    def _buckets_of(self, parameter: Parameter) -> list[int]:
        """The same of a table of another checkpoint. Raises: ConfigError when there is no such one here."""
        here = enumerate(chain.from_iterable(self._manifest.parameters))
        index = next((i for i, one in here if (one.name, one.buckets) == (parameter.name, parameter.buckets)), None)
        if index is None:
            raise ConfigError(
                f"{self._url}: expected the table {parameter.name!r} in checkpoint {self._manifest.number}, too, got "
                f"none; export without --since"
            )
        return self._buckets(index, parameter)

    def _rows(self, slice_id: int) -> tuple[Array, Array]:
        """Keys and rows of a bucket."""
        return self._read(slice_id, keys_name), self._read(slice_id, values_name)

    def _read(self, slice_id: int, name: Callable[[int], str]) -> Array:
        return self._reader(self._manifest.slices[slice_id].part).array(name(slice_id))

    def _check(self, parameter: Parameter, got: int, expected: int) -> None:
        if got != expected:
            raise ConfigError(
                f"{self._url}: expected all values of {parameter.name!r} in checkpoint {self._manifest.number}, got a "
                f"part"
            )
