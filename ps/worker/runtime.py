"""The worker runtime, which joins a job and executes the script's pushes, pulls and ticks in the caller's thread."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

from ps.checkpoint.writer import Writer
from ps.messages import Done
from ps.metrics import Metrics
from ps.tables.rows import Lookup
from ps.transport.outbox import Outbox
from ps.types import CONTROLLER, Array, worker_peer
from ps.worker.encoding.factor_choice import DenseOrFactors
from ps.worker.encoding.table_rows import NOTHING, PulledRows
from ps.worker.io.driver import Port
from ps.worker.io.event_loop import Engine
from ps.worker.io.factor_broadcast import Broadcast
from ps.worker.io.join import enroll
from ps.worker.io.p2p import Mailboxes
from ps.worker.ops.checkpoint import Keeping
from ps.worker.ops.loop_checks import Unfinished
from ps.worker.ops.overlapped_sync import Ahead
from ps.worker.ops.overrides import Notes
from ps.worker.ops.pull import PullFuture
from ps.worker.ops.push import Pushed, Pushing
from ps.worker.ops.registration import Registration
from ps.worker.ops.step_timer import Pace

Lookups: TypeAlias = Mapping[str, Lookup]  # embedding-table lookups by table name
NO_LOOKUPS: Lookups = {}


class Worker(Engine):
    """A complete worker: the event loop, the push and pull operations, and the features that the run enables."""

    def __init__(self, driver: Port, job: bytes, rank: int, timeout_s: float = 60.0) -> None:
        metrics = Metrics()
        outbox = Outbox(driver.send_nowait, metrics, job)
        enrolled = enroll(driver, outbox, job, rank, timeout_s)
        driver.is_known_as(worker_peer(enrolled.rank))
        try:
            super().__init__(driver, outbox, metrics, job, enrolled)
            self._join()
        except Exception as error:  # other workers may already be waiting for this one
            outbox.post(CONTROLLER, Done(enrolled.rank, enrolled.incarnation, str(error)[:1000]))
            outbox.flush()
            raise

    def _join(self) -> None:
        self.mail = Mailboxes(self) if self.config.parts > 1 else None
        self.broadcast = Broadcast(self) if self.config.factors == "workers" else None
        self.schemes = DenseOrFactors(self.keyspace, self.session, self.arrays.encoder, self.config)
        self.registration = Registration(self, self.schemes)
        self.unfinished, self.pace = Unfinished(self), Pace(self)
        folder = self.config.checkpoint_dir
        self.keeping = Keeping(self, None if folder is None else Writer(folder, self.port.waits_for_files))
        self.notes = Notes(self)
        self.pushing = Pushing(self, self.notes, self.schemes, self.unfinished)
        self._overlapped_sync = Ahead(self) if self.session.cadence.overlap else None
        self.perform(self.session.join(self.port.now()))
        self.wait(lambda: self.session.is_joined, self.config.timeout_s, self.missing.silent_shards)

    # ---- push, pull, tick -------------------------------------------------------------------------------------------

    def push_pull_later(
        self,
        grads: Pushed,
        weight: float,
        names: list[str],
        outputs: dict[str, Array],
        timeout_s: float,
        lookups: Lookups = NO_LOOKUPS,
    ) -> PullFuture:
        """Push gradients, finish the clock and start a pull.

        When possible, the tick and the pull are sent before the push, so that downloads overlap with the upload.
        """
        session, pusher = self.session, self.pushing
        if session.cadence.accumulates or session.cadence.lazy or (self.mail is not None and self.mail.must_arrive):
            pusher.push(grads, weight, True, timeout_s)
            self.tick(timeout_s)
            return self.pull_later(names, outputs, timeout_s, lookups)
        prepared = pusher.ready(grads, weight, True, timeout_s)
        ids, _ = pusher.hold(prepared)
        pusher.let_go()
        entry, chunks = session.push(ids, weight, self.port.now(), prepared.thin)
        self._end_clock()
        pull = self._begin_pull(names, outputs, timeout_s, lookups)  # no poll: the push has no frames yet
        try:
            self.sending.send(entry, chunks, prepared.take)
        except BaseException:
            pull.end()
            raise
        self.outbox.flush()  # reach the servers that received no chunk of the push
        return pull

    def pull(
        self, names: list[str], outputs: dict[str, Array], timeout_s: float, lookups: Lookups = NO_LOOKUPS
    ) -> None:
        """Fill `outputs` from the servers, or from the cache where the consistency model allows it."""
        self.pull_later(names, outputs, timeout_s, lookups).now()

    def pull_later(
        self, names: list[str], outputs: dict[str, Array], timeout_s: float, lookups: Lookups = NO_LOOKUPS
    ) -> PullFuture:
        """Start a pull. The caller must wait for the returned future or cancel it."""
        self.poll()
        pull = self._begin_pull(names, outputs, timeout_s, lookups)
        self.outbox.flush()
        return pull

    def _begin_pull(
        self, names: list[str], outputs: dict[str, Array], timeout_s: float, lookups: Lookups
    ) -> PullFuture:
        arrays, ids = self.arrays, self.keyspace.slice_ids(names)
        self.unfinished.fetches()
        self.pushing.before_pull(ids)
        to_fetch = self.session.travelling(ids)
        rows = PulledRows(self.keyspace, lookups, self.session.by_version) if lookups else NOTHING
        requested = sorted([*to_fetch, *rows.slices]) if lookups else to_fetch
        entry = self.ask_for(requested, outputs, rows=rows) if requested else None
        if len(to_fetch) < len(ids):
            for slice_id in sorted(set(ids).difference(to_fetch)):
                arrays.deliver(slice_id, arrays.replica[slice_id], outputs)
        return PullFuture(self, entry, outputs, timeout_s, lookups)

    def tick(self, timeout_s: float) -> None:
        """Finish the current clock, and send the accumulated updates if it ends a round."""
        self.poll()
        ends_round = self.session.push_travels
        if ends_round:
            self.session.skip_to_travelling_clock()
        if self._overlapped_sync is not None:  # merge before sending; skipped clocks count toward the overlap
            self._overlapped_sync.take_in(timeout_s)
        if ends_round and self.arrays.summed:
            self.pushing.send_accumulated(timeout_s)
        self.pushing.let_go()
        if self.mail is not None and self.mail.must_arrive:
            self.deliver(timeout_s)
        self._end_clock()
        if ends_round and self._overlapped_sync is not None:
            self._overlapped_sync.begin(timeout_s)
        self.outbox.flush()

    def _end_clock(self) -> None:
        self.perform(self.session.tick(self.port.now()))
        self.has_ticked = True
        self.unfinished.ticked()

    def deliver(self, timeout_s: float) -> None:
        """Wait until peers have acknowledged all p2p messages, which this worker cannot resend once it has exited."""
        if self.mail is None:
            return
        p2p, self.behind = self.mail, None

        def is_done() -> bool:
            return p2p.owed() < 0 or self.stopped is not None

        self.wait(is_done, timeout_s, self.missing.at_mail, lambda: p2p.ask(p2p.owed()))

    def stay(self, timeout_s: float) -> None:
        """Wait until no peer would need this worker's p2p messages again after a restart."""
        if self.mail is None or self.leaves:  # this worker will be restarted, or its whole pipeline is ending
            return
        p2p, self.behind = self.mail, None
        p2p.end()

        def retry() -> None:
            p2p.remind(p2p.needed_by())
            p2p.ask(p2p.needed_by())

        def is_done() -> bool:
            return p2p.needed_by() < 0 or self.stopped is not None

        self.wait(is_done, timeout_s, self.missing.at_close, retry)

    def finish(self, timeout_s: float) -> None:
        """Flush the updates of unfinished rounds before closing.

        Raise ConfigError if the script pushed but never ticked.
        """
        if self.leaves and self.config.parts > 1 and self.config.keep_versions:
            return  # the other stages have not finished this round, so the next incarnation repeats it
        self.deliver(timeout_s)
        if self.unfinished.counts():
            self.tick(timeout_s)
        while self.arrays.summed:
            self.session.skip_to_travelling_clock()
            self.tick(timeout_s)
        if self._overlapped_sync is not None:
            self._overlapped_sync.end()

    def settle(self, call: str, timeout_s: float) -> None:
        """Wait until the servers have acknowledged all pushes and ticks.

        On timeout, raise DeadlineError naming `call`.
        """
        self.pushing.let_go()
        self.wait(lambda: self.session.is_settled, timeout_s, lambda: f"{call}: {self.missing.verdicts()}")
