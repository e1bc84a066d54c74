"""Descriptions of what a blocked worker is waiting for, used in timeout errors, warnings and deadlock reports."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ps.messages import LeaseDeferred, Waiting
from ps.types import NO_WORKER
from ps.worker.core.actions import PullEntry
from ps.worker.io.context import WorkerContext


class StallReporter:
    """A formatter that describes a stalled call by worker, server, slice, clock and time since the last contact."""

    def __init__(self, worker: WorkerContext) -> None:
        self.worker = worker
        self._blocker: int = NO_WORKER
        self.in_receive = False  # the last diagnosed wait is a `client.receive`
        self.in_flush = False  # it is for acknowledgments, which a blocked peer still sends, so it cannot deadlock

    def diagnose(self, describe: Callable[[], str]) -> tuple[str, int]:
        """Call `describe`, and return its text and the blocking worker's rank (-1 if unknown or unresponsive)."""
        self._blocker, self.in_receive, self.in_flush = NO_WORKER, False, False
        return describe(), self._blocker

    def describe_blocker(self, status: Waiting | LeaseDeferred) -> str:
        """Describe the blocking worker in a status reply, and record its rank for `diagnose`."""
        if status.silent_s < 0:
            return f"worker {status.worker} (clock {status.clock}, never joined)"
        self._blocker = int(status.worker)
        return f"worker {status.worker} (clock {status.clock}, last seen {status.silent_s:.1f} s ago)"

    def describe_silent_shards(self) -> str:
        """Describe the servers that have not answered Join or Init."""
        silent = [
            s
            for s in range(self.worker.config.servers)
            if s not in self.worker.session.join_replies or s in self.worker.session._inits
        ]
        return f"no reply from {', '.join(f'server {s}{self._last_seen(s)}' for s in silent)}"

    def _last_seen(self, shard: int) -> str:
        seen_at = self.worker.session.last_seen.get(shard)
        return " (never seen)" if seen_at is None else f" (last seen {self.worker.driver.now() - seen_at:.1f} s ago)"

    def describe_pull(self, entry: PullEntry) -> str:
        """Describe the servers that have not answered a pull, and what each is waiting for."""
        descriptions = []
        for shard, (ids, _) in entry.missing.items():
            name = self.worker.keyspace.describe(ids[0])
            status = entry.status
            if status is None or status.slice not in ids:
                state = f"has not replied{self._last_seen(shard)}"
            elif status.worker >= 0:
                state = f"is waiting for {self.describe_blocker(status)}"
                if status.worker == self.worker.rank:
                    model = self.worker.config.consistency
                    state += f", which is this worker: either its push has not arrived or {model} blocks all reads"
            else:
                state = "has no initial values yet; the lowest live rank must call register"
            descriptions.append(f"pull of {name} at clock {entry.clock}: server {shard} {state}")
        return "; ".join(descriptions)

    def describe_barrier(self, barrier: int) -> str:
        """Describe the worker that has not reached a barrier, according to the controller's latest reply."""
        if self.worker.blocker is None or self.worker.blocker.id != barrier:
            return f"barrier {barrier}: the controller has not replied"
        return f"barrier {barrier}: waiting for {self.describe_blocker(self.worker.blocker)}"

    def describe_p2p(self, box: str = "", unread: Sequence[str] = ()) -> str:
        """Describe a wait for an array in mailbox `box` or, without one, for a peer to accept sent arrays."""
        clock, status = self.worker.session.clock, self.worker.blocker
        self.in_receive = bool(box)
        state = f"mailbox {box!r}: no array for clock {clock} from" if box else "send: waiting for delivery to"
        others = ", ".join(map(repr, unread))
        peer = "another pipeline stage" if status is None else self.describe_blocker(status)
        return f"{state} {peer}{f', but there are unread arrays in {others}' if others else ''}"

    def describe_flush(self) -> str:
        """Describe the peer that has yet to acknowledge sent arrays."""
        self.in_flush = True
        return self.describe_p2p()

    def describe_close(self) -> str:
        """Describe the peer whose possible restart keeps this worker from closing."""
        peer = (
            "the other pipeline stages" if self.worker.blocker is None else self.describe_blocker(self.worker.blocker)
        )
        return f"close: waiting for {peer} to finish the clocks that use this worker's arrays"

    def describe_work_item(self, request_id: int) -> str:
        """Describe the worker whose L-BFGS work item is outstanding, according to the controller's latest reply."""
        if self.worker.blocker is None or self.worker.blocker.id != request_id:
            return "minimize: the controller has not replied"
        return f"minimize: waiting for {self.describe_blocker(self.worker.blocker)} to finish the remaining examples"

    def describe_registration(self, number: int) -> str:
        """Describe a `register` call that is waiting for a server's acknowledgment or for another worker."""
        if self.worker.blocker is None or self.worker.blocker.id != number:
            return f"register: a server has not acknowledged registration {number}"
        return f"register: registration {number} is waiting for {self.describe_blocker(self.worker.blocker)}"

    def describe_pushes(self) -> str:
        """Describe up to three pushes without a final result, or else the servers with an unacknowledged tick."""
        descriptions = []
        for entry in list(self.worker.session.pushes.values())[:3]:
            slice_id, (seq, _) = next(iter(entry.open.items()))
            shard = self.worker.session.shard_S[slice_id]
            state = "not acknowledged"
            if slice_id in entry.gathered:
                state, self._blocker = "waiting for other workers to finish the round", self.worker.rank
            server = f"server {shard}{self._last_seen(shard)}"
            descriptions.append(
                f"push {seq} of {self.worker.keyspace.describe(slice_id)} at clock {entry.clock}: {state} on {server}"
            )
        silent = ", ".join(f"server {shard}" for shard in sorted({shard for shard, _ in self.worker.session._ticks}))
        return "; ".join(descriptions) or f"{silent} has not acknowledged a tick"
