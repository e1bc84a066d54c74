"""The c10d backend `ps`, which runs the collectives of `torch.distributed` through the job's controller."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from ps.client.client import Client
from ps.errors import ConfigError
from ps.torch.ddp.group import WorkerGroup, describe, from_bytes, host_bytes, load_all, worker_group

BACKEND = "ps"
c10d: Any = torch._C._distributed_c10d  # its stubs describe the C++ backends, and differ between versions
Tensors = Sequence[torch.Tensor]
REDUCTIONS: dict[str, Callable[[torch.Tensor, torch.Tensor], torch.Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MAX": torch.maximum,
    "MIN": torch.minimum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
_torch_init_process_group = dist.init_process_group  # the runner replaces that name


def init_process_group(client: Client, *, allow_worker_loss: bool = False) -> None:
    """Initialize `torch.distributed` with the job's workers as its ranks, in place of its own `init_process_group`.

    Args:
        client: The client from `ps.connect()`.
        allow_worker_loss: Continue if the job drops a worker. Gradients are then averaged over the others, but a sum
            lacks its term, `all_gather` repeats the lowest rank's tensor in its place, and its data is not trained on.

    Raises:
        ConfigError: The run's options rule this out, or the process has joined a running job.
    """
    group = worker_group(client)
    group.allows_loss = allow_worker_loss
    PsProcessGroup.default = group
    if BACKEND not in dist.Backend.backend_list:
        devices = dict.fromkeys(["cpu", "cuda", "xpu", "mps", torch._C._get_privateuse1_backend_name()])
        dist.Backend.register_backend(BACKEND, _create_group, devices=list(devices))
    _torch_init_process_group(BACKEND, store=c10d.HashStore(), rank=group.rank, world_size=group.size)


def _create_group(store: Any, rank: int, size: int, timeout: Any) -> PsProcessGroup:
    group = PsProcessGroup.default
    assert group is not None
    if size != group.size:
        refuse("A process group of only some workers", "Use the default group.")
    return PsProcessGroup(group)


def refuse(feature: str, remedy: str) -> NoReturn:
    """Raise the error for a feature of `torch.distributed` that `ps` lacks."""
    raise ConfigError(f"{feature} is not supported by ps. {remedy}")


def _completed(result: Any) -> Any:
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(result)
    return c10d._create_work_from_future(future)


class PsProcessGroup(c10d.ProcessGroup):  # type: ignore[misc]
    """A process group of all workers. Every operation completes before it returns, also with `async_op=True`."""

    default: WorkerGroup | None = None  # of the latest `init_process_group`

    def __init__(self, workers: WorkerGroup) -> None:
        super().__init__(workers.rank, workers.size)
        self.workers = workers

    def getBackendName(self) -> str:
        return BACKEND

    @property
    def group_name(self) -> Any:
        return dist.distributed_c10d._world.pg_names[self]

    def _gather(self, call: str, tensor: torch.Tensor) -> dict[int, torch.Tensor]:
        payloads = self.workers.gather_bytes(f"{call} of {describe(tensor.reshape(-1))}", bytes(host_bytes(tensor)))
        return {rank: from_bytes(payload, tensor) for rank, payload in payloads.items()}

    def _reduce(self, call: str, tensor: torch.Tensor, opts: Any) -> torch.Tensor:
        op = dist.ReduceOp.SUM if opts is None else opts.reduceOp
        name = next((name for name in REDUCTIONS if op == getattr(dist.ReduceOp, name)), None)
        if name is None:
            refuse("ReduceOp.PREMUL_SUM", "Multiply the tensor, and use ReduceOp.SUM.")
        tensors = list(self._gather(f"{call} ({name})", tensor).values())
        total = reduce(REDUCTIONS[name], tensors)
        return total / len(tensors) if name == "AVG" else total

    def _gather_into(self, call: str, outputs: Tensors, tensor: torch.Tensor) -> None:
        payloads = self.workers.gather_bytes(f"{call} of {tensor.dtype}", bytes(host_bytes(tensor)))
        for rank, output in enumerate(outputs):
            if len(payload := payloads.get(rank, payloads[min(payloads)])) != output.nbytes:
                raise ConfigError(f"{call}: Worker {rank} sent {len(payload)} bytes for a {describe(output)} output.")
            load_all([output], payload)

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Any:
        for tensor in tensors:
            tensor.data.copy_(self._reduce("all_reduce", tensor, opts))
        return _completed(tensors)

    allreduce_coalesced = allreduce

    def reduce(self, tensors: Tensors, opts: Any) -> Any:
        for tensor in tensors:
            total = self._reduce(f"reduce to rank {opts.rootRank}", tensor, opts)
            if self.workers.rank == opts.rootRank:
                tensor.data.copy_(total)
        return _completed(tensors)

    def broadcast(self, tensors: Tensors, opts: Any) -> Any:
        for tensor in tensors:
            call = f"broadcast of {describe(tensor.reshape(-1))}"
            payload = bytes(host_bytes(tensor)) if self.workers.rank == opts.rootRank else b""
            load_all([tensor], self.workers.broadcast_bytes(call, payload, opts.rootRank))
        return _completed(tensors)

    def allgather(self, outputs: Sequence[Tensors], tensors: Tensors, opts: Any = None) -> Any:
        for places, tensor in zip(outputs, tensors, strict=True):
            self._gather_into("all_gather", places, tensor)
        return _completed(outputs)

    def all_gather_single(self, output: torch.Tensor, tensor: torch.Tensor, opts: Any = None) -> Any:
        self._gather_into("all_gather", output.view(self.workers.size, tensor.numel()).unbind(), tensor)
        return _completed([output])

    _allgather_base = all_gather_single  # its name in older versions of PyTorch

    def gather(self, outputs: Sequence[Tensors], tensors: Tensors, opts: Any) -> Any:
        self._gather_into(f"gather to rank {opts.rootRank}", outputs[0] if outputs else [], tensors[0])
        return _completed(outputs)

    def scatter(self, outputs: Tensors, tensors: Sequence[Tensors], opts: Any) -> Any:
        (output,), rank = outputs, self.workers.rank
        payload = b"".join(map(host_bytes, tensors[0])) if rank == opts.rootRank else b""
        data = self.workers.broadcast_bytes(f"scatter of {describe(output.reshape(-1))}", payload, opts.rootRank)
        load_all(outputs, data[rank * output.nbytes : (rank + 1) * output.nbytes])
        return _completed(outputs)

    def reduce_scatter(self, outputs: Tensors, tensors: Sequence[Tensors], opts: Any = None) -> Any:
        for output, parts in zip(outputs, tensors, strict=True):
            total = self._reduce("reduce_scatter", torch.cat([part.reshape(-1) for part in parts]), opts)
            output.data.copy_(total.split([part.numel() for part in parts])[self.workers.rank].view_as(output))
        return _completed(outputs)

    def reduce_scatter_single(self, output: torch.Tensor, tensor: torch.Tensor, opts: Any = None) -> Any:
        return self.reduce_scatter([output], [tensor.reshape(self.workers.size, output.numel()).unbind()], opts)

    _reduce_scatter_base = reduce_scatter_single  # its name in older versions of PyTorch

    def alltoall(self, outputs: Tensors, tensors: Tensors, opts: Any = None) -> Any:
        for rank, tensor in enumerate(tensors):
            self._gather_into(f"all_to_all to rank {rank}", outputs if rank == self.workers.rank else [], tensor)
        return _completed(outputs)

    def all_to_all_single(
        self,
        output: torch.Tensor,
        tensor: torch.Tensor,
        output_sizes: list[int],
        input_sizes: list[int],
        opts: Any = None,
    ) -> Any:
        def split(whole: torch.Tensor, sizes: list[int]) -> Tensors:
            return list(whole.split(sizes or [len(whole) // self.workers.size] * self.workers.size))

        return self.alltoall(split(output, output_sizes), split(tensor, input_sizes))

    alltoall_base = all_to_all_single  # its name in older versions of PyTorch

    def barrier(self, opts: Any = None) -> Any:
        self.workers.barrier()
        return _completed([])

    def send(self, *args: Any) -> NoReturn:
        refuse("Point-to-point communication (send, recv)", "Use a collective, or ps.torch.Pipeline.")

    recv = recv_anysource = send
