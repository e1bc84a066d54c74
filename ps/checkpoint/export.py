"""Export a checkpoint's parameters as a single safetensors file that other programs can load."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ps.checkpoint.filesystem_store import DirectoryBackend
from ps.checkpoint.manifest import Manifest, keys_name, values_name
from ps.checkpoint.merge_worker_tensors import complete_model, read_model_states, worker_held_names
from ps.checkpoint.process_files import CheckpointFileReader
from ps.checkpoint.safetensors_format import LazyTensor, TensorSpec, encode_safetensors, lazy_tensors
from ps.checkpoint.store import CheckpointStore
from ps.checkpoint.worker_state_keys import MODEL_REPLICA
from ps.errors import ConfigError
from ps.keyspace import Parameter, Piece, numpy_dtype
from ps.tables.id_hashing import export_names, keys_to_ids
from ps.types import Array, Int64


def export(store: CheckpointStore, manifest: Manifest, path: Path, since: Manifest | None = None) -> None:
    """Atomically write a checkpoint's model to `path`: the parameters in their registered dtypes, and buffers.

    A table NAME becomes the tensors NAME.ids and NAME.rows. Only one parameter and one slice are in memory at a time,
    plus the ids of all tables.

    Args:
        store: The checkpoint location.
        manifest: The checkpoint to export.
        path: The output file.
        since: An older checkpoint of the same run. If given, tables contain only new and changed rows, and NAME.gone
            lists the ids evicted since then.

    Raises:
        ConfigError: The checkpoint is incomplete, or a table is missing from `since`.
        OSError: A file could not be read or written.
    """
    slices, tensors = _ParameterReader(store, manifest), dict[str, LazyTensor]()
    before = None if since is None else _ParameterReader(store, since)
    for index, parameter in enumerate(chain.from_iterable(manifest.parameters)):
        if parameter.buckets:
            table_tensors = slices.table(index, parameter, before)
            if clashes := tensors.keys() & table_tensors.keys():
                raise ConfigError(
                    f"--since: The parameter {min(clashes)!r} has a name that the delta export needs for a table. "
                    "Export without --since."
                )
            tensors |= table_tensors
        else:
            tensors[parameter.name] = LazyTensor(
                TensorSpec(parameter.dtype, parameter.shape), partial(slices.array, index, parameter)
            )
    states = read_model_states(store, manifest)
    if worker_held_names(tensors):
        _check_replica_clock(states, manifest)
    tensors = complete_model(tensors, states, lambda array: lazy_tensors({"": array})[""])
    metadata = {"format": "pt", "writer": manifest.writer}
    DirectoryBackend(path.parent, create=False).put(path.name, encode_safetensors(tensors, metadata))


def _check_replica_clock(states: list[dict[str, Any]], manifest: Manifest) -> None:
    """Raise ConfigError if weights that only workers hold come from an earlier checkpoint."""
    for state in states:
        if (clock := state.get(MODEL_REPLICA, {}).get("clock", manifest.clock)) < manifest.clock:
            raise ConfigError(
                f"Checkpoint {manifest.number} is at clock {manifest.clock}, but its weights are from clock {clock}, "
                "because the workers that held them were lost. Export the previous checkpoint."
            )


class BucketDelta(NamedTuple):
    """The difference between two versions of a bucket: a mask of new or changed rows, and the evicted keys."""

    is_new_R: Array
    evicted_keys: Array


def _diff_bucket(now: tuple[Array, Array], before: tuple[Array, Array]) -> BucketDelta:
    """Compare two versions of a bucket bitwise. Each is given as (keys, rows)."""
    (key_R, row_RD), (old_key_R, old_RD) = now, before
    if not len(old_key_R):
        return BucketDelta(np.ones(len(key_R), bool), old_key_R)
    order = np.argsort(old_key_R)
    index_R = order[np.searchsorted(old_key_R, key_R, sorter=order).clip(max=len(order) - 1)]
    is_new_R = (old_key_R[index_R] != key_R) | (old_RD[index_R].view(np.uint32) != row_RD.view(np.uint32)).any(axis=1)
    return BucketDelta(is_new_R, np.setdiff1d(old_key_R, key_R, assume_unique=True))


class _ParameterReader:
    """A reader that reassembles parameters from a checkpoint's slices. Parameter indices span all registrations."""

    def __init__(self, store: CheckpointStore, manifest: Manifest) -> None:
        self._manifest, self._url = manifest, store.url
        self._pieces: dict[int, list[tuple[int, Piece]]] = {}
        for slice_id, location in enumerate(manifest.slices):
            for piece in location.pieces:
                self._pieces.setdefault(piece.parameter, []).append((slice_id, piece))
        self._reader = lru_cache(None)(lambda file_name: CheckpointFileReader(store, file_name))
        self._read_cached = lru_cache(4)(self._read)  # small parameters share slices, so avoid rereading those

    def array(self, index: int, parameter: Parameter) -> Array:
        """Reassemble a dense parameter. Raise ConfigError if some of its elements are missing."""
        pieces = self._pieces.get(index, [])
        self._check_complete(parameter, sum(piece.stop - piece.start for _, piece in pieces), parameter.size)
        flat = np.empty(parameter.size, numpy_dtype(parameter.dtype))
        for slice_id, (_, start, stop, offset) in pieces:
            is_unshared = len(self._manifest.slices[slice_id].pieces) == 1
            slice_values = (self._read if is_unshared else self._read_cached)(slice_id, values_name)
            flat[start:stop] = slice_values[offset : offset + stop - start]
        return flat.reshape(parameter.shape)

    def table(self, index: int, parameter: Parameter, before: _ParameterReader | None) -> dict[str, LazyTensor]:
        """Return the export tensors of a table, sorted by id. Raise ConfigError if buckets are missing."""
        buckets = self._buckets(index, parameter)
        keys = [self._read(slice_id, keys_name) for slice_id in buckets]
        ids_name, rows_name = export_names(parameter.name)
        is_new = [np.ones(len(key_R), bool) for key_R in keys]
        evictions = {}
        if before is not None:
            pairs = zip(buckets, before._find_buckets(parameter), strict=True)
            changes = [_diff_bucket(self._rows(new), before._rows(old)) for new, old in pairs]
            is_new = [change.is_new_R for change in changes]
            evicted_ids = np.sort(keys_to_ids(np.concatenate([change.evicted_keys for change in changes])))
            evictions = {
                f"{parameter.name}.gone": LazyTensor(TensorSpec("int64", evicted_ids.shape), lambda: evicted_ids)
            }
        ids: Int64 = keys_to_ids(np.concatenate([key_R[mask] for key_R, mask in zip(keys, is_new, strict=True)]))
        order = np.argsort(ids)

        def rows() -> Array:
            pairs = zip(buckets, is_new, strict=True)
            return np.concatenate([self._read(slice_id, values_name)[mask] for slice_id, mask in pairs])[order]

        return {
            ids_name: LazyTensor(TensorSpec("int64", ids.shape), lambda: ids[order]),
            rows_name: LazyTensor(TensorSpec("float32", (len(ids), parameter.shape[1])), rows),
            **evictions,
        }

    def _buckets(self, index: int, parameter: Parameter) -> list[int]:
        """Return the slice ids of a table's buckets."""
        buckets = [slice_id for slice_id, _ in self._pieces.get(index, [])]
        self._check_complete(parameter, len(buckets), parameter.buckets)
        return buckets

    def _find_buckets(self, parameter: Parameter) -> list[int]:
        """Find the buckets of a table that another checkpoint describes. Raise ConfigError if it is absent here."""
        parameters = enumerate(chain.from_iterable(self._manifest.parameters))
        index = next(
            (i for i, other in parameters if (other.name, other.buckets) == (parameter.name, parameter.buckets)), None
        )
        if index is None:
            raise ConfigError(
                f"{self._url}: Checkpoint {self._manifest.number} does not contain the table {parameter.name!r}. "
                "Export without --since."
            )
        return self._buckets(index, parameter)

    def _rows(self, slice_id: int) -> tuple[Array, Array]:
        """Read a bucket's keys and rows."""
        return self._read(slice_id, keys_name), self._read(slice_id, values_name)

    def _read(self, slice_id: int, name: Callable[[int], str]) -> Array:
        return self._reader(self._manifest.slices[slice_id].part).read_array(name(slice_id))

    def _check_complete(self, parameter: Parameter, got: int, expected: int) -> None:
        if got != expected:
            raise ConfigError(
                f"{self._url}: The parameter {parameter.name!r} is incomplete in checkpoint {self._manifest.number}. "
                "Use another checkpoint."
            )
