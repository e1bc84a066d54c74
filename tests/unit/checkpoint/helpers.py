"""Write small checkpoints with the same layout as a real run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from ps.checkpoint.manifest import Manifest, SliceLocation, values_name
from ps.checkpoint.numbered_checkpoints import CheckpointSeries, shard_file, worker_file
from ps.checkpoint.process_files import write_checkpoint_file
from ps.checkpoint.state_encoding import write_state
from ps.keyspace import Keyspace, Parameter, numpy_dtype
from ps.types import Array


def write_checkpoint(
    series: CheckpointSeries, values: Mapping[str, Array], *, clock: int = 0, shards: int = 2
) -> Manifest:
    """Write a checkpoint with `values` and one worker state, assigning slices to shards round-robin."""
    keyspace, number = Keyspace(), series.reserve_number()
    parameters = [Parameter.from_array(name, array) for name, array in values.items()]
    keyspace.extend(parameters)
    arrays: Sequence[dict[str, Array]] = [{} for _ in range(shards)]
    for slice_id, item in enumerate(keyspace.slices):
        flat = np.empty(item.size, item.dtype)
        for index, start, stop, offset in item.pieces:
            flat[offset : offset + stop - start] = values[parameters[index].name].reshape(-1)[start:stop]
        arrays[slice_id % shards][values_name(slice_id)] = flat
    files = [write_checkpoint_file(series.store, shard_file(number, shard), arrays[shard]) for shard in range(shards)]
    files.append(write_state(series.store, worker_file(number, 0), {"rng": {"at": clock}}))
    manifest = Manifest(
        number=number,
        clock=clock,
        clocks={0: clock},
        config={"servers": shards},
        parameters=(tuple(parameters),),
        slices=tuple(
            SliceLocation(part=shard_file(number, slice_id % shards), pieces=item.pieces)
            for slice_id, item in enumerate(keyspace.slices)
        ),
        parts=tuple(files),
        workers={0: worker_file(number, 0)},
    )
    series.finish(manifest)
    return manifest


def sample_parameters(seed: int = 0) -> dict[str, Array]:
    """Return parameters of several dtypes and layouts: split across slices, bundled, empty and scalar."""
    rng = np.random.default_rng(seed)
    return {
        "layer/größe 1": rng.normal(size=(1500, 1000)).astype(np.float32),
        "../half": rng.normal(size=(3, 4)).astype(numpy_dtype("bfloat16")),
        "scale": np.array(rng.normal()),
        "bias": rng.normal(size=5).astype(np.float16),
        "none": np.zeros((0, 3), np.float32),
        "steps": rng.integers(0, 1 << 40, 7),
    }
