"""Uploading and downloading snapshots of worker state in chunks. The controller stores or forwards them."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from ps.errors import DeadlineError
from ps.messages.state_transfer import (
    STATE_CHUNK_BYTES,
    ModelWanted,
    StateDownload,
    StateRequest,
    StateUpload,
    StateUploadAck,
    StateWanted,
)
from ps.types import CONTROLLER, NO_WORKER, Array, PeerId, WorkerId
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks, Handler


class SnapshotDownload:
    """One snapshot that is being received."""

    def __init__(self, request: StateRequest) -> None:
        self.request: StateRequest | None = request  # the request to send next, if any
        self.data = bytearray()
        self.is_complete = False
        self.checkpoint = 0  # the number of the job's newest checkpoint
        self._first = request

    def on_chunk(self, reply: StateDownload) -> None:
        """Add a chunk, and prepare the request for the next one."""
        if self.is_complete or reply.offset not in (0, len(self.data)):
            return
        self.data[reply.offset :] = reply.chunk
        self.checkpoint, self.is_complete = reply.checkpoint, len(self.data) == reply.total
        # a controller that has restarted no longer has the rest, so the download starts over
        offset = len(self.data) if len(self.data) < reply.total else 0
        self.request = None if self.is_complete else replace(self._first, offset=offset)


class StateTransfer:
    """A worker's snapshot transfers. Uploads proceed in the background, one chunk per acknowledgment."""

    def __init__(self, worker: EventLoop) -> None:
        self._worker = worker
        self.wanted: list[StateWanted] = []  # requests of joining workers that this worker has yet to serve
        self._uploads: deque[tuple[int, bool, bytes]] = deque()  # (joiner, is_final, snapshot); the first is under way
        self._has_progressed = False  # a chunk has been sent since `drain` last looked
        self._download: SnapshotDownload | None = None
        self.is_model_wanted = False  # by a reader
        requests: dict[type, Handler] = {StateWanted: self._on_wanted, ModelWanted: self._on_model_wanted}
        worker.features.enable(FeatureHooks({**requests, StateUploadAck: self._on_ack, StateDownload: self._on_chunk}))

    def cancel_uploads(self) -> None:
        """Drop the uploads and requests from before a rejoin."""
        self._uploads.clear()
        self.wanted, self._has_progressed = [], True

    def upload(self, snapshot: bytes, joiner: int = NO_WORKER, is_final: bool = False) -> None:
        """Queue a snapshot for a joining worker, or by default for publication."""
        self._uploads.append((joiner, is_final, snapshot))
        if len(self._uploads) == 1:
            self._send_from(0)

    def drain(self, timeout_s: float) -> None:
        """Wait until all snapshots have been sent. The timeout applies to each chunk."""
        worker = self._worker
        while self._uploads:
            self._has_progressed = False
            worker.wait(
                lambda: self._has_progressed, timeout_s, lambda: "close: the controller has not taken the model state"
            )

    def download(self, from_peer: bool) -> SnapshotDownload:
        """Fetch a live peer's snapshot, or the published one if there is no peer or it does not answer in time."""
        worker = self._worker
        request = StateRequest(worker.stage, NO_WORKER, worker.session.clock, 0)
        if from_peer:
            with suppress(DeadlineError):
                return self._fetch(replace(request, joiner=WorkerId(worker.rank)), worker.config.timeout_s)
        return self._fetch(request, math.inf)

    def _fetch(self, request: StateRequest, timeout_s: float) -> SnapshotDownload:
        download = self._download = SnapshotDownload(request)
        while download.request is not None:
            self._worker.post(CONTROLLER, download.request)
            download.request = None
            self._worker.wait(
                lambda: download.is_complete or download.request is not None,
                timeout_s,
                lambda: "joining: the controller has not sent the job's state",
            )
        self._download = None
        return download

    def _send_from(self, offset: int) -> None:
        worker, self._has_progressed = self._worker, True
        while self._uploads:
            joiner, is_final, snapshot = self._uploads[0]
            chunk = snapshot[offset : offset + STATE_CHUNK_BYTES]
            sender = WorkerId(worker.rank), worker.incarnation
            worker.post(CONTROLLER, StateUpload(*sender, WorkerId(joiner), is_final, len(snapshot), offset, chunk))
            if offset + len(chunk) < len(snapshot):
                return
            self._uploads.popleft()
            offset = 0

    def _on_wanted(self, sender: PeerId, body: StateWanted, buffers: Sequence[Array]) -> None:
        self.wanted.append(body)

    def _on_model_wanted(self, sender: PeerId, body: ModelWanted, buffers: Sequence[Array]) -> None:
        self.is_model_wanted = True

    def _on_ack(self, sender: PeerId, body: StateUploadAck, buffers: Sequence[Array]) -> None:
        self._send_from(body.offset)

    def _on_chunk(self, sender: PeerId, body: StateDownload, buffers: Sequence[Array]) -> None:
        if self._download is not None:
            self._download.on_chunk(body)
