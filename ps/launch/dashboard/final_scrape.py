"""Delays the controller's exit until Prometheus has scraped the run's final state.

Without that scrape, monitoring could not distinguish a finished run from a crashed controller.
"""

from __future__ import annotations

import sys
import threading
import time

from ps.launch.job.terminal import write_line
from ps.web.http import Request

SCRAPE_HEADER = "x-prometheus-scrape-timeout-seconds"  # sent by Prometheus and compatible scrapers
SCRAPE_INTERVAL_S = 65.0  # slightly above Prometheus's default scrape interval of one minute
GRACE_S = 15.0  # wait limit after a signal; schedulers typically send SIGKILL 30 s after SIGTERM
NOTICE_DELAY_S = 2.0


class ScrapeTracker:
    """Tracker of Prometheus scrapes. The HTTP thread records them, and the main thread waits for the final one."""

    def __init__(self) -> None:
        self._last_scrape_at = float("-inf")
        self._run_ended = False
        self._final_scraped = threading.Event()

    def record(self, request: Request) -> None:
        """Record a request for /metrics if it came from a scraper."""
        if SCRAPE_HEADER in request.headers:
            self._last_scrape_at = time.monotonic()
            if self._run_ended:
                self._final_scraped.set()

    def wait_for_final_scrape(self, was_interrupted: bool) -> None:
        """Block until the next scrape or a timeout. Return immediately if the run was not scraped recently."""
        self._run_ended = True
        remaining_s = self._last_scrape_at + SCRAPE_INTERVAL_S - time.monotonic()
        if was_interrupted:
            remaining_s = min(remaining_s, GRACE_S)
        if remaining_s > 0 and not self._final_scraped.wait(min(remaining_s, NOTICE_DELAY_S)):
            write_line(sys.stderr, "ps: Waiting for Prometheus to scrape the final state. Press Ctrl-C to exit now.")
            self._final_scraped.wait(remaining_s - NOTICE_DELAY_S)
