"""The evidence of divergence that servers and workers put into their checkpoint files, and how to read it back."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from functools import partial

import numpy as np

from ps import kernels
from ps.checkpoint.manifest import Health, Manifest
from ps.checkpoint.process_files import CheckpointFileReader
from ps.checkpoint.safetensors_format import LazyTensor, TensorSpec
from ps.checkpoint.state_encoding import read_state
from ps.checkpoint.store import CheckpointStore
from ps.types import Array

HEALTH_STATE = "ps.health"  # worker state entry with the keys `accepted_clock` and `skipped_in_a_row`
FINITE_TENSOR = "finite"  # in a shard's file: one flag per row of the tensor `slices`


def with_finite_flags(
    slice_ids: Sequence[int], arrays: Mapping[str, Array], lazy: Mapping[str, LazyTensor]
) -> dict[str, LazyTensor]:
    """Return `lazy` followed by a tensor that tells which slices are free of NaN and Inf.

    Lazy tensors are checked while they are written, so none is loaded twice. All names have the form SLICE/KEY.
    """
    finite = dict.fromkeys(map(str, slice_ids), True)

    def check(name: str, array: Array) -> Array:
        if array.dtype in (np.float32, np.float64) and not kernels.all_finite(array.reshape(-1)):
            finite[name.partition("/")[0]] = False
        return array

    def load(name: str) -> Array:
        return check(name, lazy[name].load())

    def load_flags() -> Array:
        for name, array in arrays.items():
            check(name, array)
        return np.array(list(finite.values()), np.bool_)

    checked = {name: LazyTensor(tensor.spec, partial(load, name)) for name, tensor in lazy.items()}
    return checked | {FINITE_TENSOR: LazyTensor(TensorSpec("bool", (len(finite),)), load_flags)}


def read_health(store: CheckpointStore, manifest: Manifest, trainable: Container[int]) -> Health:
    """Summarize the evidence in a checkpoint's files, without reading any values or moments.

    Args:
        trainable: The ids of the slices that must be finite. A frozen mask, for example, may hold -Inf.
    """
    states = {rank: read_state(store, name, HEALTH_STATE).get(HEALTH_STATE) for rank, name in manifest.workers.items()}
    shard_files = sorted({location.part for location in manifest.slices})
    return Health(
        finite=not any(i in trainable for name in shard_files for i in _nonfinite_slices(store, name)),
        accepted_clocks={rank: state["accepted_clock"] for rank, state in states.items() if state},
    )


def _nonfinite_slices(store: CheckpointStore, name: str) -> list[int]:
    reader = CheckpointFileReader(store, name)
    if FINITE_TENSOR not in reader.names:
        return []
    slice_ids: list[int] = reader.read_array("slices")[~reader.read_array(FINITE_TENSOR), 0].tolist()
    return slice_ids
