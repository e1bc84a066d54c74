"""Finding the built-in iterators through which a training loop takes its batches, and moving their counters.

A process that continues in the middle of an epoch gets only the remaining batches, so `enumerate` and `islice` would
count them from 0. Scripts derive learning rates, accumulation boundaries and the end of an epoch from those counts.
"""

from __future__ import annotations

import ctypes
import gc
import sys
from collections.abc import Collection, Iterable
from itertools import cycle, islice
from types import FrameType, GeneratorType
from typing import Any

from ps.errors import ConfigError

STATEFUL_TYPES = (enumerate, islice, cycle, zip)
NESTING_MAX = 16
PROBE = 0x5EED5EED


def waiting_iterators(candidates: Iterable[Any] | None = None) -> list[Any]:
    """Return the iterators of `STATEFUL_TYPES` that are waiting for an item from the calling code.

    Generators and iterators such as progress bars may be in between.

    Args:
        candidates: The objects to consider. The default is the whole heap, which takes about 0.1 s with PyTorch.
    """
    active: set[int] = set()  # the frames on the call stack, and the iterators whose `__next__` is among them
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        active.add(id(frame))
        if frame.f_code.co_name == "__next__" and frame.f_code.co_argcount:
            active.add(id(frame.f_locals.get(frame.f_code.co_varnames[0])))
        frame = frame.f_back
    objects, types = gc.get_objects() if candidates is None else candidates, set(map(id, STATEFUL_TYPES))
    return [item for item in objects if id(type(item)) in types and _draws_from(item, active)]


def _draws_from(iterator: object, active: Collection[int], depth: int = 0) -> bool:
    if type(iterator) is GeneratorType:
        return id(iterator.gi_frame) in active
    if id(iterator) in active:
        return True
    if type(iterator).__module__ not in ("builtins", "itertools") or depth == NESTING_MAX:
        return False
    return any(_draws_from(source, active, depth + 1) for source in sources_of(iterator))


def sources_of(iterator: object) -> list[Any]:
    """Return the iterators that a built-in iterator wraps. An exhausted `islice` has none."""
    referents = gc.get_referents(iterator)
    if type(iterator) in (zip, map):
        referents = [item for referent in referents if type(referent) is tuple for item in referent]
    return [item for item in referents if hasattr(type(item), "__next__")]


def counter_of(iterator: enumerate[Any] | islice[Any]) -> ctypes.c_ssize_t:
    """Return a writable view of an `enumerate` object's next index, or of an `islice` object's stop (-1 for None).

    Python has no call to change either, and a waiting iterator cannot be drained. Keep `iterator` alive.
    """
    return _field(iterator, enumerate((), PROBE) if type(iterator) is enumerate else islice((), PROBE))


def start_of(iterator: islice[Any]) -> int:
    """Return the start of an `islice` object that has not yielded yet."""
    return _field(iterator, islice((), PROBE, None)).value


def _field(iterator: object, probe: object) -> ctypes.c_ssize_t:
    """Return the machine word of `iterator` that holds `PROBE` in `probe`, without assuming a memory layout.

    Raises:
        ConfigError: The interpreter does not store the value as a machine word.
    """
    assert type(probe) is type(iterator)
    word = ctypes.sizeof(ctypes.c_ssize_t)
    offsets = range(0, type(probe).__basicsize__, word) if sys.implementation.name == "cpython" else ()
    found = [offset for offset in offsets if ctypes.c_ssize_t.from_address(id(probe) + offset).value == PROBE]
    if len(found) != 1:
        raise ConfigError(f"This Python cannot advance {type(iterator).__name__}. Use sampler.enumerate instead.")
    return ctypes.c_ssize_t.from_address(id(iterator) + found[0])
