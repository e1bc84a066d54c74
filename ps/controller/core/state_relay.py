"""The relay of replicated worker state: from a live peer to a joining worker, and from the chief to readers.

Snapshots are opaque bytes here.
"""

from __future__ import annotations

from collections.abc import Callable

from ps.controller.core.context import ControllerContext
from ps.messages.state_transfer import (
    STATE_CHUNK_BYTES,
    ModelRequest,
    ModelWanted,
    StateAvailable,
    StateDownload,
    StateRequest,
    StateUpload,
    StateUploadAck,
    StateWanted,
)
from ps.types import PeerId, WorkerId, worker_peer


class StateRelay:
    """The store of each pipeline stage's published snapshot, and of the snapshots in transit.

    Args:
        newest_checkpoint: Returns the number of the newest checkpoint, which replies mention.
    """

    def __init__(self, context: ControllerContext, stages: int, newest_checkpoint: Callable[[], int]) -> None:
        self._context, self._stages, self._newest_checkpoint = context, stages, newest_checkpoint
        self._donors: set[int] = set()  # ranks that have finished their setup
        self._published: dict[int, bytes] = {}  # by stage
        self._uploads: dict[int, bytearray] = {}  # incomplete snapshots, by the uploader's rank
        self._waiting: dict[int, tuple[int, StateRequest]] = {}  # joiner -> (donor, request)
        self._downloads: dict[PeerId, bytes] = {}  # the snapshot that each peer is reading
        self._model_readers: list[PeerId] = []  # those that wait for the current model
        self._model_donor = -1  # the rank that has been asked for it
        self._has_final = False  # the chief has published its last state
        context.peer_handlers[ModelRequest] = self.on_model_request
        context.worker_handlers |= {StateAvailable: self.on_available, StateUpload: self.on_upload}
        context.peer_handlers[StateRequest] = self.on_request

    def on_available(self, message: StateAvailable) -> None:
        """Record that a worker can serve joiners."""
        self._donors.add(int(message.worker))
        self._serve_model_readers()

    def on_model_request(self, sender: PeerId, _: ModelRequest) -> None:
        """Send a reader the model of a live worker, or the final one."""
        self._model_readers.append(sender)
        self._serve_model_readers()

    def _serve_model_readers(self) -> None:
        if not self._model_readers:
            return
        chief = next(iter(self._context.members.running()), -1)
        if self._has_final or not self._context.members.live:
            self._send_model(self._published.get(0, b""))
        elif chief in self._donors and self._model_donor < 0:
            self._model_donor = chief
            self._context.post(worker_peer(chief), ModelWanted())

    def _send_model(self, snapshot: bytes) -> None:
        readers, self._model_readers, self._model_donor = self._model_readers, [], -1
        for reader in readers:
            self._send_chunk(reader, snapshot, 0)

    def on_request(self, sender: PeerId, request: StateRequest) -> None:
        """Send the next chunk of a download, or start one, if necessary by asking a live peer."""
        if request.offset:
            self._send_chunk(sender, self._downloads.get(sender, b""), request.offset)
        elif request.joiner < 0:
            self._waiting = {rank: entry for rank, entry in self._waiting.items() if worker_peer(rank) != sender}
            self._send_chunk(sender, self._published.get(request.stage, b""), 0)
        elif request.joiner in self._context.members:
            self._ask_donor(request)

    def on_upload(self, upload: StateUpload) -> None:
        """Collect a chunk, and publish or forward the snapshot once it is complete."""
        rank = int(upload.worker)
        received = self._uploads.pop(rank, bytearray()) if upload.offset else bytearray()
        if upload.offset == len(received):  # otherwise this controller has restarted, and the upload starts over
            received += upload.chunk
        if len(received) < upload.total:
            self._uploads[rank] = received
            self._context.post(worker_peer(rank), StateUploadAck(len(received)))
        elif upload.joiner < 0:
            self._published[rank % self._stages] = bytes(received)
            self._has_final = upload.is_final
            self._serve_model_readers()
        elif upload.joiner == rank:  # the reply to `ModelWanted`
            self._send_model(bytes(received))
        elif self._waiting.pop(upload.joiner, None) is not None:
            self._send_chunk(worker_peer(upload.joiner), bytes(received), 0)

    def remove_worker(self, rank: int) -> None:
        """Forget a worker that has left or restarted, and find another donor for those that waited for it."""
        self._donors.discard(rank)
        self._uploads.pop(rank, None)
        self._waiting.pop(rank, None)
        self._downloads.pop(worker_peer(rank), None)
        for donor, request in list(self._waiting.values()):
            if donor == rank:
                self._ask_donor(request)
        self._model_donor = -1 if self._model_donor == rank else self._model_donor
        self._serve_model_readers()

    def _ask_donor(self, request: StateRequest) -> None:
        joiner, members = int(request.joiner), self._context.members
        donors = [rank for rank in sorted(self._donors) if rank != joiner and rank % self._stages == request.stage]
        if donors:
            donor = max(donors, key=lambda rank: members[rank].clock)
            self._waiting[joiner] = donor, request
            self._context.post(worker_peer(donor), StateWanted(WorkerId(joiner), request.clock))
        else:
            self._waiting.pop(joiner, None)
            self._send_chunk(worker_peer(joiner), self._published.get(request.stage, b""), 0)

    def _send_chunk(self, to: PeerId, snapshot: bytes, offset: int) -> None:
        stop = offset + STATE_CHUNK_BYTES
        if stop < len(snapshot):
            self._downloads[to] = snapshot
        else:
            self._downloads.pop(to, None)
        self._context.post(to, StateDownload(self._newest_checkpoint(), len(snapshot), offset, snapshot[offset:stop]))
