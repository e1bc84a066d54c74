"""Reference counting and reuse of pooled buffers."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import numpy as np

from ps.buffer_pool import Buffer, Pool


def test_buffer_is_reused_after_last_release() -> None:
    pool = Pool()
    first = pool.take("float32", 8)
    reply = first.hold()
    first.release()
    assert pool.take("float32", 8).array is not first.array, "a reply still holds it"
    reply.release()
    again = pool.take("float32", 8)
    assert again.array is first.array and again.holders == 1


def test_pools_keep_dtypes_and_sizes_apart() -> None:
    pool = Pool()
    free = pool.take("float32", 8)
    free.release()
    for dtype, size in (("float64", 8), ("float32", 4), ("int32", 8)):
        taken = pool.take(dtype, size)
        assert (taken.array.dtype, taken.array.size) == (np.dtype(dtype), size)
    assert pool.take("float32", 8).array is free.array


def test_most_recently_released_buffer_is_reused_first() -> None:
    pool = Pool()
    cold, warm = pool.take("float32", 8), pool.take("float32", 8)
    cold.release()
    warm.release()
    assert pool.take("float32", 8).array is warm.array


def test_borrowed_array_never_enters_pool() -> None:
    pool = Pool()
    borrowed = np.zeros(8, np.float32)
    Buffer(pool, borrowed, lent=True).release()
    assert pool.take("float32", 8).array is not borrowed


def test_release_is_reentrant() -> None:
    """Garbage collection can release a buffer during another pool operation."""
    pool = Pool()
    first, second = pool.take("float32", 8), pool.take("float32", 8)

    def both() -> Iterator[Buffer]:
        second.release()
        yield first

    thread = threading.Thread(target=lambda: pool.release(both()), daemon=True)
    thread.start()
    thread.join(10)
    assert not thread.is_alive()
    assert {id(pool.take("float32", 8).array) for _ in range(2)} == {id(first.array), id(second.array)}


def test_holders_are_counted_across_threads() -> None:
    pool = Pool()
    buffer = pool.take("float32", 8)

    def hold_and_release() -> None:
        for _ in range(500):
            buffer.hold().release()

    threads = [threading.Thread(target=hold_and_release) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert buffer.holders == 1
    buffer.release()
    assert pool.take("float32", 8).array is buffer.array
    assert pool.take("float32", 8).array is not buffer.array, "the buffer must enter the pool only once"
