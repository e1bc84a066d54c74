"""Planning of few large reads that fill many buffers, because each request to an object store is slow to start."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

GAP_BYTES_MAX = 256 << 10  # skipping more than this is worth another request


@dataclass
class PlannedRead:
    """One request for the bytes [start, stop) of a file, and the buffers that it fills, each with its file offset."""

    start: int
    stop: int
    targets: list[tuple[int, memoryview]] = field(default_factory=list)

    def scatter(self, data: memoryview) -> None:
        """Copy the request's result into the buffers."""
        for offset, buffer in self.targets:
            buffer[:] = data[offset - self.start : offset - self.start + len(buffer)]


def plan_reads(targets: Iterable[tuple[int, memoryview]], block_bytes: int) -> list[PlannedRead]:
    """Split large targets and merge nearby ones into reads of at most `block_bytes`.

    Args:
        targets: Writable byte buffers, each with the file offset of its contents.
    """
    blocks = [
        (offset + start, buffer[start : start + block_bytes])
        for offset, buffer in targets
        for start in range(0, len(buffer), block_bytes)
    ]
    reads: list[PlannedRead] = []
    for offset, buffer in sorted(blocks, key=lambda block: block[0]):
        stop = offset + len(buffer)
        if not reads or offset - reads[-1].stop > GAP_BYTES_MAX or stop - reads[-1].start > block_bytes:
            reads.append(PlannedRead(offset, stop))
        reads[-1].stop = max(reads[-1].stop, stop)
        reads[-1].targets.append((offset, buffer))
    return reads
