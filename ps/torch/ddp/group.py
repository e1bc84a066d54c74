"""The workers of a job as a fixed group, which runs collectives on tensors of any dtype and device."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from types import FrameType
from weakref import WeakKeyDictionary, ref

import msgpack
import torch
import xxhash

from ps.client.client import Client
from ps.config.conflicts import check_drop_in
from ps.consistency.bsp import BulkSynchronous
from ps.errors import ConfigError, PeerError, StoppedError

log = logging.getLogger("ps")

LOCKSTEP_CLOCKS = 8  # this many clocks in a row with a collective cause a warning
BROADCAST_BYTES = 64 << 20  # tensors are sent in batches of about this size, which bounds the extra memory
LIBRARY_FOLDERS = (str(Path(torch.__file__).parent), str(Path(__file__).parents[2]))
WRAPPER_FUNCTIONS = {"gather", "reduce", "all_reduce", "wrapper", "recursively_apply", "_gpu_gather", "_gpu_gather_one"}
REMEDIES = {  # by package in the call stack
    "transformers": "With the Trainer, set average_tokens_across_devices=False and raise logging_steps.",
    "lightning": "With Lightning, log with sync_dist=True only if on_step=False.",
    "pytorch_lightning": "With Lightning, log with sync_dist=True only if on_step=False.",
}


class WorkerGroup:
    """The ranks with which a job started. A collective fails if one is missing, unless losses are allowed.

    Attributes:
        averages_gradients: The consistency model is `bsp`, so that the replicas stay identical.
        allows_loss: Continue without lost workers.
        before_collective: Called before each collective, to finish a step that other workers may be waiting for.

    Raises:
        ConfigError: The run's options rule out the drop-in, or this process has joined a running job.
    """

    def __init__(self, client: Client) -> None:
        check_drop_in(client.config.settings())
        if client._worker.joins_late:
            raise ConfigError(
                f"Worker {client.rank} has joined a running job, but a DistributedDataParallel script cannot continue "
                "from another worker's state. Restart all workers together, as psctl torchrun --max-restarts does."
            )
        self._client, self.rank, self.size = ref(client), client.rank, client.config.workers
        self.averages_gradients = isinstance(client.config.model(), BulkSynchronous)
        self.allows_loss = False
        self.before_collective: Callable[[], None] = lambda: None
        self._last_clock, self._clocks_in_a_row = -1, 0

    @property
    def client(self) -> Client:
        client = self._client()
        assert client is not None
        return client

    def check_running(self) -> None:
        """Raise StoppedError if the script should stop. It cannot know, because it was not written for `ps`."""
        worker = self.client._worker
        if self.client.should_stop:
            reason = "This worker was asked to leave" if worker.stopped is None else worker.stopped.reason
            raise StoppedError(f"The job has stopped: {reason}")

    def check_present(self, call: str, ranks: Collection[int]) -> None:
        """Raise an error if some of the group's ranks have not taken part in a call."""
        if len(ranks) < self.size and not self.allows_loss:
            self.check_running()
            missing = next(rank for rank in range(self.size) if rank not in ranks)
            raise PeerError(
                f"{call}: Worker {missing} has finished or was lost. Every worker must make the same calls, so "
                "evaluate on one rank with model.module. To continue without lost workers, use psctl torchrun "
                "--on-worker-loss drop."
            )

    def gather_bytes(self, call: str, payload: bytes, senders: int | None = None) -> dict[int, bytes]:
        """Return the payloads of the live ranks."""
        self.before_collective()
        self._watch_for_lockstep(call)
        payloads = self.client._gather_bytes(call, payload, senders=senders)
        self.check_present(call, payloads)
        return payloads

    def broadcast_bytes(self, call: str, payload: bytes, root: int) -> bytes:
        """Return the payload of `root`. The other ranks' payloads are not sent."""
        payloads = self.gather_bytes(f"{call} from rank {root}", payload if self.rank == root else b"", senders=1)
        if root not in payloads:
            raise PeerError(f"{call}: Its root, worker {root}, has finished or was lost.")
        return payloads[root]

    def barrier(self) -> None:
        """Wait for all ranks. Under other models than `bsp`, the replicas then receive the servers' values."""
        client = self.client
        self.before_collective()
        if self.averages_gradients:
            self.gather_bytes("barrier", b"")
            return
        with client.lock:
            client._worker.settle("barrier", client._timeout(None))
            self.gather_bytes("barrier", b"")
            client._refresh(client._timeout(None))

    def synchronize(self, call: str, tensors: Sequence[torch.Tensor]) -> None:
        """Give all ranks the tensors of the lowest one. Those that are already equal, by digest, are not sent.

        Raises:
            ConfigError: The ranks' tensors differ in number, shape or dtype.
        """
        layout = [[describe(tensor), xxhash.xxh3_128_digest(host_bytes(tensor))] for tensor in tensors]
        layouts = {r: msgpack.unpackb(packed) for r, packed in self.gather_bytes(call, msgpack.packb(layout)).items()}
        root = min(layouts)
        for rank, other in layouts.items():
            expected, got = ([kind for kind, _ in entries] + ["no tensor"] for entries in (layouts[root], other))
            if expected != got:
                index = next(i for i, (a, b) in enumerate(zip(expected, got, strict=False)) if a != b)
                raise ConfigError(
                    f"{call}: Tensor {index} is {expected[index]} on worker {root}, but {got[index]} on worker {rank}. "
                    "All workers must build the same model."
                )
        batches: list[list[torch.Tensor]] = []
        nbytes = BROADCAST_BYTES
        for index, tensor in enumerate(tensors):
            if any(other[index] != layouts[root][index] for other in layouts.values()):
                if nbytes >= BROADCAST_BYTES:
                    batches.append([])
                    nbytes = 0
                batches[-1].append(tensor)
                nbytes += tensor.nbytes
        for batch in batches:
            payload = b"".join(map(host_bytes, batch)) if self.rank == root else b""
            load_all(batch, self.broadcast_bytes(call, payload, root))

    def _watch_for_lockstep(self, call: str) -> None:
        clock = self.client._worker.session.clock
        if self.averages_gradients or self.rank or clock == self._last_clock or self._clocks_in_a_row < 0:
            return
        self._clocks_in_a_row = self._clocks_in_a_row + 1 if clock == self._last_clock + 1 else 1
        self._last_clock = clock
        if self._clocks_in_a_row == LOCKSTEP_CLOCKS:
            self._clocks_in_a_row = -1
            caller, remedy = _find_caller()
            log.warning(
                "%s calls %s in every step. That makes all workers wait for each other, which defeats %s. %s",
                caller, call.partition(" ")[0], self.client.config.consistency, remedy,
            )  # fmt: skip


def _find_caller() -> tuple[str, str]:
    """Return the place in the script or its framework that has called a collective, and a remedy."""
    frames: list[FrameType] = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if not frame.f_code.co_filename.startswith(LIBRARY_FOLDERS):
            frames.append(frame)
        frame = frame.f_back
    caller = next(frame for frame in frames if frame.f_code.co_name not in WRAPPER_FUNCTIONS)
    packages = (frame.f_globals.get("__name__", "").partition(".")[0] for frame in frames)
    remedy = next((REMEDIES[name] for name in packages if name in REMEDIES), "Call it only every N steps.")
    return f"{caller.f_code.co_name} ({caller.f_code.co_filename}:{caller.f_lineno})", remedy


def describe(tensor: torch.Tensor) -> str:
    """Return a tensor's dtype and shape, such as `float32[2, 3]`."""
    return f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}"


def host_bytes(tensor: torch.Tensor) -> memoryview:
    """Return a dense tensor's bytes in row-major order, without a copy if it is contiguous on the CPU."""
    if tensor.layout != torch.strided or type(tensor).__name__ == "DTensor":
        raise ConfigError(
            f"collective: expected a dense, unsharded tensor, got {type(tensor).__name__} {tensor.layout}"
        )
    flat = tensor.detach().resolve_conj().resolve_neg().to("cpu").contiguous().view(-1)
    return flat.as_strided((flat.numel(),), (1,)).view(torch.uint8).numpy().data  # one element may have any stride


def from_bytes(data: bytes | memoryview, like: torch.Tensor) -> torch.Tensor:
    """Return a new CPU tensor with these bytes, and the dtype and shape of `like`."""
    if not like.numel():
        return torch.empty(like.shape, dtype=like.dtype)
    return torch.frombuffer(bytearray(data), dtype=like.dtype).view(like.shape)


def load_all(tensors: Sequence[torch.Tensor], data: bytes) -> None:
    """Overwrite tensors with consecutive parts of `data`. Autograd does not notice, as with other backends."""
    offset = 0
    for tensor in tensors:
        tensor.data.copy_(from_bytes(memoryview(data)[offset : offset + tensor.nbytes], tensor))
        offset += tensor.nbytes


_GROUPS: WeakKeyDictionary[Client, WorkerGroup] = WeakKeyDictionary()


def worker_group(client: Client) -> WorkerGroup:
    """Return the group of the worker that owns `client`, creating it on first use."""
    if client not in _GROUPS:
        _GROUPS[client] = WorkerGroup(client)
    return _GROUPS[client]
