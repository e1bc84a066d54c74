"""The replacement for `torch.nn.parallel.DistributedDataParallel`."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any, NoReturn, Self

import torch
from torch._compile import _disable_dynamo
from torch._utils import _get_device_index
from torch.distributed.utils import _to_kwargs

from ps.client.client import Client
from ps.errors import ConfigError
from ps.torch.ddp.group import worker_group
from ps.torch.ddp.process_group import PsProcessGroup, refuse
from ps.torch.ddp.replica import ModelReplica, replicas
from ps.torch.numpy_bridge import unwrap_compiled

TorchDdp = torch.nn.parallel.DistributedDataParallel
TORCH_SIGNATURE = inspect.signature(TorchDdp.__init__)
UNSUPPORTED_ARGUMENTS = {
    "mixed_precision": "Use torch.autocast.",
    "device_mesh": "Remove it. All workers form one data-parallel group.",
}


class DistributedDataParallel(TorchDdp):
    """A model wrapper with the interface of PyTorch's, which trains through the parameter servers with any optimizer.

    Under `bsp`, each gradient is the mean over the workers when `backward` returns, as with PyTorch's. Under other
    consistency models, each worker's optimizers step on its own gradients, and the resulting change is exchanged.

    All workers start from the lowest rank's model. The script resumes from its own checkpoints. A training forward pass
    raises `StoppedError` once the job has been stopped.

    Args:
        module: The model.
        *args: The arguments of PyTorch's class. Those that tune its buckets have no effect, and unused parameters are
            always allowed.
        client: The client from `ps.connect()`. By default, that of `init_process_group` or `psctl torchrun`.

    Raises:
        ConfigError: There is no client, an argument or run option is not supported, or the workers' models differ.
    """

    def __init__(self, module: torch.nn.Module, *args: Any, client: Client | None = None, **kwargs: Any) -> None:
        torch.nn.Module.__init__(self)
        given = TORCH_SIGNATURE.bind(self, module, *args, **kwargs).arguments
        for name, remedy in UNSUPPORTED_ARGUMENTS.items():
            if given.get(name) is not None:
                refuse(f"DistributedDataParallel({name}=...)", remedy)
        if client is None and (PsProcessGroup.default is None or not torch.distributed.is_initialized()):
            raise ConfigError("DistributedDataParallel: Call init_process_group first, or pass client=.")
        group = PsProcessGroup.default if client is None else worker_group(client)
        assert group is not None
        if any(map(torch.nn.parameter.is_lazy, module.parameters())):
            raise ConfigError("DistributedDataParallel: The model has lazy parameters. Run one batch through it first.")
        self.module = module
        self.process_group: Any = torch.distributed.group.WORLD if client is None else None
        self.device = next(module.parameters(), torch.empty(0)).device
        self.device_type = self.device.type
        self.device_ids = None if self.device_type == "cpu" else given.get("device_ids") or None
        self.output_device, self.dim = given.get("output_device"), given.get("dim", 0)
        self.find_unused_parameters = given.get("find_unused_parameters", False)
        self.gradient_as_bucket_view = given.get("gradient_as_bucket_view", False)
        self.static_graph = given.get("static_graph", False)
        self.parameters_to_ignore = set(getattr(unwrap_compiled(module), "_ddp_params_and_buffers_to_ignore", ()))
        self.require_backward_grad_sync = self.require_forward_param_sync = True
        syncs_buffers = given.get("forward_sync_buffers")
        self.broadcast_buffers = given.get("broadcast_buffers") is not False if syncs_buffers is None else syncs_buffers
        if given.get("init_sync", True):
            tensors = self._own(unwrap_compiled(module).named_parameters())
            has_buffers = given.get("broadcast_buffers") is not False or syncs_buffers is not None
            group.synchronize("DistributedDataParallel", tensors + self._buffers_to_sync() * has_buffers)
        self._replica: ModelReplica | None = replicas(group.client).wrap(module, self.parameters_to_ignore)
        self.reducer = _Reducer(self._replica)  # type: ignore[assignment]

    def _own(self, named: Any) -> list[torch.Tensor]:
        return [tensor for name, tensor in named if name not in self.parameters_to_ignore]

    def _buffers_to_sync(self) -> list[torch.Tensor]:
        return self._own(unwrap_compiled(self.module).named_buffers())

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Run the model, and prepare to synchronize the next backward pass unless `no_sync` is in effect."""
        self._run_eagerly(self._before_forward)
        if self.device_ids and len(inputs) + len(kwargs):
            device = self.device_ids[0]
            target = torch.device(self.device_type, _get_device_index(device, optional=True))
            (inputs,), (kwargs,) = _to_kwargs(inputs, kwargs, target, False)
        output = self.module(*inputs, **kwargs)
        self._run_eagerly(self._after_forward, output)
        return output

    @staticmethod
    @_disable_dynamo  # imports the compiler only on first use
    def _run_eagerly(function: Any, *args: Any) -> None:
        function(*args)

    def _before_forward(self) -> None:
        if (replica := self._replica) is None:
            return
        if torch.is_grad_enabled() and not replica.group.client._closed:
            replica.before_training_forward()
        is_due = replica.group.averages_gradients and self.broadcast_buffers and self.require_forward_param_sync
        if is_due and not replica.group.client._closed and (buffers := self._buffers_to_sync()):
            replica.broadcast_buffers(buffers)

    def _after_forward(self, output: Any) -> None:
        self.require_forward_param_sync = torch.is_grad_enabled() and self.require_backward_grad_sync
        if (replica := self._replica) is None:
            if torch.is_grad_enabled() and self.training and any(p.requires_grad for p in self.parameters()):
                refuse("Training a copy of DistributedDataParallel", "Wrap the copy of its module instead.")
        elif self.require_forward_param_sync or (torch.is_grad_enabled() and not replica.group.averages_gradients):
            replica.watcher.arm(output)

    def train(self, mode: bool = True) -> Self:
        """Set the model's training mode."""
        return torch.nn.Module.train(self, mode)

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | dict.fromkeys(("_replica", "reducer", "process_group"))

    def __setstate__(self, state: dict[str, Any]) -> None:
        torch.nn.Module.__setstate__(self, state)

    def register_comm_hook(self, state: object, hook: Any) -> NoReturn:
        """Raise ConfigError, because gradients are compressed by the run's codec."""
        refuse("A DDP communication hook", "Use --compression, such as bf16, int8 or powersgd.")

    def _register_builtin_comm_hook(self, comm_hook_type: Any) -> NoReturn:
        self.register_comm_hook(None, comm_hook_type)

    def join(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raise ConfigError, because all workers must take the same number of steps."""
        refuse("Join, for uneven inputs,", "Give all workers the same number of batches, as DistributedSampler does.")

    join_hook = join
    _join_config = None  # so that `Join` gets as far as `join_hook`

    def _set_static_graph(self) -> None:
        self.static_graph = True

    def _get_ddp_logging_data(self) -> dict[str, Any]:
        return {}


class _Reducer:
    """The part of PyTorch's reducer that Lightning calls under manual optimization."""

    def __init__(self, replica: ModelReplica) -> None:
        self._replica = replica

    def _rebuild_buckets(self) -> bool:
        return False

    def prepare_for_backward(self, outputs: Sequence[torch.Tensor]) -> None:
        self._replica.watcher.arm(outputs)
