"""One worker's copy of a model that the drop-in trains: its synchronization, and what `--save` needs of it."""

from __future__ import annotations

import logging
import sys
from collections.abc import Collection, Mapping
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import msgpack
import torch

from ps.checkpoint.worker_state_keys import MODEL_REPLICA
from ps.client.client import Client
from ps.client.state_entry import StateEntry, StepPoint
from ps.errors import ConfigError
from ps.torch.buffers_and_untrained_state import to_host
from ps.torch.ddp.backward_end import BackwardWatcher
from ps.torch.ddp.gradient_exchange import GradientExchange
from ps.torch.ddp.group import WorkerGroup, describe, host_bytes, load_all, worker_group
from ps.torch.ddp.optimizer_steps import parameter_ids, watch_steps
from ps.torch.ddp.update_exchange import update_exchange
from ps.torch.numpy_bridge import unwrap_compiled

log = logging.getLogger("ps")


class ModelReplica:
    """The synchronization of one model with the other workers' copies. Creating it is a collective call.

    Args:
        prefix: Makes the model's names unique among the worker's models.
        trained: The parameters to synchronize, by their names in the model.
    """

    def __init__(
        self, group: WorkerGroup, module: torch.nn.Module, prefix: str, trained: Mapping[str, torch.nn.Parameter]
    ) -> None:
        self.group, self.module, self.prefix = group, module, prefix
        self.trained = {prefix + name: parameter for name, parameter in trained.items()}
        self.watcher = BackwardWatcher(trained.values(), self._after_backward)
        self._sent_buffers: list[torch.Tensor] = []  # copies of the buffers as they were last broadcast
        self._optimizers = WeakSet[torch.optim.Optimizer]()
        self._gradients: GradientExchange | None = None
        if group.averages_gradients:
            self._gradients = GradientExchange(group, self.trained)
            watch_steps(self._note_optimizer)
        else:
            self._updates = update_exchange(group.client)
            self._exchanged = self._updates.add(self.trained)
            module.register_load_state_dict_post_hook(_LoadHook(self._exchanged))

    def before_training_forward(self) -> None:
        """Prepare a step. Raise StoppedError if the job has stopped."""
        client = self.group.client
        if client._worker.start_clock and client._worker.datasets:
            raise ConfigError(
                "A resumed job would continue in the middle of its data, but DistributedDataParallel starts from the "
                "script's weights. Use torch's DistributedSampler and your own checkpoints, or DistributedOptimizer."
            )
        if self._gradients is None:
            self._updates.flush()
        self.group.check_running()
        if self._gradients is None:
            self._updates.before_forward(self._exchanged)
        elif self._gradients.has_diverged:
            self._repair()
        with client.lock:
            client._reach(StepPoint.FORWARD)

    def _after_backward(self) -> None:
        if self._gradients is None:
            self._updates.after_backward(self._exchanged)
        else:
            self._gradients.average()

    def _note_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        if optimizer not in self._optimizers and not parameter_ids(optimizer).isdisjoint(
            map(id, self.trained.values())
        ):
            self._optimizers.add(optimizer)

    def _repair(self) -> None:
        """Give all workers the lowest rank's parameters and optimizer state."""
        assert self._gradients is not None
        self._gradients.has_diverged = False
        optimizers = sorted(self._optimizers, key=lambda optimizer: type(optimizer).__name__)
        states = (optimizer.state.get(parameter, {}) for parameter in self.trained.values() for optimizer in optimizers)
        moments = [value for state in states for _, value in sorted(state.items()) if isinstance(value, torch.Tensor)]
        self.group.synchronize("resynchronizing the replicas", [*self.trained.values(), *moments])

    def broadcast_buffers(self, buffers: list[torch.Tensor]) -> None:
        """Give all workers the lowest rank's buffers. Only those that it has changed are sent."""
        if list(map(describe, buffers)) != list(map(describe, self._sent_buffers)):
            self._sent_buffers = []
        sent, group = self._sent_buffers, self.group
        changed = [
            i for i, buffer in enumerate(buffers) if not sent or not torch.equal(buffer, sent[i].to(buffer.device))
        ]
        is_root = group.rank == group.client._worker.chief
        payload = msgpack.packb([changed, b"".join(host_bytes(buffers[i]) for i in changed)]) if is_root else b""
        payloads = group.gather_bytes(f"the broadcast of {len(buffers)} buffers in forward", payload, senders=1)
        if not any(payloads.values()):  # the chief has just been dropped
            return
        received, data = msgpack.unpackb(next(filter(None, payloads.values())))
        if not sent:
            sent += [torch.empty_like(buffer) for buffer in buffers]
        load_all([sent[i] for i in received], data)
        for index in {*received, *changed}:
            buffers[index].data.copy_(sent[index])


class _LoadHook:
    """A hook that reports `load_state_dict`. A copied or pickled model gets one that does nothing and needs no `ps`."""

    def __init__(self, exchanged: Any) -> None:
        self._exchanged = exchanged

    def __call__(self, *_: Any) -> None:
        self._exchanged.loads += 1

    def __reduce__(self) -> Any:
        return getattr, ({}, "__setitem__")  # unpickles to a built-in that accepts the arguments and returns None


class Replicas:
    """All models that one worker has wrapped, and the entry that gives them to checkpoints, readers and `--save`."""

    def __init__(self, client: Client) -> None:
        self._group, self._replicas = worker_group(client), list[ModelReplica]()
        entry = StateEntry(self._state, lambda _: None, moves_behind=True, replicated=True, cost=self._cost)
        client._register_entry(MODEL_REPLICA, entry)
        if client._restorer is not None:
            client._restorer.uses_data = True  # the script decides where it continues
            if not client.rank:
                kept = "nothing" if self._group.averages_gradients else "only the state of the server optimizer"
                log.warning(
                    "Training continues from the script's own weights, as under torchrun. The ps checkpoint provides "
                    "%s. To start from its weights, export them with psctl checkpoints --export.", kept
                )  # fmt: skip

    def wrap(self, model: torch.nn.Module, ignored: Collection[str]) -> ModelReplica:
        """Return the replica of a model, which is new unless the same parameters have been wrapped before."""
        module = unwrap_compiled(model)
        trained = {name: p for name, p in module.named_parameters() if p.requires_grad and name not in ignored}
        if not trained:
            raise ConfigError("DistributedDataParallel: The model has no parameter that requires a gradient.")
        if complex_names := [name for name, parameter in trained.items() if parameter.is_complex()]:
            raise ConfigError(
                f"DistributedDataParallel: Parameter {complex_names[0]!r} is complex, which is not supported. Store "
                "real numbers, and use torch.view_as_complex in the forward pass."
            )
        ids = list(map(id, trained.values()))
        for replica in self._replicas:
            if list(map(id, replica.trained.values())) == ids:
                return replica
        known = {id(parameter) for replica in self._replicas for parameter in replica.trained.values()}
        if not (self._group.averages_gradients or known.isdisjoint(ids)):
            raise ConfigError(
                "DistributedDataParallel: Some of these parameters are in a model that was wrapped before, which only "
                "bsp allows. Wrap one module that contains all parameters that will ever be trained."
            )
        names = {replica.prefix + name for replica in self._replicas for name in replica.module.state_dict()}
        prefix = "" if names.isdisjoint(module.state_dict()) else f"model{len(self._replicas) + 1}."
        if prefix and not self._group.rank:
            log.warning("The script has wrapped another model. In --save, its names start with %r.", prefix)
        self._replicas.append(ModelReplica(self._group, module, prefix, trained))
        return self._replicas[-1]

    def _unregistered(self) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
        """Return the tensors that the servers do not hold, and the further names of those that they do."""
        tensors, aliases = {}, {}
        for replica in self._replicas:
            names = {} if self._group.averages_gradients else {id(p): name for name, p in replica.trained.items()}
            for key, value in replica.module.state_dict(keep_vars=True).items():
                name = replica.prefix + key
                if names.setdefault(id(value), name) != name:
                    aliases[name] = names[id(value)]
                elif isinstance(value, torch.Tensor) and (
                    self._group.averages_gradients or name not in replica.trained
                ):
                    tensors[name] = value
        return tensors, aliases

    def _cost(self) -> int:
        """Return the entry's size. Weights must never be published routinely, because a reader could get old ones."""
        if self._group.averages_gradients:
            return sys.maxsize
        return sum(tensor.nbytes for tensor in self._unregistered()[0].values())

    def _state(self) -> dict[str, Any]:
        client = self._group.client
        tensors, aliases = self._unregistered() if client.rank == client._worker.chief else ({}, {})
        arrays = {name: array for name, tensor in tensors.items() if (array := to_host(tensor)) is not None}
        pushing = client._sharing.pushing_clock
        return {"arrays": arrays, "aliases": aliases, "clock": int(client.clock if pushing is None else pushing)}


_REPLICAS: WeakKeyDictionary[Client, Replicas] = WeakKeyDictionary()


def replicas(client: Client) -> Replicas:
    """Return the models of the worker that owns `client`."""
    if client not in _REPLICAS:
        _REPLICAS[client] = Replicas(client)
    return _REPLICAS[client]
