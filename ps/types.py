"""Type aliases for ids and arrays.

Arrays and lists throughout `ps` carry a shape suffix: `_N` for the elements of one slice or parameter, `_S` for the
slices of one shard or session, `_E` for the slices of one event or message, and `_W` for workers.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NewType, TypeVar, dataclass_transform

import numpy as np
from numpy.typing import NDArray

WorkerId = NewType("WorkerId", int)  # rank, from 0; kept across restarts
ShardId = NewType("ShardId", int)  # from 0
SliceId = NewType("SliceId", int)  # index in the cluster's append-only list of slices
Clock = NewType("Clock", int)  # finished iterations of a worker
Version = NewType("Version", int)  # commits of a slice
PeerId = NewType("PeerId", str)  # "worker:3", "server:0", "controller", "reader:0"

Int64 = NDArray[np.int64]
UInt8 = NDArray[np.uint8]
Bool = NDArray[np.bool_]
Float = NDArray[np.floating[Any]]  # float32 or float64: the master dtype of its slice
Float32 = NDArray[np.float32]
Array = NDArray[Any]

T = TypeVar("T")

JOIN_AHEAD_MAX = 1024  # how far a joining rank may exceed the known ranks; bounds the memory a peer can claim
CONTROLLER = PeerId("controller")
NO_WORKER = WorkerId(-1)


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def frozen(cls: type[T]) -> type[T]:
    """Define a slotted, unhashable dataclass whose immutability is enforced only by the type checker.

    Use it for objects created per message: enforcing immutability at run time makes construction four times slower.
    """
    return dataclass(slots=True)(cls)


@lru_cache(1 << 14)  # called for every message; bounded because ranks come from the network
def worker_peer(rank: int) -> PeerId:
    """Return the peer id of the worker with this rank."""
    return PeerId(f"worker:{rank}")


@lru_cache(1 << 14)
def server_peer(shard: int) -> PeerId:
    """Return the peer id of the server that holds this shard."""
    return PeerId(f"server:{shard}")
