"""A worker's or server's own address for probes and metrics: `--http`, or PS_HTTP where a script is started by itself.

/alive    200 while the process works
/ready    200 once it takes part; a server, only while nothing is lost should it end
/metrics  what it has measured
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable
from http import HTTPStatus

from ps.control.addresses import check_reach, split_address
from ps.metrics import Metrics
from ps.transport.key import Key
from ps.web.auth import Guard
from ps.web.http import HttpServer, Reply, Request, probed, said

VARIABLE = "PS_HTTP"
HANGS_S = 60.0  # a server looks for work twice a second, and may be at one step for long


class Own:
    """What this process says of itself. Its own thread keeps it up to date; others read it."""

    def __init__(self) -> None:
        self.left()

    def left(self) -> None:
        """It takes part in no job: not yet, or not any more."""
        self.joined("", lacks=lambda: "it has not joined a job yet")

    def joined(
        self,
        name: str,
        metrics: Metrics | None = None,
        lacks: Callable[[], str] = lambda: "",
        idle_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """It takes part now, as worker:0. lacks: why it is not ready; empty: it is. idle_s: seconds since its thread
        has last looked for work."""
        self.name, self.metrics, self._lacks, self._idle_s = name, metrics, lacks, idle_s

    def answer(self, request: Request, guard: Guard) -> Reply:
        match request.path:
            case "/alive":
                idle_s = self._idle_s()
                return probed(f"it has been at one step for {idle_s:.0f} s" if idle_s > HANGS_S else "")
            case "/ready":
                return probed(self._lacks())
            case "/metrics":
                if (refusal := guard.refusal(request)) is not None:
                    return refusal
                from ps.web.exposition import KIND, measured, text  # late: only who is asked needs it

                seen = {} if self.metrics is None else {self.name: self.metrics.snapshot()}
                return Reply(text(measured(seen)), KIND)
            case _:
                return said("expected /alive, /ready or /metrics", HTTPStatus.NOT_FOUND)


_own: Own | None = None


def own_of_process(key: Key | None, insecure: bool | None = None) -> Own:
    """What answers at the address that PS_HTTP names, from the first call until this process ends: a script goes on
    after it has left its job. insecure: see `check_reach`. Raises: ConfigError naming the variable."""
    global _own
    if _own is None:
        own, guard, pid = Own(), Guard(key), os.getpid()
        if address := os.environ.get(VARIABLE):
            check_reach(VARIABLE, split_address(VARIABLE, address)[0], insecure, key)
            server = HttpServer(address, lambda request: own.answer(request, guard), VARIABLE)
            print(f"ps: probes and metrics: http://{server.address}/", file=sys.stderr, flush=True)
            os.register_at_fork(after_in_child=server.forget)
            atexit.register(lambda: server.close() if os.getpid() == pid else None)  # not of a forked child's
        _own = own
    return _own
