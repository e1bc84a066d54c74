"""Finding and advancing the `enumerate` objects that number a training loop's batches.

A process that continues in the middle of an epoch gets only the remaining batches, so the built-in would number them
from 0. Scripts derive learning rates, accumulation boundaries and the end of an epoch from that index.
"""

from __future__ import annotations

import ctypes
import gc
import sys
from collections.abc import Collection, Iterator
from types import FrameType, GeneratorType
from typing import Any, cast

from ps.errors import ConfigError

CHAIN_LENGTH_MAX = 16  # of nested built-in iterators such as `zip` and `islice`
PROBE_INDEX = 0x5EED5EED


def waiting_enumerates() -> list[enumerate[Any]]:
    """Return the `enumerate` objects that are waiting for an item from the calling code.

    Generators and iterators such as progress bars may be in between. The cost is one pass over the heap.
    """
    active: set[int] = set()  # the frames on the call stack, and the iterators whose `__next__` is among them
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        active.add(id(frame))
        if frame.f_code.co_name == "__next__" and frame.f_code.co_argcount:
            active.add(id(frame.f_locals.get(frame.f_code.co_varnames[0])))
        frame = frame.f_back
    return [item for item in gc.get_objects() if type(item) is enumerate and _draws_from(item, active)]


def _draws_from(iterator: object, active: Collection[int], length: int = 0) -> bool:
    if type(iterator) is GeneratorType:
        return id(iterator.gi_frame) in active
    if id(iterator) in active:
        return True
    if type(iterator).__module__ not in ("builtins", "itertools") or length == CHAIN_LENGTH_MAX:
        return False
    return any(_draws_from(source, active, length + 1) for source in _sources(iterator))


def _sources(iterator: object) -> Iterator[object]:
    """Yield the iterators that a built-in iterator wraps. `zip` and `map` hold theirs in a tuple."""
    for referent in gc.get_referents(iterator):
        items = referent if type(referent) is tuple and type(iterator) in (zip, map) else (referent,)
        yield from (item for item in items if hasattr(type(item), "__next__"))


def next_index(counter: enumerate[Any]) -> int:
    """Return the index that an `enumerate` object will give to its next item."""
    return cast(int, counter.__reduce__()[1][1])


def set_next_index(counter: enumerate[Any], index: int) -> None:
    """Make an `enumerate` object continue at `index`.

    Python has no call for this, and a waiting object cannot be drained. The field is therefore located by its value in
    a probe object, which avoids any assumption about the interpreter's memory layout.

    Raises:
        ConfigError: The interpreter does not store the index as a machine word.
    """
    probe = enumerate((), PROBE_INDEX)
    words = ctypes.c_ssize_t * (enumerate.__basicsize__ // ctypes.sizeof(ctypes.c_ssize_t))
    values = list(words.from_address(id(probe))) if sys.implementation.name == "cpython" else []
    if values.count(PROBE_INDEX) != 1:
        raise ConfigError("This Python cannot advance enumerate(loader). Use sampler.enumerate(loader) instead.")
    words.from_address(id(counter))[values.index(PROBE_INDEX)] = index
