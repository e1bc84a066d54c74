"""Network emulation for local processes using the transport's token bucket, which does not require root."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from ps.experiments.cells import Cell
from ps.launch.options import Place
from ps.transport.link_rates import Host, Layout


def place_of(cell: Cell, folder: Path) -> Callable[[str], Place]:
    """Write links.json to `folder` and return a function that maps a process name ("worker 0") to its placement."""
    path = folder.resolve() / "links.json"
    layout_of(cell).write(path)

    def place(name: str) -> Place:
        host = cell.hosts.get(name.replace(" ", ":"))
        return Place(env={} if host is None else {"PS_LINKS": f"{host}:{path}"})

    return place


def layout_of(cell: Cell) -> Layout:
    """Return the cell's hosts, link rates and peer placement in the transport's format."""
    hosts = {}
    for name in sorted(set(cell.hosts.values())):
        link = cell.links.of(name)
        hosts[name] = Host(rate=None if link.rate_mbit is None else link.bytes_per_s, delay_s=link.delay_s)
    return Layout(hosts=hosts, place=cell.hosts)
