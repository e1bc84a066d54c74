"""A reader: pulls snapshots, counts in no clock, gate or quorum (evaluation, serving, hand-off)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from threading import RLock
from typing import Any, NamedTuple, TypeAlias, overload

import numpy as np

from ps import wire
from ps.client.snapshot import Kept, Renewal, Snapshot, checked_age, checked_timeout, checked_version
from ps.client.validation import checked_names, checked_rows
from ps.compression.codecs import RAW, SAME
from ps.config import RunConfig
from ps.consistency import Cadence
from ps.errors import ConfigError, DeadlineError, OutboxFull, StoppedError
from ps.kernels.rows import UInt64
from ps.keyspace import Keyspace
from ps.messages import Enroll, Enrolled, Led, Place, Read, Stop, Values
from ps.tables.frame import packed_keys, read_page
from ps.tables.keys import ids_of
from ps.transport.base import Message, Unreachable
from ps.types import CONTROLLER, Array, Float32, Int64, PeerId, WorkerId, server_peer
from ps.worker.encoding.arrays import Arrays
from ps.worker.encoding.table_rows import PulledRows
from ps.worker.io.driver import Port

LOOK_S = 1.0  # a wait looks up so often: somebody may have closed the reader, or the servers may have left

Take: TypeAlias = Callable[[int, Array | None, int, int], None]  # slice, its values (None: as before), version, clock


class Wanted(NamedTuple):
    """What one server has not answered yet of a read."""

    left: set[int]  # slices
    take: Take


class Reader:
    """Pulls the current values; each slice is exactly one version, slices may differ in theirs.

    Several threads may use it; their calls wait for each other.
    """

    def __init__(
        self, port: Port, job: bytes, timeout_s: float = 60.0, is_dismissed: Callable[[], bool] = lambda: False
    ) -> None:
        """is_dismissed: the controller has let everybody go, so that servers leave, too."""
        self._port, self._job = port, job
        self._keyspace = Keyspace()
        self._shard_S: list[int] = []
        self._config: RunConfig | None = None
        self._stopped: Stop | None = None
        self._wanted: dict[int, Wanted] = {}  # by id of the read
        self._next_id = 1
        self._is_dismissed = is_dismissed
        self._dismissed_at = float("inf")
        self._moved = False  # a server is led by another one since the last question
        self._lock = RLock()
        self._closed = False
        self.kept = Kept()  # for `snapshot`
        self._arrays = Arrays(self._keyspace, Cadence(), keeps_replica=False)
        self._begin(timeout_s)
        self._post(CONTROLLER, Enroll(WorkerId(-1), True, 0))
        self._wait(lambda: self._config is not None, "the controller has not answered Enroll")

    @property
    def config(self) -> RunConfig:
        """The run's, as the controller told it."""
        assert self._config is not None
        return self._config

    @property
    def should_stop(self) -> bool:
        """True once the job has ended: a last look at the values, then leave."""
        with self._lock:
            self._take_in()
        return self._stopped is not None

    @property
    def names(self) -> list[str]:
        """Names of the parameters registered so far."""
        with self._lock:
            self._take_in()
            return list(self._keyspace.index_of)

    @property
    def tables(self) -> list[str]:
        """Those of the names that are tables."""
        with self._lock:
            self._take_in()
            return list(self._keyspace.tables)

    def pull(
        self,
        names: Iterable[str] | None = None,
        *,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """The current values of these parameters (all but tables without names), in their registered dtype. rows: of
        tables, as of `Client.pull`.

        Waits until workers have registered parameters and given them initial values. timeout: seconds, by default the
        run's timeout_s. Raises: ConfigError for an unknown name; DeadlineError naming the server that does not answer;
        StoppedError when the job ended before anything was registered, or when its failure took the values along.
        """
        with self._lock:
            self._ready(timeout)
            lookups = checked_rows(self._keyspace, "pull", rows)
            wanted = checked_names(self._keyspace, "pull", names, lookups)
            outputs, of_tables = self._arrays.outputs(wanted, None), PulledRows(self._keyspace, lookups)

            def take(slice_id: int, values_N: Array | None, version: int, clock: int) -> None:
                assert values_N is not None
                self._arrays.deliver(slice_id, values_N, outputs)

            def take_rows(slice_id: int, values_N: Array | None, version: int, clock: int) -> None:
                assert values_N is not None
                of_tables.take(slice_id, values_N)

            self._read(self._keyspace.slice_ids(wanted), take)
            if lookups:
                self._read(of_tables.slices, take_rows, keys=of_tables.keys)
        return outputs | {name: lookup.values() for name, lookup in lookups.items()}

    def table(self, name: str, *, timeout: float | None = None) -> tuple[Int64, Float32]:
        """All rows of a table that somebody has pushed: their ids, ascending, and the rows. Raises: as `pull`."""
        with self._lock:
            self._ready(timeout)
            if not (table := self._keyspace.parameter(name)).buckets:
                raise ConfigError(f"table: expected the name of a table, got the array {name!r}; use pull")
            left, mark_S = list(self._keyspace.slices_of[name]), [0] * len(self._shard_S)
            found: list[tuple[UInt64, Float32]] = []

            def take(slice_id: int, values_N: Array | None, version: int, clock: int) -> None:
                assert values_N is not None
                key_U, rows, mark_S[slice_id] = read_page(values_N.view(np.uint8).copy(), table.shape[1])
                found.append((key_U, rows))

            while left:
                self._read(left, take, mark_S.copy())
                left = [slice_id for slice_id in left if mark_S[slice_id]]
        ids = ids_of(np.concatenate([key for key, _ in found]))
        order = np.argsort(ids)
        return ids[order], np.concatenate([rows for _, rows in found]).reshape(-1, table.shape[1])[order]

    @overload
    def snapshot(
        self, *, max_age: float | None = None, have: None = None, timeout: float | None = None
    ) -> Snapshot: ...
    @overload
    def snapshot(
        self, *, max_age: float | None = None, have: int | None, timeout: float | None = None
    ) -> Snapshot | None: ...
    def snapshot(
        self, *, max_age: float | None = None, have: int | None = None, timeout: float | None = None
    ) -> Snapshot | None:
        """The newest values of all parameters but tables, their `version` and `clock`; None while still version `have`.

        Only slices that have changed since the last call travel. max_age: seconds; a snapshot that is not older is
        given again, without a question to the servers. timeout and errors: as `pull`.
        """
        age_s, version, seconds = checked_age(max_age), checked_version(have), checked_timeout(timeout)
        with self._lock:
            if not self.kept.last.version or self._port.now() - self.kept.asked_at > age_s:
                self._ready(seconds)
                renewal = Renewal(self.kept, self._keyspace, self._arrays, self._port.now())
                arrays = [
                    i for i, item in enumerate(self._keyspace.slices[: len(renewal.mark_S)]) if item.table is None
                ]
                self._read(arrays, renewal.take, renewal.mark_S.copy())
                renewal.end()
            return None if self.kept.last.version == version else self.kept.given()

    def close(self) -> None:
        """Ends the reader; nobody waits for it."""
        self._closed = True  # a call of another thread ends by it
        with self._lock:
            self._port.close()

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _ready(self, timeout: float | None) -> None:
        """Begins a call: parameters are registered."""
        self._check_open()
        self._begin(self.config.timeout_s if timeout is None else timeout)
        self._take_in()
        self._wait(lambda: bool(self._shard_S), "no worker has registered parameters", unless_stopped=True)

    def _read(
        self,
        slices: list[int],
        take: Take,
        mark_S: list[int] | None = None,
        keys: Callable[[int], UInt64] | None = None,
    ) -> None:
        """Asks the servers for these slices until all have come. mark_S: what is here already, see `Read`. keys: of
        each, where they are buckets of tables."""
        here: dict[int, set[int]] = {}  # shard -> slices
        for slice_id in slices:
            here.setdefault(self._shard_S[slice_id], set()).add(slice_id)
        mine: dict[int, int] = {}  # read id -> shard
        for shard in sorted(here):
            mine[self._next_id] = shard
            self._wanted[self._next_id] = Wanted(here[shard], take)
            self._next_id += 1
        try:
            while waiting := [i for i in mine if i in self._wanted]:
                self._moved = False
                silent = ", ".join(f"server {mine[i]}" for i in waiting)
                for i in waiting:
                    left = sorted(self._wanted[i].left)
                    mark_K = [] if mark_S is None else [mark_S[slice_id] for slice_id in left]
                    self._ask(
                        mine[i],
                        Read(i, left, mark_K),
                        [] if keys is None else packed_keys([keys(one) for one in left]),
                    )
                again = self._port.now() + self.config.resend_s
                self._wait(
                    lambda: self._moved or not any(i in self._wanted for i in mine), f"no answer from {silent}", again
                )
        finally:
            for i in mine:
                self._wanted.pop(i, None)

    def _check_open(self) -> None:
        if self._closed:
            raise ConfigError("read: this reader is closed; call it before close() or the end of its with block")

    def _begin(self, timeout_s: float) -> None:
        self._timeout_s, self._deadline = timeout_s, self._port.now() + timeout_s

    def _wait(
        self, done: Callable[[], bool], missing: str, again: float = float("inf"), unless_stopped: bool = False
    ) -> None:
        """Takes in messages until `done()`, or the time `again` has come."""
        while not done() and (now := self._port.now()) < again:
            self._check_open()
            if self._is_dismissed():
                self._dismissed_at = min(self._dismissed_at, now)
                if now >= self._dismissed_at + LOOK_S:  # what they had still answered would be here
                    reason = "" if self._stopped is None else f": {self._stopped.reason}"
                    raise StoppedError(f"read: {missing}; the job has ended, and its servers with it{reason}")
            if unless_stopped and self._stopped is not None:
                raise StoppedError(f"read: {missing}, and the job has stopped: {self._stopped.reason}")
            if now >= self._deadline:
                why = "" if self._stopped is None else f"; the job has stopped: {self._stopped.reason}"
                raise DeadlineError(f"read: after {self._timeout_s:g} s {missing}{why}")
            self._receive(self._port.recv(min(self._deadline, again, now + LOOK_S)))

    def _take_in(self) -> None:
        while (item := self._port.recv(0.0)) is not None:
            self._receive(item)

    def _receive(self, item: tuple[PeerId, Message] | None) -> None:
        if item is None:
            return
        try:
            *small, last = wire.decode(item[1].header, self._job)
            for body in small:
                self._take(body, ())
            self._take(last, item[1].buffers)
        finally:
            item[1].release()

    def _take(self, body: Any, buffers: Sequence[Array]) -> None:
        match body:
            case Enrolled():
                self._config = RunConfig.model_validate_json(body.config)
            case Led(shard, seat, place):
                self._port.is_led(shard, seat, place)
                self._moved = True
            case Stop():
                self._stopped = body
            case Place():
                self._keyspace.extend([spec.parameter() for spec in body.specs])
                self._shard_S.extend(body.shard_E.tolist())
            case Values() if body.id in self._wanted:
                self._take_values(body, buffers)
            case _:
                pass

    def _take_values(self, body: Values, buffers: Sequence[Array]) -> None:
        left, take = self._wanted[body.id]
        columns = (body.slice_E, body.codec_K or [RAW] * len(buffers), body.version_E, body.min_clock_E, buffers)
        for slice_id, codec, version, clock, buffer in zip(*columns, strict=True):
            if slice_id in left:  # else an answer to the same question, asked twice
                left.remove(slice_id)
                values_N = None if codec == SAME else buffer.view(self._keyspace.slices[slice_id].dtype)
                take(slice_id, values_N, version, clock)
        if not left:
            del self._wanted[body.id]

    def _ask(self, shard: int, read: Read, buffers: Sequence[Array]) -> None:
        """Asks again later while it is silent; gives up when it is gone and the job with it."""
        if not self._post(server_peer(shard), read, buffers) and self._stopped is not None and self._stopped.failed:
            raise StoppedError(f"read: server {shard} is gone; the job has stopped: {self._stopped.reason}")

    def _post(self, to: PeerId, body: Any, buffers: Sequence[Array] = ()) -> bool:
        """False when there is no such peer (any more)."""
        message = Message(wire.encode(self._job, body), buffers)
        try:
            self._port.send_nowait(to, message)
        except OutboxFull:
            message.release()  # asked again; the deadline names the peer
        except Unreachable:
            message.release()
            return False
        return True
