"""What a script has written into parameters since the last step: torch counts only some of such writes."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import numpy as np
import xxhash
from torch.utils.weak import WeakTensorKeyDictionary

from ps.torch.tensors import Mirror
from ps.types import Array

Values = Callable[[list[str]], Mapping[str, Array]]


@dataclass
class Known:
    """What servers and worker have had alike of a parameter. copy: once a script has written into it."""

    digest: int
    copy: Array | None = None


_KNOWN = WeakTensorKeyDictionary()  # parameter -> Known: one, however many optimizers have it


def remember(mirrors: Iterable[Mirror]) -> None:
    """From now on a difference from these values is the script's."""
    for mirror in mirrors:
        array, known = mirror.read(), _KNOWN.get(mirror.parameter)
        if known is None:
            _KNOWN[mirror.parameter] = Known(digest(array))
            continue
        known.digest = digest(array)
        if known.copy is not None:
            np.copyto(known.copy, array)


class Written:
    """What a script has written into the parameters of one optimizer."""

    def __init__(self, mirrors: Mapping[str, Mirror]) -> None:
        self._mirrors = mirrors
        self.found: dict[str, int] = {}  # digests of what the script has written

    def look(self) -> int:
        """Finds what has been written. 0: nothing; the same number below 2**20 wherever the same was written."""
        digests = {name: digest(one.read()) for name, one in self._mirrors.items()}
        self.found = {name: now for name, now in digests.items() if now != _KNOWN[self._mirrors[name].parameter].digest}
        return zlib.crc32(repr(self.found).encode()) % (2**20 - 1) + 1 if self.found else 0

    def changes(self, values: Values) -> dict[str, Array]:
        """By name what `look` has found, NaN elsewhere: of half precision servers know more than is seen here.

        values: gives those of the last step again.
        """
        known = {name: _KNOWN[self._mirrors[name].parameter] for name in self.found}
        if unknown := [name for name, one in known.items() if one.copy is None]:
            for name, copy in values(unknown).items():
                known[name].copy = copy
        return {name: _difference(self._mirrors[name].read(), one.copy) for name, one in known.items()}


def digest(array: Array) -> int:
    """The same for the same bytes, and else hardly ever."""
    return xxhash.xxh3_64_intdigest(array.reshape(-1).view(np.uint8).data)


def _difference(array: Array, before: Array | None) -> Array:
    wide = array.astype(np.float64 if array.dtype == np.float64 else np.float32)
    wide[array == before] = np.nan
    return wide
