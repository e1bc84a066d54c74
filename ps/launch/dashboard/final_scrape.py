"""Prometheus looks now and then only. A run that it follows ends once it has read how: who is on call must not have to
guess whether a controller without an answer is done, or dead."""

from __future__ import annotations

import sys
import threading
import time

from ps.launch.job.terminal import write
from ps.web.http import Request

HEADER = "x-prometheus-scrape-timeout-seconds"  # in every scrape, also by others than Prometheus itself
EVERY_S = 65.0  # it looks once a minute where nobody has told it otherwise
GRACE_S = 15.0  # schedulers kill who has not ended half a minute after their SIGTERM
QUIET_S = 2.0


class Scrapes:
    """Of one run. Its own thread waits at the end, that of the HTTP server tells of each."""

    def __init__(self) -> None:
        self._last = float("-inf")
        self._is_over = False
        self._told_end = threading.Event()

    def take(self, request: Request) -> None:
        """Somebody asks for the metrics."""
        if HEADER in request.headers:
            self._last = time.monotonic()
            if self._is_over:
                self._told_end.set()

    def let_end_be_seen(self, was_interrupted: bool) -> None:
        """Until the next scrape, where there were some."""
        self._is_over = True
        left_s = self._last + EVERY_S - time.monotonic()
        if was_interrupted:
            left_s = min(left_s, GRACE_S)
        if left_s > 0 and not self._told_end.wait(min(left_s, QUIET_S)):
            write(sys.stderr, "ps: waiting until Prometheus has read how the run ended (Ctrl-C: ends at once)")
            self._told_end.wait(left_s - QUIET_S)
