"""Network emulation for local processes using the transport's token bucket, which does not require root."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from ps.experiments.cells import Cell
from ps.launch.options import ProcessPlacement
from ps.transport.emulated_nics import EmulatedHost, Topology


def make_placement(cell: Cell, folder: Path) -> Callable[[str], ProcessPlacement]:
    """Write links.json to `folder` and return a function that maps a process name ("worker 0") to its placement."""
    path = folder.resolve() / "links.json"
    build_layout(cell).write(path)

    def place(name: str) -> ProcessPlacement:
        host = cell.hosts.get(name.replace(" ", ":"))
        return ProcessPlacement(env={} if host is None else {"PS_LINKS": f"{host}:{path}"})

    return place


def build_layout(cell: Cell) -> Topology:
    """Return the cell's hosts, link rates and peer placement in the transport's format."""
    hosts = {}
    for name in sorted(set(cell.hosts.values())):
        link = cell.links.of(name)
        hosts[name] = EmulatedHost(rate=None if link.rate_mbit is None else link.bytes_per_s, delay_s=link.delay_s)
    return Topology(hosts=hosts, place=cell.hosts)
