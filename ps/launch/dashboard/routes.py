"""The controller's HTTP routes: dashboard assets and data, Prometheus metrics and health probes."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from importlib.resources import files

from ps.control.addresses import is_every_address, split_address
from ps.launch.dashboard.final_scrape import Scrapes
from ps.launch.dashboard.state import Board
from ps.strict_json import json_text
from ps.transport.key import Key
from ps.web.auth import LINK_S, Guard, link
from ps.web.http import HttpServer, Reply, Request, probed, said

HANGS_S = 30.0  # probes fail if the launcher has not polled for this long; it normally polls several times per second
JSON = "application/json"
FILES = {
    "/": ("index.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
    "/charts.js": ("charts.js", "text/javascript; charset=utf-8"),
    "/map.js": ("map.js", "text/javascript; charset=utf-8"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}


@dataclass(frozen=True)
class Page:
    """A running dashboard: its state, listen address and optional key."""

    board: Board
    address: str
    key: Key | None

    @property
    def dialled(self) -> str:
        """The HOST:PORT at which other machines reach the dashboard."""
        host, port = split_address("http", self.address)
        return f"{socket.gethostname()}:{port}" if is_every_address(host) else self.address

    def words(self) -> list[str]:
        """Return the startup lines with the dashboard and metrics URLs.

        Each URL ends its line, because terminals would treat trailing punctuation as part of the link.
        """
        expiry = "" if self.key is None else f" (single-use link, valid for {LINK_S // 60} minutes)"
        return [
            f"Dashboard{expiry}: {link(self.dialled, self.key)}",
            f"Prometheus metrics: http://{self.dialled}/metrics",
        ]

    def open(self) -> None:
        """Open the dashboard in a browser if a display is available."""
        if os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
            devnull = subprocess.DEVNULL
            command = [sys.executable, "-m", "webbrowser", link(self.address, self.key)]
            subprocess.Popen(command, stdin=devnull, stdout=devnull, stderr=devnull, start_new_session=True)


@contextmanager
def on_show(address: str | None, key: Key | None) -> Iterator[Page | None]:
    """Serve the dashboard for the duration of the context, or yield None if `address` is None.

    Raises:
        ConfigError: The address cannot be bound.
    """
    if address is None:
        yield None
        return
    state, guard, scrapes = Board(), Guard(key), Scrapes()

    def handle(request: Request) -> Reply:
        reply = answer(state, guard, request)
        if request.path == "/metrics" and reply.status == HTTPStatus.OK:
            scrapes.take(request)
        return reply

    server = HttpServer(address, handle)
    try:
        yield Page(state, server.address, key)
        if state.is_over:
            with suppress(KeyboardInterrupt):  # Ctrl-C skips the waits without changing the exit code
                state.let_end_be_seen()
                scrapes.let_end_be_seen(state.was_interrupted)
    finally:
        server.close()


def answer(state: Board, guard: Guard, request: Request) -> Reply:
    """Route one HTTP request. All paths except the health probes require authorization."""
    if request.path in ("/alive", "/ready"):
        idle_s = state.idle_s
        return probed(f"idle for {idle_s:.0f} s" if idle_s > HANGS_S else "")
    if (reply := guard.opened(request) or guard.refusal(request)) is not None:
        return reply
    match request.path:
        case "/metrics":
            from ps.launch.dashboard.prometheus import families  # imported lazily: only scraped runs need it
            from ps.web.exposition import KIND, text

            return Reply(text(families(state)), KIND)
        case "/now":
            return Reply(json_text(state.now()).encode(), JSON)
        case "/courses":
            return Reply(json_text(state.courses()).encode(), JSON)
        case path if path in FILES:
            name, content_type = FILES[path]
            return Reply(files(__package__).joinpath(name).read_bytes(), content_type)
        case _:
            return said("Not found. Try /, /metrics, /alive or /ready.", HTTPStatus.NOT_FOUND)
