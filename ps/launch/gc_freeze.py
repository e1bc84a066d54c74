"""Garbage collector tuning that speeds up the start and exit of `ps` processes."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def freeze_allocations() -> Iterator[None]:
    """Pause garbage collection in this context, then exempt all existing objects from future collections.

    Repeatedly scanning imported modules takes about a fifth of a short-lived process's time. Do not use this in a
    process that runs user code, because its existing reference cycles would never be freed.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
