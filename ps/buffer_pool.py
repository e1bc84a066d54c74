"""Pools of reference-counted arrays. Reuse avoids page faults, which cost about ten times as much as a copy."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterable
from functools import cache
from typing import Any, TypeAlias

import numpy as np

from ps.types import Array

Allocator: TypeAlias = Callable[[int, np.dtype[Any] | str], Array]  # (size, dtype) -> uninitialized array


def allocate_private(size: int, dtype: np.dtype[Any] | str) -> Array:
    """Allocate an uninitialized array in this process's private memory."""
    return np.empty(size, dtype)


def aligned(nbytes: int) -> int:
    """Round a byte count up to a multiple of the cache line size."""
    return nbytes + -nbytes % 64


class InFlightCounter:
    """A thread-safe count, per key, of the message chunks that a transport has not yet released."""

    def __init__(self) -> None:
        self._counts: dict[Hashable, int] = {}
        self._lock = threading.RLock()  # reentrant for the same reason as `Pool.lock`

    def begin(self, key: Hashable) -> None:
        """Record that a chunk was handed to the transport."""
        with self._lock:
            self._counts[key] = self._counts.get(key, 0) + 1

    def end(self, key: Hashable) -> None:
        """Record that the transport released a chunk."""
        with self._lock:
            self._counts[key] -= 1
            if not self._counts[key]:
                del self._counts[key]

    def __contains__(self, key: object) -> bool:
        return key in self._counts


@cache
def _dtype_code(dtype: np.dtype[Any] | str) -> str:
    """Return the dtype's one-character code, which is much cheaper to get than its name."""
    return np.dtype(dtype).char


class Pool:
    """A thread-safe pool of free buffers, keyed by dtype and size."""

    def __init__(self, empty: Allocator = allocate_private) -> None:
        """Create a pool that calls `empty` whenever it needs a new array."""
        self._empty = empty
        self._free: dict[tuple[str, int], list[Array]] = {}
        self.lock = threading.RLock()  # reentrant: garbage collection may release a buffer while the lock is held

    def take(self, dtype: np.dtype[Any] | str, size: int) -> Buffer:
        """Return an uninitialized buffer of `size` elements with a reference count of 1."""
        key = (_dtype_code(dtype), size)
        with self.lock:
            free = self._free.get(key)
            array = free.pop() if free else None
        return Buffer(self, self._empty(size, dtype) if array is None else array)

    def take_at_least(self, dtype: np.dtype[Any] | str, size: int) -> Buffer:
        """Return a buffer of at least `size` elements, rounded up to a power of two so that it is easier to reuse."""
        return self.take(dtype, 1 << max((size - 1).bit_length(), 10))

    def copy(self, array: Array) -> Buffer:
        """Return a buffer that holds a copy of `array`, with a reference count of 1."""
        copied = self.take(array.dtype, array.size)
        np.copyto(copied.array, array)
        return copied

    def hold(self, buffers: Iterable[Buffer]) -> None:
        """Add a reference to each buffer."""
        with self.lock:
            for buffer in buffers:
                buffer.holders += 1

    def release(self, buffers: Iterable[Buffer]) -> None:
        """Drop a reference to each buffer, and return unreferenced buffers to the pool."""
        with self.lock:
            for buffer in buffers:
                buffer.holders -= 1
                if not buffer.holders and not buffer.lent:
                    array = buffer.array
                    self._free.setdefault((array.dtype.char, array.size), []).append(array)


class Buffer:
    """A reference-counted array. It may be written only while it has a single holder."""

    __slots__ = ("array", "holders", "lent", "pool")

    def __init__(self, pool: Pool, array: Array, lent: bool = False) -> None:
        self.pool, self.array, self.holders = pool, array, 1
        self.lent = lent  # the caller owns the array, so it never enters the pool

    def hold(self) -> Buffer:
        with self.pool.lock:
            self.holders += 1
        return self

    def release(self) -> None:
        self.pool.release((self,))
