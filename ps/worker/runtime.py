"""One worker of a run: joins, and turns the calls of its script into clocks. Runs in the caller's thread."""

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

Lookups: TypeAlias = Mapping[str, Lookup]  # rows of tables, by name
NO_LOOKUPS: Lookups = {}


class Worker(Engine):
    """Puts the parts of a worker together. Each takes what lies below it: `Shared`, the `Engine`, or a part."""

    def __init__(self, port: Port, job: bytes, rank: int, timeout_s: float = 60.0) -> None:
        metrics = Metrics()
        outbox = Outbox(port.send_nowait, metrics, job)
        enrolled = enroll(port, outbox, job, rank, timeout_s)
        port.is_known_as(worker_peer(enrolled.rank))
        try:
            super().__init__(port, outbox, metrics, job, enrolled)
            self._join()
        except Exception as error:  # others may wait for this worker already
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
        self._ahead = Ahead(self) if self.session.cadence.overlap else None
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
        """One clock. Tick and pull go ahead of the push, so that values come back while the rest still leaves."""
        session, pushing = self.session, self.pushing
        if session.cadence.accumulates or session.cadence.lazy or (self.mail is not None and self.mail.must_arrive):
            pushing.push(grads, weight, True, timeout_s)
            self.tick(timeout_s)
            return self.pull_later(names, outputs, timeout_s, lookups)
        ready = pushing.ready(grads, weight, True, timeout_s)
        ids, _ = pushing.hold(ready)
        pushing.let_go()
        entry, parts = session.push(ids, weight, self.port.now(), ready.thin)
        self._end_clock()
        pull = self._begin_pull(names, outputs, timeout_s, lookups)  # no poll: the push has no frames yet
        try:
            self.sending.send(entry, parts, ready.take)
        except BaseException:
            pull.end()
            raise
        self.outbox.flush()  # servers that no part of the push was for
        return pull

    def pull(
        self, names: list[str], outputs: dict[str, Array], timeout_s: float, lookups: Lookups = NO_LOOKUPS
    ) -> None:
        """Fills `outputs`: from the shards what has to travel, the rest from the replica."""
        self.pull_later(names, outputs, timeout_s, lookups).now()

    def pull_later(
        self, names: list[str], outputs: dict[str, Array], timeout_s: float, lookups: Lookups = NO_LOOKUPS
    ) -> PullFuture:
        """Begins a pull, which somebody has to wait for, or to end."""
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
        travelling = self.session.travelling(ids)
        rows = PulledRows(self.keyspace, lookups, self.session.by_version) if lookups else NOTHING
        wanted = sorted([*travelling, *rows.slices]) if lookups else travelling
        entry = self.ask_for(wanted, outputs, rows=rows) if wanted else None
        if len(travelling) < len(ids):
            for slice_id in sorted(set(ids).difference(travelling)):
                arrays.deliver(slice_id, arrays.replica[slice_id], outputs)
        return PullFuture(self, entry, outputs, timeout_s, lookups)

    def tick(self, timeout_s: float) -> None:
        """Finishes the clock; what was accumulated travels with the last clock of its round."""
        self.poll()
        travels = self.session.push_travels
        if travels:
            self.session.skip_to_travelling_clock()
        if self._ahead is not None:  # before what is sent: clocks that were passed over count, too
            self._ahead.take_in(timeout_s)
        if travels and self.arrays.summed:
            self.pushing.send_accumulated(timeout_s)
        self.pushing.let_go()
        if self.mail is not None and self.mail.must_arrive:
            self.deliver(timeout_s)
        self._end_clock()
        if travels and self._ahead is not None:
            self._ahead.begin(timeout_s)
        self.outbox.flush()

    def _end_clock(self) -> None:
        self.perform(self.session.tick(self.port.now()))
        self.has_ticked = True
        self.unfinished.ticked()

    def deliver(self, timeout_s: float) -> None:
        """Waits until the others have what this worker has sent them: who is gone sends nothing again."""
        if self.mail is None:
            return
        mail, self.behind = self.mail, None

        def is_over() -> bool:
            return mail.owed() < 0 or self.stopped is not None

        self.wait(is_over, timeout_s, self.missing.at_mail, lambda: mail.ask(mail.owed()))

    def stay(self, timeout_s: float) -> None:
        """Until the others can do without what this worker has sent them: one that dies would need it again."""
        if self.mail is None or self.leaves:  # it comes back, or its replica ends
            return
        mail, self.behind = self.mail, None
        mail.end()

        def ask() -> None:
            mail.remind(mail.needed_by())
            mail.ask(mail.needed_by())

        def is_over() -> bool:
            return mail.needed_by() < 0 or self.stopped is not None

        self.wait(is_over, timeout_s, self.missing.at_close, ask)

    def finish(self, timeout_s: float) -> None:
        """Sends what is accumulated in rounds that this worker will not end. Raises: ConfigError, see `Unfinished`."""
        if self.leaves and self.config.parts > 1 and self.config.keep_versions:
            return  # its next process does the clocks since the last exchange again: the others have not ended them
        self.deliver(timeout_s)
        if self.unfinished.counts():
            self.tick(timeout_s)
        while self.arrays.summed:
            self.session.skip_to_travelling_clock()
            self.tick(timeout_s)
        if self._ahead is not None:
            self._ahead.end()

    def settle(self, call: str, timeout_s: float) -> None:
        """Waits until the servers have all that was pushed. Raises: DeadlineError naming what is missing."""
        self.pushing.let_go()
        self.wait(lambda: self.session.is_settled, timeout_s, lambda: f"{call}: {self.missing.verdicts()}")
