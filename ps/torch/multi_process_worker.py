"""Workers made of one process, or of a `torch.distributed` group in which only rank 0 connects to the cluster."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, TypeVar

import torch
import torch.distributed as dist

from ps import errors
from ps.client.client import Client
from ps.torch.numpy_bridge import ParameterMirror, exchange_in_buckets

T = TypeVar("T")
FRAME_BYTES = 256  # fixed size of rank 0's per-step broadcast; longer messages, such as errors, need a second one
ERROR_TYPES: dict[str, type[errors.Error]] = {
    kind.__name__: kind
    for kind in (errors.ConfigError, errors.DeadlineError, errors.DivergenceError, errors.StoppedError)
}


class WorkerInfo(NamedTuple):
    """A worker's rank, clock and stop flag, and the number of workers in the run."""

    rank: int
    size: int
    clock: int
    should_stop: bool


class WorkerProcesses(Protocol):
    """The processes that make up one worker. Every method is collective: all of them must call it in the same order."""

    @property
    def info(self) -> WorkerInfo: ...

    def call_client(self, call: Callable[[Client], T]) -> T:
        """Run `call` with the worker's client, and return its JSON-compatible result on every process."""

    def reduce(self, parameters: Sequence[torch.nn.Parameter], examples: float, write_digest: int) -> float:
        """Average the gradients over the worker's processes, and return their total number of examples.

        `write_digest` is a hash below 2**20 of the script's direct parameter writes, or 0 if there were none.
        """

    def load(self, mirrors: Iterable[ParameterMirror]) -> None:
        """Load the pulled values into the parameters on every process."""


class SingleProcessWorker:
    """A worker that consists of a single process."""

    def __init__(self, client: Client | None) -> None:
        if client is None:
            raise errors.ConfigError(
                "client: expected the result of ps.connect(), got None. None is for nonzero ranks of a process_group."
            )
        self._client = client

    @property
    def info(self) -> WorkerInfo:
        return _status(self._client)

    def call_client(self, call: Callable[[Client], T]) -> T:
        return call(self._client)

    def reduce(self, parameters: Sequence[torch.nn.Parameter], examples: float, write_digest: int) -> float:
        return examples

    def load(self, mirrors: Iterable[ParameterMirror]) -> None:
        for mirror in mirrors:
            mirror.load()


class ProcessGroupWorker:
    """A worker that consists of a process group. Each call is a collective and uses the group's timeout.

    Raises:
        ConfigError: On all ranks, if their parameters differ or rank 0 is not the only one with a client.
    """

    def __init__(self, client: Client | None, group: dist.ProcessGroup, mirrors: Sequence[ParameterMirror]) -> None:
        if dist.get_rank(group) < 0:
            raise errors.ConfigError(
                "process_group: This process is not a member of the group. Pass the group that it belongs to."
            )
        self._client, self._group = client, group
        self._root_rank = dist.get_global_rank(group, 0)
        self._device = mirrors[0].parameter.device  # a device that the group's backend supports
        self._check_ranks_agree(mirrors)
        self._status = WorkerInfo(0, 0, 0, False)
        self.call_client(lambda _: None)

    @property
    def info(self) -> WorkerInfo:
        """The worker's status as of the last step."""
        return self._status

    def call_client(self, call: Callable[[Client], T]) -> T:
        """Run `call` on rank 0 and broadcast its result. An exception is raised on all ranks."""
        message: dict[str, Any] = {}
        if self._client is not None:
            try:
                message = {"result": call(self._client), "about": _status(self._client, is_between_steps=False)}
            except Exception as error:
                with suppress(RuntimeError):  # a failed broadcast must not hide the original error
                    self._broadcast_message({"error": [type(error).__name__, str(error)]})
                raise
        message = self._broadcast_message(message)
        if "error" in message:
            kind, text = message["error"]
            prefix = "" if kind in ERROR_TYPES else f"{kind}: "
            raise ERROR_TYPES.get(kind, errors.PeerError)(f"rank 0 of process_group: {prefix}{text}")
        self._status = WorkerInfo(*message["about"])
        result: T = message["result"]
        return result

    def reduce(self, parameters: Sequence[torch.nn.Parameter], examples: float, write_digest: int) -> float:
        """Average gradients in place across ranks, weighted by example count. A missing gradient counts as zero.

        Raises:
            ConfigError: On all ranks, if they wrote different values into their parameters.
        """
        header = [examples, write_digest, write_digest**2, *(float(p.grad is not None) for p in parameters)]
        summed = torch.tensor(header, dtype=torch.float64, device=self._device)
        dist.all_reduce(summed, group=self._group)
        total, digest_sum, square_sum, *counts = summed.tolist()
        if square_sum * dist.get_world_size(self._group) != digest_sum**2:  # the digests have nonzero variance
            raise errors.ConfigError(
                "step: The ranks of process_group wrote different values into their parameters. Make the same "
                "changes on every rank between steps."
            )
        share = examples / total if total else 0.0  # rank 0 reports a zero total when it pushes
        grads = []
        for parameter, count in zip(parameters, counts, strict=True):
            if count:
                if parameter.grad is None:
                    parameter.grad = torch.zeros_like(parameter)
                grads.append(parameter.grad)
        exchange_in_buckets(grads, lambda flat: dist.all_reduce(flat.mul_(share), group=self._group))
        return float(total)

    def load(self, mirrors: Iterable[ParameterMirror]) -> None:
        tensors = []
        for mirror in mirrors:
            if self._client is not None:
                mirror.load()
            tensors.append(mirror.parameter.data)
        exchange_in_buckets(tensors, self._broadcast)

    def _check_ranks_agree(self, mirrors: Sequence[ParameterMirror]) -> None:
        signature = [(mirror.name, tuple(mirror.parameter.shape), str(mirror.parameter.dtype)) for mirror in mirrors]
        row = [int(self._client is not None), zlib.crc32(repr(signature).encode())]
        local_row = torch.tensor(row, device=self._device)
        rows = [torch.empty_like(local_row) for _ in range(dist.get_world_size(self._group))]
        dist.all_gather(rows, local_row, group=self._group)
        gathered = torch.stack(rows).tolist()
        if (holders := [rank for rank, (holds, _) in enumerate(gathered) if holds]) != [0]:
            raise errors.ConfigError(
                f"client: Only rank 0 of process_group must have a client, but found one on {_format_ranks(holders)}. "
                "Use: client = ps.connect() if dist.get_rank(process_group) == 0 else None"
            )
        if mismatched := [rank for rank, (_, digest) in enumerate(gathered) if digest != gathered[0][1]]:
            raise errors.ConfigError(
                f"model: The parameters on {_format_ranks(mismatched)} of process_group differ from rank 0. "
                "Their names, shapes and dtypes must match on all ranks."
            )

    def _broadcast_message(self, message: dict[str, Any]) -> dict[str, Any]:
        """Broadcast rank 0's message, ignoring those of other ranks. A short message takes a single collective."""
        text = json.dumps(message).encode()
        short = text if len(text) <= FRAME_BYTES else json.dumps({"bytes": len(text)}).encode()
        received = self._broadcast_json(short.ljust(FRAME_BYTES))
        if "bytes" in received:
            received = self._broadcast_json(text.ljust(received["bytes"])[: received["bytes"]])
        return received

    def _broadcast_json(self, text: bytes) -> dict[str, Any]:
        """Broadcast and decode rank 0's JSON. `text` must have the same length on all ranks."""
        raw = torch.frombuffer(bytearray(text), dtype=torch.uint8).to(self._device)
        self._broadcast(raw)
        received: dict[str, Any] = json.loads(bytes(raw.tolist()))
        return received

    def _broadcast(self, tensor: torch.Tensor) -> None:
        dist.broadcast(tensor, self._root_rank, group=self._group)


def worker_processes(
    client: Client | None, group: dist.ProcessGroup | None, mirrors: Sequence[ParameterMirror]
) -> WorkerProcesses:
    """Wrap a single process, or `group` if given, as one worker. Raise ConfigError if the setup is invalid."""
    return SingleProcessWorker(client) if group is None else ProcessGroupWorker(client, group, mirrors)


def _status(client: Client, is_between_steps: bool = True) -> WorkerInfo:
    return WorkerInfo(client.rank, client.size, client.clock, client._check_stop(captures=is_between_steps))


def _format_ranks(ranks: Sequence[int]) -> str:
    if not ranks:
        return "no rank"
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks))}"
