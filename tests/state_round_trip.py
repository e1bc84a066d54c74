"""A strict MessagePack round trip, to check that worker state can be stored in a checkpoint."""

from __future__ import annotations

from typing import Any

import msgpack
import numpy as np


def checkpoint_round_trip(state: Any) -> Any:
    """Serialize and deserialize `state`. Tuples, tensors and NumPy scalars raise TypeError."""
    packed = msgpack.packb(state, default=_pack_array, strict_types=True)
    return msgpack.unpackb(packed, object_hook=_unpack_array)


def _pack_array(value: Any) -> Any:
    if type(value) is np.ndarray:
        return {"dtype": str(value.dtype), "shape": list(value.shape), "array": value.tobytes()}
    raise TypeError(f"Cannot serialize type: {type(value)}")


def _unpack_array(value: dict[str, Any]) -> Any:
    if value.keys() == {"dtype", "shape", "array"}:
        return np.frombuffer(value["array"], np.dtype(value["dtype"])).reshape(value["shape"])  # read-only
    return value
