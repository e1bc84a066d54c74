"""Finding the zeros that masked gradients have on all workers, which a compressed pull would fill with noise."""

from __future__ import annotations

import zlib
from collections.abc import Mapping

import numpy as np

from ps.compression.gradient_mask import MaskDetector
from ps.torch.ddp.group import WorkerGroup
from ps.types import Array


class SharedZeros:
    """The positions of the zeros in this worker's latest gradients, as one bit per element, set where it is nonzero."""

    def __init__(self, group: WorkerGroup, slots: Mapping[str, Array]) -> None:
        self._group = group
        self._rows = {name: len(slot) if slot.ndim > 1 else 1 for name, slot in slots.items()}
        self._detectors = {
            name: MaskDetector(rows, slots[name].size // rows, keeps_columns=True) for name, rows in self._rows.items()
        }
        self._bits: dict[str, Array] = {}
        self._gathered: dict[tuple[int, str], Array] = {}  # by rank and name: the bits that were last exchanged

    def observe(self, name: str, grad: Array) -> bool:
        """Record a gradient before it is sent, and return whether it has zeros that must be kept."""
        is_masked = self._detectors[name].observe(grad.reshape(-1))
        nonzero = grad.reshape(self._rows[name], -1) != 0
        if not is_masked:  # ReLU's scattered zeros would be costly to send, but whole rows and columns compress well
            nonzero = np.outer(nonzero.any(axis=1), nonzero.any(axis=0))
        self._bits[name] = np.packbits(nonzero)
        return not nonzero.all()

    def gather(self, names: list[str]) -> dict[str, Array]:
        """Return the bits of the elements that are nonzero on any worker. This is a collective call.

        Only the changes since the last call are sent, so a constant mask costs almost nothing.
        """
        changes = [self._bits[name] ^ self._gathered.get((self._group.rank, name), 0) for name in names]
        payloads = self._group.gather_bytes("backward", zlib.compress(np.concatenate(changes).data, 1))
        union = {name: np.zeros_like(self._bits[name]) for name in names}
        ends = np.cumsum([len(change) for change in changes])
        for rank, payload in payloads.items():
            parts = np.split(np.frombuffer(zlib.decompress(payload), np.uint8), ends[:-1])
            for name, change in zip(names, parts, strict=True):
                self._gathered[rank, name] = change ^ self._gathered.get((rank, name), 0)
                union[name] |= self._gathered[rank, name]
        return union
