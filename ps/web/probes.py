"""The health and metrics endpoints of a worker or server, enabled by `--http` or PS_HTTP.

- /alive returns 200 while the process is responsive.
- /ready returns 200 once the process has joined a job. A server is ready only while its exit would lose no data.
- /metrics returns the process's metrics in Prometheus format.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable
from http import HTTPStatus

from ps.control.addresses import check_exposure, split_address
from ps.metrics import Metrics
from ps.transport.key import Key
from ps.web.auth import HttpAuthenticator
from ps.web.http import HttpServer, Reply, Request, probe_reply, text_reply

HTTP_VARIABLE = "PS_HTTP"
UNRESPONSIVE_S = 60.0  # /alive fails after this long; a server polls twice per second, but one step can be slow


class ProcessProbes:
    """The health and metrics that a process reports. The process updates them, and the HTTP thread reads them."""

    def __init__(self) -> None:
        self.mark_left()

    def mark_left(self) -> None:
        """Mark the process as not belonging to a job."""
        self.mark_joined("", unready_reason=lambda: "The process has not joined a job yet.")

    def mark_joined(
        self,
        name: str,
        metrics: Metrics | None = None,
        unready_reason: Callable[[], str] = lambda: "",
        idle_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Mark the process as a member of a job.

        Args:
            name: Its peer id, such as "worker:0".
            unready_reason: Returns why the process is not ready, or an empty string if it is.
            idle_s: Returns the seconds since its main loop last polled for work.
        """
        self.name, self.metrics, self._unready_reason, self._idle_s = name, metrics, unready_reason, idle_s

    def handle(self, request: Request, authenticator: HttpAuthenticator) -> Reply:
        match request.path:
            case "/alive":
                idle_s = self._idle_s()
                return probe_reply(
                    f"The process has been unresponsive for {idle_s:.0f} s." if idle_s > UNRESPONSIVE_S else ""
                )
            case "/ready":
                return probe_reply(self._unready_reason())
            case "/metrics":
                if (refusal := authenticator.check(request)) is not None:
                    return refusal
                from ps.web.exposition import (  # lazy: only scraped processes need it
                    CONTENT_TYPE,
                    metric_families,
                    render_metrics,
                )

                snapshots = {} if self.metrics is None else {self.name: self.metrics.snapshot()}
                return Reply(render_metrics(metric_families(snapshots)), CONTENT_TYPE)
            case _:
                return text_reply(
                    "Not found. The available paths are /alive, /ready and /metrics.", HTTPStatus.NOT_FOUND
                )


_probes: ProcessProbes | None = None


def process_probes(key: Key | None, insecure: bool | None = None) -> ProcessProbes:
    """Return this process's probe state. The first call starts serving it at PS_HTTP, if that is set.

    The server runs until the process exits, because a script may keep running after it has left its job.

    Args:
        insecure: The value of `--insecure`, or None if the program has no such flag.

    Raises:
        ConfigError: PS_HTTP is malformed, cannot be bound, or would expose the process without a key.
    """
    global _probes
    if _probes is None:
        probes, authenticator, pid = ProcessProbes(), HttpAuthenticator(key), os.getpid()
        if address := os.environ.get(HTTP_VARIABLE):
            check_exposure(HTTP_VARIABLE, split_address(HTTP_VARIABLE, address)[0], insecure, key)
            server = HttpServer(address, lambda request: probes.handle(request, authenticator), HTTP_VARIABLE)
            print(f"ps: probes and metrics: http://{server.address}/", file=sys.stderr, flush=True)
            os.register_at_fork(after_in_child=server.release_after_fork)
            atexit.register(lambda: server.close() if os.getpid() == pid else None)  # not in forked children
        _probes = probes
    return _probes
