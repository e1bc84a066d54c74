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

from ps.control.addresses import is_wildcard, split_address
from ps.launch.dashboard.final_scrape import ScrapeTracker
from ps.launch.dashboard.state import DashboardState
from ps.strict_json import json_text
from ps.transport.key import Key
from ps.web.auth import LINK_S, HttpAuthenticator, login_link
from ps.web.http import HttpServer, Reply, Request, probe_reply, text_reply

# probes fail if the launcher has not polled for this long; it normally polls several times per second
LIVENESS_TIMEOUT_S = 30.0
JSON = "application/json"
ASSETS = {
    "/": ("index.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
    "/charts.js": ("charts.js", "text/javascript; charset=utf-8"),
    "/map.js": ("map.js", "text/javascript; charset=utf-8"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}


@dataclass(frozen=True)
class Dashboard:
    """A running dashboard: its state, listen address and optional key."""

    state: DashboardState
    address: str
    key: Key | None

    @property
    def public_address(self) -> str:
        """The HOST:PORT at which other machines reach the dashboard."""
        host, port = split_address("http", self.address)
        return f"{socket.gethostname()}:{port}" if is_wildcard(host) else self.address

    def banner_lines(self) -> list[str]:
        """Return the startup lines with the dashboard and metrics URLs.

        Each URL ends its line, because terminals would treat trailing punctuation as part of the link.
        """
        expiry = "" if self.key is None else f" (single-use link, valid for {LINK_S // 60} minutes)"
        return [
            f"Dashboard{expiry}: {login_link(self.public_address, self.key)}",
            f"Prometheus metrics: http://{self.public_address}/metrics",
        ]

    def open(self) -> None:
        """Open the dashboard in a browser if a display is available."""
        if os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
            devnull = subprocess.DEVNULL
            command = [sys.executable, "-m", "webbrowser", login_link(self.address, self.key)]
            subprocess.Popen(command, stdin=devnull, stdout=devnull, stderr=devnull, start_new_session=True)


@contextmanager
def serve_dashboard(address: str | None, key: Key | None) -> Iterator[Dashboard | None]:
    """Serve the dashboard for the duration of the context, or yield None if `address` is None.

    Raises:
        ConfigError: The address cannot be bound.
    """
    if address is None:
        yield None
        return
    state, authenticator, scrapes = DashboardState(), HttpAuthenticator(key), ScrapeTracker()

    def handle(request: Request) -> Reply:
        reply = handle_request(state, authenticator, request)
        if request.path == "/metrics" and reply.status == HTTPStatus.OK:
            scrapes.record(request)
        return reply

    server = HttpServer(address, handle)
    try:
        yield Dashboard(state, server.address, key)
        if state.has_ended:
            with suppress(KeyboardInterrupt):  # Ctrl-C skips the waits without changing the exit code
                state.wait_for_browser()
                scrapes.wait_for_final_scrape(state.was_interrupted)
    finally:
        server.close()


def handle_request(state: DashboardState, authenticator: HttpAuthenticator, request: Request) -> Reply:
    """Route one HTTP request. All paths except the health probes require authorization."""
    if request.path in ("/alive", "/ready"):
        idle_s = state.idle_s
        return probe_reply(f"idle for {idle_s:.0f} s" if idle_s > LIVENESS_TIMEOUT_S else "")
    if (reply := authenticator.redeem_link(request) or authenticator.check(request)) is not None:
        return reply
    match request.path:
        case "/metrics":
            from ps.launch.dashboard.prometheus import collect_metrics  # imported lazily: only scraped runs need it
            from ps.web.exposition import CONTENT_TYPE, render_metrics

            return Reply(render_metrics(collect_metrics(state)), CONTENT_TYPE)
        case "/now":
            return Reply(json_text(state.snapshot()).encode(), JSON)
        case "/courses":
            return Reply(json_text(state.chart_data()).encode(), JSON)
        case path if path in ASSETS:
            name, content_type = ASSETS[path]
            return Reply(files(__package__).joinpath(name).read_bytes(), content_type)
        case _:
            return text_reply("Not found. Try /, /metrics, /alive or /ready.", HTTPStatus.NOT_FOUND)
