"""Detect a script's direct writes to parameters by hashing, because PyTorch's version counter misses some writes."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import numpy as np
import torch
import xxhash
from torch.utils.weak import WeakTensorKeyDictionary

from ps.errors import ConfigError
from ps.torch.numpy_bridge import ParameterMirror
from ps.types import Array

FetchValues = Callable[[list[str]], Mapping[str, Array]]
COPIED_ELEMENTS_MAX = 1024  # a smaller parameter is cheaper to copy from an accelerator than to reduce there
INTEGER_OF_SIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass
class Baseline:
    """A digest of a parameter's last synchronized value, plus a full copy once the script has written to it."""

    digest: int
    uses_checksums: bool  # it stays comparable if the script moves the model to another device
    copy: Array | None = None

    @classmethod
    def of(cls, mirror: ParameterMirror, copy: Array | None = None) -> Baseline:
        """Return the baseline of a parameter's current value, which is also written into `copy`."""
        data = mirror.parameter.data
        uses_checksums = not data.is_cpu and data.numel() > COPIED_ELEMENTS_MAX
        if copy is not None:
            np.copyto(copy, mirror.read())
        return cls(_fingerprint(mirror, uses_checksums), uses_checksums, copy)


_BASELINES = WeakTensorKeyDictionary()  # parameter -> baseline, shared by all optimizers that train it


def record_baseline(mirrors: Iterable[ParameterMirror]) -> None:
    """Record the parameters' current values as the baseline for detecting later writes."""
    for mirror in mirrors:
        baseline = _BASELINES.get(mirror.parameter)
        _BASELINES[mirror.parameter] = Baseline.of(mirror, None if baseline is None else baseline.copy)


def record_digests(mirrors: Iterable[ParameterMirror]) -> None:
    """Record a baseline without a copy, for parameters whose writes are never sent."""
    for mirror in mirrors:
        _BASELINES[mirror.parameter] = Baseline.of(mirror)


def is_unchanged(mirror: ParameterMirror) -> bool:
    """Return whether a parameter still holds its baseline value."""
    try:
        # reading waits for an overlapped pull, which renews the baseline
        return not mirror.parameter.is_meta and _current_digest(mirror) == _BASELINES[mirror.parameter].digest
    except ConfigError:  # converted to another dtype or shape
        return False


def keep_baseline_copies(mirrors: Mapping[str, ParameterMirror], fetch_previous: FetchValues) -> None:
    """Fetch the last step's values for the parameters whose baseline has no copy yet."""
    if without_copy := [name for name, mirror in mirrors.items() if _BASELINES[mirror.parameter].copy is None]:
        for name, copy in fetch_previous(without_copy).items():
            _BASELINES[mirrors[name].parameter].copy = copy


class WriteDetector:
    """A detector of direct writes to one optimizer's parameters, such as weight clipping."""

    def __init__(self, mirrors: Mapping[str, ParameterMirror]) -> None:
        self._mirrors = mirrors
        self.modified: dict[str, int] = {}  # name -> new digest, for each modified parameter

    def scan(self) -> int:
        """Find the modified parameters. Return a hash of their values in [1, 2**20), or 0 if there are none."""
        digests = {name: _current_digest(mirror) for name, mirror in self._mirrors.items()}
        self.modified = {
            name: current
            for name, current in digests.items()
            if current != _BASELINES[self._mirrors[name].parameter].digest
        }
        return zlib.crc32(repr(self.modified).encode()) % (2**20 - 1) + 1 if self.modified else 0

    def changes(self, fetch_previous: FetchValues) -> dict[str, Array]:
        """Return the parameters that `scan` found modified, with NaN in every unchanged element.

        Unchanged elements must not be overwritten, because servers store half-precision parameters at higher precision.

        Args:
            fetch_previous: Fetches the last step's values for parameters whose baseline has no copy yet.
        """
        mirrors = {name: self._mirrors[name] for name in self.modified}
        keep_baseline_copies(mirrors, fetch_previous)
        return {
            name: _mask_unchanged(mirror.read(), _BASELINES[mirror.parameter].copy) for name, mirror in mirrors.items()
        }


def digest(array: Array) -> int:
    """Return a fast 64-bit hash of an array's bytes."""
    return xxhash.xxh3_64_intdigest(array.reshape(-1).view(np.uint8).data)


def _current_digest(mirror: ParameterMirror) -> int:
    return _fingerprint(mirror, _BASELINES[mirror.parameter].uses_checksums)


def _fingerprint(mirror: ParameterMirror, uses_checksums: bool) -> int:
    """Return a hash of a parameter, or of checksums that its device computes, which avoids a copy to the host."""
    if not uses_checksums:
        return digest(mirror.read())
    mirror.check_unconverted(data := mirror.parameter.data)
    bits = data.reshape(-1).view(INTEGER_OF_SIZE[data.itemsize])
    side = math.isqrt(len(bits))  # row and column sums together also reveal values that have only moved
    square = bits[: side * side].view(side, side)
    return digest(torch.cat([square.sum(0), square.sum(1), bits[side * side :].long()]).cpu().numpy())


def _mask_unchanged(array: Array, before: Array | None) -> Array:
    wide = array.astype(np.float64 if array.dtype == np.float64 else np.float32)
    wide[array == before] = np.nan
    return wide
