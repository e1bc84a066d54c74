"""The address at which a controller answers: the page, its data, metrics and probes."""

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

HANGS_S = 30.0  # the launcher looks several times a second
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
    """A board that is asked at HOST:PORT."""

    board: Board
    address: str
    key: Key | None

    @property
    def dialled(self) -> str:
        """By others."""
        host, port = split_address("http", self.address)
        return f"{socket.gethostname()}:{port}" if is_every_address(host) else self.address

    def words(self) -> list[str]:
        """For who has started it. Each link ends its line: terminals take what follows it for a part of it."""
        once = "" if self.key is None else f" (opens once, within {LINK_S // 60} minutes)"
        return [
            f"page{once}: {link(self.dialled, self.key)}",
            f"metrics for Prometheus: http://{self.dialled}/metrics",
        ]

    def open(self) -> None:
        """In a browser, where there is a screen: others have the link."""
        if os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
            quiet = subprocess.DEVNULL
            command = [sys.executable, "-m", "webbrowser", link(self.address, self.key)]
            subprocess.Popen(command, stdin=quiet, stdout=quiet, stderr=quiet, start_new_session=True)


@contextmanager
def on_show(address: str | None, key: Key | None) -> Iterator[Page | None]:
    """As long as the context lasts; nothing without an address. Raises: ConfigError naming --http."""
    if address is None:
        yield None
        return
    board, guard, scrapes = Board(), Guard(key), Scrapes()

    def answer_one(request: Request) -> Reply:
        reply = answer(board, guard, request)
        if request.path == "/metrics" and reply.status == HTTPStatus.OK:
            scrapes.take(request)
        return reply

    server = HttpServer(address, answer_one)
    try:
        yield Page(board, server.address, key)
        if board.is_over:
            with suppress(KeyboardInterrupt):  # it ends the waits, and nothing else
                board.let_end_be_seen()
                scrapes.let_end_be_seen(board.was_interrupted)
    finally:
        server.close()


def answer(board: Board, guard: Guard, request: Request) -> Reply:
    """To one request."""
    if request.path in ("/alive", "/ready"):
        idle_s = board.idle_s
        return probed(f"idle for {idle_s:.0f} s" if idle_s > HANGS_S else "")
    if (reply := guard.opened(request) or guard.refusal(request)) is not None:
        return reply
    match request.path:
        case "/metrics":
            from ps.launch.dashboard.prometheus import families  # late: only who is asked needs it
            from ps.web.exposition import KIND, text

            return Reply(text(families(board)), KIND)
        case "/now":
            return Reply(json_text(board.now()).encode(), JSON)
        case "/courses":
            return Reply(json_text(board.courses()).encode(), JSON)
        case path if path in FILES:
            name, kind = FILES[path]
            return Reply(files(__package__).joinpath(name).read_bytes(), kind)
        case _:
            return said("expected /, /metrics, /alive or /ready", HTTPStatus.NOT_FOUND)
