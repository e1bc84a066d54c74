"""Emulated NICs, whose bandwidth the processes on one machine share through a memory-mapped file.

The file records until when each direction of each NIC is busy, in `time.monotonic`, which is machine-wide. A sender
atomically reserves its own outbound link and the receiver's inbound link; each finishes at max(ready, busy) + bytes /
rate. A transfer therefore never exceeds the bandwidth of either NIC, even if a process is scheduled late.
"""

from __future__ import annotations

import fcntl
from pathlib import Path

import numpy as np
from pydantic import BaseModel, ConfigDict

from ps.types import PeerId

OUT, IN = 0, 1


class EmulatedHost(BaseModel):
    """An emulated host with one full-duplex NIC."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    rate: float | None = None  # bandwidth per direction in bytes per second; None: unlimited
    delay_s: float = 0.0  # one-way latency to the switch; a path's latency is the sum over both hosts


class Topology(BaseModel):
    """The emulated hosts and the placement of peers on them. Traffic of unplaced peers is not shaped."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    hosts: dict[str, EmulatedHost]
    place: dict[str, str]  # peer id, such as "worker:0" -> host name

    def write(self, path: Path) -> None:
        """Write the topology as JSON, and next to it a reservation table with every NIC idle."""
        reservation_table_path(path).write_bytes(np.zeros((len(self.hosts), 2)).tobytes())
        path.write_text(self.model_dump_json())


class EmulatedNics:
    """One process's handle on the shared NIC reservation table.

    Construction raises OSError or ValueError unless `Topology.write` has created the files.
    """

    def __init__(self, path: Path) -> None:
        self.topology = Topology.model_validate_json(path.read_text())
        self._file = reservation_table_path(path).open("r+b")
        self._busy_until = np.memmap(self._file, np.float64, "r+", shape=(len(self.topology.hosts), 2))
        self._row = {host: row for row, host in enumerate(self.topology.hosts)}

    def host_of(self, peer: PeerId) -> str | None:
        """Return the name of a peer's emulated host, or None if it has none."""
        return self.topology.place.get(peer)

    def rate(self, sender: str, to: str) -> float:
        """Return the uncontended bandwidth between two hosts in bytes per second."""
        return min(self._rate(sender), self._rate(to))

    def delay_s(self, sender: str, to: str) -> float:
        """Return the one-way latency between two hosts in seconds, excluding transmission time."""
        return self.topology.hosts[sender].delay_s + self.topology.hosts[to].delay_s

    def reserve(self, sender: str, to: str, nbytes: float, ready: float) -> float:
        """Reserve both NICs for `nbytes` from time `ready` on, and return the time when the slower one finishes."""
        finish_time = ready
        fcntl.flock(self._file, fcntl.LOCK_EX)
        try:
            for host, direction in ((sender, OUT), (to, IN)):
                cell = self._row[host], direction
                self._busy_until[cell] = max(float(self._busy_until[cell]), ready) + nbytes / self._rate(host)
                finish_time = max(finish_time, float(self._busy_until[cell]))
        finally:
            fcntl.flock(self._file, fcntl.LOCK_UN)
        return finish_time

    def close(self) -> None:
        self._file.close()

    def _rate(self, host: str) -> float:
        rate = self.topology.hosts[host].rate
        return float("inf") if rate is None else rate


def reservation_table_path(path: Path) -> Path:
    """Return the path of the reservation table: float64 busy-until times by host and direction (OUT, IN)."""
    return path.with_suffix(".busy")
