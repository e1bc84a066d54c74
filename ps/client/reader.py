"""A read-only client for evaluation, serving and export. Readers never delay training or count toward a quorum."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from threading import RLock
from typing import Any, TypeAlias, overload

import numpy as np

from ps import wire
from ps.checkpoint.merge_worker_tensors import complete_model, is_gradient_slot, worker_held_names
from ps.checkpoint.worker_state_keys import MODEL_REPLICA
from ps.client.reader_snapshot import (
    Snapshot,
    SnapshotBuilder,
    SnapshotCache,
    checked_age,
    checked_timeout,
    checked_version,
)
from ps.client.replicated_state_upload import OMITTED
from ps.client.state_entry import SavedState
from ps.client.state_sources import parse_snapshot
from ps.client.validation import checked_names, checked_rows
from ps.compression.slice_codecs import RAW, UNCHANGED
from ps.config import RunConfig
from ps.consistency import Cadence
from ps.errors import ConfigError, DeadlineError, OutboxFull, StoppedError
from ps.kernels.embedding_rows import UInt64
from ps.keyspace import Keyspace
from ps.messages import Enroll, EnrollReply, PlaceSlices, PrimaryChanged, Probe, PullReply, Read, Stop
from ps.messages.data_plane import Reconnected, TransferProgress
from ps.messages.state_transfer import ModelRequest, StateDownload, StateRequest
from ps.tables.frame import decode_page, pack_keys
from ps.tables.id_hashing import keys_to_ids
from ps.transport.base import Message, Unreachable
from ps.types import CONTROLLER, NO_WORKER, Array, Float32, Int64, PeerId, WorkerId, server_peer
from ps.worker.encoding.array_store import WorkerArrays
from ps.worker.encoding.table_bucket_routing import PulledRows
from ps.worker.io.clock_and_network import Driver
from ps.worker.io.deadlines import IdleTimeout
from ps.worker.io.transfer_report import TransferReporter, describe_share
from ps.worker.ops.state_transfer import SnapshotDownload

log = logging.getLogger("ps")

POLL_INTERVAL_S = 1.0  # interval at which a wait checks whether the reader was closed or the servers exited

# slice id, values (None if unchanged), version, clock
SliceCallback: TypeAlias = Callable[[int, Array | None, int, int], None]


@dataclass(slots=True)
class OutstandingRead:
    """The outstanding slices of a read request to one server, and the callback that receives them."""

    shard: int
    remaining: set[int]  # slice ids
    on_slice: SliceCallback
    is_due: bool = True  # the request has to be sent: it is new, or it or its reply is known to be lost
    probe_id: int = 0  # of the probes sent behind the latest request, whose echo arrives behind the reply


class Reader:
    """A read-only client for the current parameter values. Get one from `ps.connect("reader")`.

    Each slice is read at a single version, but different slices may have different versions. Calls from several threads
    run one at a time.
    """

    def __init__(
        self, port: Driver, job: bytes, timeout_s: float = 60.0, is_dismissed: Callable[[], bool] = lambda: False
    ) -> None:
        """Join the job. `is_dismissed` returns true once the controller has told all processes to exit."""
        self._driver, self._job = port, job
        self._keyspace = Keyspace()
        self._shard_S: list[int] = []
        self._config: RunConfig | None = None
        self._stopped: Stop | None = None
        self._pending_reads: dict[int, OutstandingRead] = {}  # by read id
        self._download: SnapshotDownload | None = None
        self._next_id = 1
        self._is_dismissed = is_dismissed
        self._dismissed_at = float("inf")
        self._progress_at = 0.0  # when values last arrived
        self._lock = RLock()
        self._closed = False
        self.kept = SnapshotCache()  # cache for `snapshot`
        self._arrays = WorkerArrays(self._keyspace, Cadence(), has_cache=False)
        self._set_deadline(timeout_s)
        self._post(CONTROLLER, Enroll(WorkerId(-1), True, 0))
        self._wait(lambda: self._config is not None, "the controller has not answered the join request")

    @property
    def config(self) -> RunConfig:
        """The run's options."""
        assert self._config is not None
        return self._config

    @property
    def should_stop(self) -> bool:
        """Whether the job has ended. If so, read the final values and close the reader."""
        with self._lock:
            self._poll()
        return self._stopped is not None

    @property
    def names(self) -> list[str]:
        """Names of the parameters registered so far."""
        with self._lock:
            self._poll()
            return [name for name in self._keyspace.index_of if not is_gradient_slot(name)] + self._worker_held

    @property
    def _worker_held(self) -> list[str]:
        return worker_held_names(self._keyspace.index_of)

    @property
    def tables(self) -> list[str]:
        """Names of the embedding tables registered so far."""
        with self._lock:
            self._poll()
            return list(self._keyspace.tables)

    def pull(
        self,
        names: Iterable[str] | None = None,
        *,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Return the current parameter values in their registered dtypes, waiting until they are initialized.

        Args:
            names: The parameters to read. Defaults to all except tables.
            rows: Ids to look up, by table name, as in `Client.pull`.
            timeout: Seconds to wait. By default, the call fails after the run's `timeout_s` without progress.

        Raises:
            ConfigError: A name is not registered.
            DeadlineError: A server did not respond in time.
            StoppedError: The job ended before anything was registered, or its servers are gone.
        """
        with self._lock:
            self._begin_read(timeout)
            if self._worker_held and rows is None:
                return self._select(self._read_from_chief()[0], names)
            lookups = checked_rows(self._keyspace, "pull", rows)
            array_names = checked_names(self._keyspace, "pull", names, lookups)
            outputs, table_rows = self._arrays.allocate_outputs(array_names, None), PulledRows(self._keyspace, lookups)

            def on_slice(slice_id: int, values_N: Array | None, version: int, clock: int) -> None:
                assert values_N is not None
                self._arrays.deliver(slice_id, values_N, outputs)

            def on_rows(slice_id: int, values_N: Array | None, version: int, clock: int) -> None:
                assert values_N is not None
                table_rows.store(slice_id, values_N)

            self._read(self._keyspace.slice_ids(array_names), on_slice)
            if lookups:
                self._read(table_rows.slices, on_rows, keys=table_rows.keys)
        return outputs | {name: lookup.values() for name, lookup in lookups.items()}

    def state_dict(self, *, timeout: float | None = None) -> dict[str, Array]:
        """Return the whole model: `pull()`, plus a PyTorch model's buffers and all names of its tied weights.

        Those come from the chief, which publishes them every few seconds and when it finishes. Raises the same errors
        as `pull`.
        """
        with self._lock:
            self._begin_read(timeout)
            if self._worker_held:
                return self._read_from_chief()[0]
            values = self.pull(timeout=timeout)
            snapshots = [self._download_snapshot(stage) for stage in range(self.config.parts)]
        states = [part.entries for snapshot in snapshots for part in snapshot]
        if self._stopped is not None and (omitted := [name for state in states for name in state[OMITTED]]):
            log.warning("The chief did not finish, so the model may lack its latest %s.", " and ".join(omitted))
        return complete_model(values, states, np.asarray)

    def _read_from_chief(self) -> tuple[dict[str, Array], int]:
        """Return the current model and its clock, in a job whose servers only average gradients."""
        states = [part.entries for part in self._download_snapshot(0, ModelRequest())]
        if any(MODEL_REPLICA in state.get(OMITTED, ()) for state in states):
            states = []  # published in mid-run, before the chief was lost
        model = complete_model(dict.fromkeys(self._keyspace.index_of, np.empty(0)), states, np.asarray)
        return model, states[0][MODEL_REPLICA]["clock"]

    def _select(self, model: Mapping[str, Array], names: Iterable[str] | None) -> dict[str, Array]:
        wanted = self._worker_held if names is None else list(names)
        if unknown := [name for name in wanted if name not in model]:
            raise ConfigError(f"pull: The model has no parameter {unknown[0]!r}. See reader.names.")
        return {name: model[name] for name in wanted}

    def _download_snapshot(self, stage: int, first: ModelRequest | None = None) -> list[SavedState]:
        download = self._download = SnapshotDownload(StateRequest(stage, NO_WORKER, 0, 0))
        silent = "the controller has not answered" if first is None else "the chief has not sent its model"
        while download.request is not None:
            self._post(CONTROLLER, download.request if download.request.offset or first is None else first)
            download.request = None
            self._wait(lambda: download.is_complete or download.request is not None, silent)
        return parse_snapshot(download.data)

    def table(self, name: str, *, timeout: float | None = None) -> tuple[Int64, Float32]:
        """Return `(ids, rows)` for all stored rows of a table, sorted by id. Raises the same errors as `pull`."""
        with self._lock:
            self._begin_read(timeout)
            if not (table := self._keyspace.parameter(name)).buckets:
                raise ConfigError(f"table: expected the name of a table, got the array {name!r}; use pull")
            remaining, cursor_S = list(self._keyspace.slices_of[name]), [0] * len(self._shard_S)
            pages: list[tuple[UInt64, Float32]] = []

            def on_page(slice_id: int, values_N: Array | None, version: int, clock: int) -> None:
                assert values_N is not None
                key_U, rows, cursor_S[slice_id] = decode_page(values_N.view(np.uint8).copy(), table.shape[1])
                pages.append((key_U, rows))

            while remaining:
                self._read(remaining, on_page, cursor_S.copy())
                remaining = [slice_id for slice_id in remaining if cursor_S[slice_id]]
        ids = keys_to_ids(np.concatenate([key for key, _ in pages]))
        order = np.argsort(ids)
        return ids[order], np.concatenate([rows for _, rows in pages]).reshape(-1, table.shape[1])[order]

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
        """Return a versioned, read-only snapshot of all parameters except tables.

        Only slices that changed since the last call are transferred. Raises the same errors as `pull`.

        Args:
            max_age: Reuse the previous snapshot without contacting the servers if it is at most this many seconds old.
            have: The version that the caller already has.
            timeout: Seconds to wait, as in `pull`.

        Returns:
            The snapshot, or None if its version equals `have`.
        """
        age_s, version, seconds = checked_age(max_age), checked_version(have), checked_timeout(timeout)
        with self._lock:
            if not self.kept.last.version or self._driver.now() - self.kept.refreshed_at > age_s:
                self._begin_read(seconds)
                if self._worker_held:
                    model, clock = self._read_from_chief()
                    self.kept.replace(self._select(model, None), clock, self._driver.now())
                else:
                    self._update_snapshot()
            return None if self.kept.last.version == version else self.kept.copy_latest()

    def _update_snapshot(self) -> None:
        builder = SnapshotBuilder(self.kept, self._keyspace, self._arrays, self._driver.now())
        slice_ids = [i for i, item in enumerate(self._keyspace.slices[: len(builder.mark_S)]) if item.table is None]
        self._read(slice_ids, builder.add_slice, builder.mark_S.copy())
        builder.finish()

    def close(self) -> None:
        """Disconnect the reader. The job is not affected."""
        self._closed = True  # set before locking, to interrupt a call that is waiting in another thread
        with self._lock:
            self._driver.close()

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _begin_read(self, timeout: float | None) -> None:
        """Start a call's deadline and wait until parameters are registered."""
        self._check_open()
        self._set_deadline(IdleTimeout(self.config.timeout_s) if timeout is None else timeout)
        self._poll()
        self._wait(lambda: bool(self._shard_S), "no worker has registered parameters", unless_stopped=True)

    def _read(
        self,
        slices: list[int],
        on_slice: SliceCallback,
        mark_S: list[int] | None = None,
        keys: Callable[[int], UInt64] | None = None,
    ) -> None:
        """Request slices from the servers, retrying until all have arrived.

        Args:
            slices: Slice ids.
            on_slice: Called once for each slice received.
            mark_S: The cached version or table cursor of each slice; see `Read`.
            keys: For table buckets, returns the keys to look up in a slice.
        """
        slices_by_shard: dict[int, set[int]] = {}
        for slice_id in slices:
            slices_by_shard.setdefault(self._shard_S[slice_id], set()).add(slice_id)
        reads = self._pending_reads
        for shard in sorted(slices_by_shard):
            reads[self._take_id()] = OutstandingRead(shard, slices_by_shard[shard], on_slice)
        reporter, retry_at = TransferReporter(self._driver.now()), self._driver.now() + self.config.resend_s
        try:
            while reads:
                is_retry = self._driver.now() >= retry_at
                for read_id, read in reads.items():
                    if read.is_due:
                        self._send_read(read_id, read, mark_S, keys)
                    elif is_retry:
                        self._request(read.shard, Probe(read.probe_id))
                if is_retry:
                    retry_at = self._driver.now() + self.config.resend_s
                silent = ", ".join(f"server {read.shard}" for read in reads.values())
                self._wait(
                    lambda: not reads or any(read.is_due for read in reads.values()),
                    f"no answer from {silent}",
                    retry_at,
                )
                reporter.report(self._driver.now(), self._progress_at, "reader", lambda: self._describe_reads(slices))
        finally:
            reads.clear()

    def _send_read(
        self, read_id: int, read: OutstandingRead, mark_S: list[int] | None, keys: Callable[[int], UInt64] | None
    ) -> None:
        """Request a read's remaining slices."""
        read.is_due, read.probe_id = False, self._take_id()
        remaining = sorted(read.remaining)
        mark_K = [] if mark_S is None else [mark_S[slice_id] for slice_id in remaining]
        buffers = [] if keys is None else pack_keys([keys(bucket) for bucket in remaining])
        self._request(read.shard, Read(read_id, remaining, mark_K), buffers)

    def _describe_reads(self, slices: list[int]) -> str:
        missing = [slice_id for read in self._pending_reads.values() for slice_id in read.remaining]
        return describe_share(
            "received", "parameters", slices, missing, [item.nbytes for item in self._keyspace.slices]
        )

    def _take_id(self) -> int:
        self._next_id += 1
        return self._next_id - 1

    def _check_open(self) -> None:
        if self._closed:
            raise ConfigError("read: This reader is closed. Make the call before close() or inside the with block.")

    def _set_deadline(self, timeout_s: float) -> None:
        self._timeout_s, self._deadline = timeout_s, self._driver.now() + timeout_s

    def _note_progress(self) -> None:
        self._progress_at = self._driver.now()
        if isinstance(self._timeout_s, IdleTimeout):
            self._set_deadline(self._timeout_s)

    def _wait(
        self, done: Callable[[], bool], missing: str, retry_at: float = float("inf"), unless_stopped: bool = False
    ) -> None:
        """Process messages until `done()` is true or `retry_at` is reached. `missing` describes the wait in errors."""
        while not done() and (now := self._driver.now()) < retry_at:
            self._check_open()
            if self._is_dismissed():
                self._dismissed_at = min(self._dismissed_at, now)
                if now >= self._dismissed_at + POLL_INTERVAL_S:  # any reply that was in flight has arrived by now
                    reason = "" if self._stopped is None else f": {self._stopped.reason}"
                    raise StoppedError(f"read: {missing}; the job has ended and its servers have exited{reason}")
            if unless_stopped and self._stopped is not None:
                raise StoppedError(f"read: {missing}, and the job has stopped: {self._stopped.reason}")
            if now >= self._deadline:
                suffix = "" if self._stopped is None else f"; the job has stopped: {self._stopped.reason}"
                raise DeadlineError(f"read: after {self._timeout_s:g} s {missing}{suffix}")
            self._receive(self._driver.recv(min(self._deadline, retry_at, now + POLL_INTERVAL_S)))

    def _poll(self) -> None:
        while (item := self._driver.recv(0.0)) is not None:
            self._receive(item)

    def _receive(self, item: tuple[PeerId, Message] | None) -> None:
        if item is None:
            return
        try:
            *leading, last = wire.decode(item[1].header, self._job)
            for body in leading:
                self._handle(item[0], body, ())
            self._handle(item[0], last, item[1].buffers)
        finally:
            item[1].release()

    def _handle(self, sender: PeerId, body: Any, buffers: Sequence[Array]) -> None:
        match body:
            case EnrollReply():
                self._config = RunConfig.model_validate_json(body.config)
            case PrimaryChanged(shard, replica_id, address):
                self._driver.set_primary(shard, replica_id, address)
                self._request_again(server_peer(shard))
            case Reconnected():
                self._request_again(sender)
            case Probe():
                for read in self._pending_reads.values():
                    read.is_due |= read.probe_id == body.id
            case TransferProgress():
                self._note_progress()
            case StateDownload() if self._download is not None:
                self._note_progress()
                self._download.on_chunk(body)
            case Stop():
                self._stopped = body
            case PlaceSlices():
                self._keyspace.extend([spec.to_parameter() for spec in body.specs])
                self._shard_S.extend(body.shard_E.tolist())
            case PullReply() if body.id in self._pending_reads:
                self._handle_values(body, buffers)
            case _:
                pass

    def _request_again(self, server: PeerId) -> None:
        for read in self._pending_reads.values():
            read.is_due |= server_peer(read.shard) == server

    def _handle_values(self, body: PullReply, buffers: Sequence[Array]) -> None:
        read = self._pending_reads[body.id]
        remaining, on_slice = read.remaining, read.on_slice
        self._note_progress()
        columns = (body.slice_E, body.codec_K or [RAW] * len(buffers), body.version_E, body.min_clock_E, buffers)
        for slice_id, codec, version, clock, buffer in zip(*columns, strict=True):
            if slice_id in remaining:  # otherwise a duplicate reply to a retried request
                remaining.remove(slice_id)
                values_N = None if codec == UNCHANGED else buffer.view(self._keyspace.slices[slice_id].dtype)
                on_slice(slice_id, values_N, version, clock)
        if not remaining:
            del self._pending_reads[body.id]

    def _request(self, shard: int, body: Read | Probe, buffers: Sequence[Array] = ()) -> None:
        """Send a request to a server. Raises StoppedError if the server is gone and the job has failed."""
        if not self._post(server_peer(shard), body, buffers) and self._stopped is not None and self._stopped.failed:
            raise StoppedError(f"read: server {shard} is gone; the job has stopped: {self._stopped.reason}")

    def _post(self, to: PeerId, body: Any, buffers: Sequence[Array] = ()) -> bool:
        """Send a message without blocking. Returns False if the peer is unreachable."""
        message = Message(wire.encode(self._job, body), buffers)
        try:
            self._driver.send_nowait(to, message)
        except OutboxFull:
            message.release()  # the request is retried until the deadline
        except Unreachable:
            message.release()
            return False
        return True
