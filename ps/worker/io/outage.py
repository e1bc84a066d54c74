"""Detection of network outages, during which a worker's calls keep waiting beyond `timeout_s`."""

from __future__ import annotations

import math
from collections.abc import Sequence

from ps.messages.outage import KeepWaiting, ServerUnreachable
from ps.types import CONTROLLER, Array, PeerId, WorkerId
from ps.worker.io.context import WorkerContext


class OutageDetector:
    """The component that asks the controller about silent servers. Only drivers with a real network use it."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._confirmed_at = -math.inf  # of the controller's last `KeepWaiting`

    def on_keep_waiting(self, sender: PeerId, body: KeepWaiting, buffers: Sequence[Array]) -> None:
        """Record the controller's confirmation of an outage."""
        self._confirmed_at = self._worker.driver.now()

    def report_silent_servers(self, blocked_at: float, min_silent_s: float) -> None:
        """Report the servers that owe a reply and have been silent for that long during the current wait."""
        worker, session = self._worker, self._worker.session
        for shard in session.resends.shards() if worker.driver.has_network else ():
            silent_s = worker.driver.now() - max(session.last_seen.get(shard, math.inf), blocked_at)
            if silent_s >= min_silent_s:
                report = ServerUnreachable(WorkerId(worker.rank), worker.incarnation, shard, int(1e3 * silent_s))
                worker.post(CONTROLLER, report)

    def is_outage(self, since: float) -> bool:
        """Return whether this worker is cut off from the controller, or has been told since then to keep waiting."""
        return max(self._worker.driver.partitioned_at, self._confirmed_at) >= since
