"""Sending the changes that a script's optimizers make to their parameters, under any model other than `bsp`.

Under `ssp` and `async`, each step is pushed as a gradient for `sgd:lr=1`. With local steps, the client accumulates it.
The weights with which the script starts, and those that it loads with `load_state_dict`, replace the servers'.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

import numpy as np
import torch

from ps.client.client import Client
from ps.errors import ConfigError
from ps.torch.ddp.group import WorkerGroup, worker_group
from ps.torch.ddp.optimizer_steps import OverflowWatcher, parameter_ids, watch_steps
from ps.torch.numpy_bridge import ParameterMirror
from ps.torch.write_detection import is_unchanged, record_digests
from ps.types import Array


@dataclass(eq=False)
class ExchangedModel:
    """The trained parameters of one model, and the progress of its current step.

    Attributes:
        baseline: Without local steps, the values of the last pull.
        stepped: The ids of the parameters that an optimizer has updated since the last exchange.
        has_forward, has_gradient: A forward pass has begun, or a backward pass has ended, since then.
        is_outdated: Another model's step has ended a round in the middle of this one's, which has yet to load it.
        loads: The number of `load_state_dict` calls since the last training forward pass.
        has_started: There has been a training forward pass.
        unseen_updates: How often the weights have changed before any optimizer has stepped them, or -1 once one has.
    """

    mirrors: dict[str, ParameterMirror]
    ids: set[int]
    overflows: OverflowWatcher
    baseline: dict[str, Array] = field(default_factory=dict)
    stepped: set[int] = field(default_factory=set)
    has_forward: bool = False
    has_gradient: bool = False
    is_outdated: bool = False
    loads: int = 0
    has_started: bool = False
    unseen_updates: int = 0


class UpdateExchange:
    """The exchange of all of a worker's models. One step of one model is a clock, however many optimizers it has."""

    def __init__(self, group: WorkerGroup) -> None:
        self._group, self._models = group, list[ExchangedModel]()
        self._steps_locally = group.client.config.model().cadence.carries == "delta"
        group.before_collective = self._before_collective
        group.client._replicas.append(self)
        watch_steps(self._before_step, before=True)
        watch_steps(self._after_step)

    def add(self, parameters: Mapping[str, torch.nn.Parameter]) -> ExchangedModel:
        """Register a model whose parameters are equal on all workers. This is a collective call."""
        client = self._group.client
        mirrors = {name: ParameterMirror(name, parameter) for name, parameter in parameters.items()}
        values = {name: mirror.read() for name, mirror in mirrors.items()}
        client.register(values, optimizer="" if self._steps_locally else "sgd:lr=1")
        model = ExchangedModel(mirrors, set(map(id, parameters.values())), OverflowWatcher(parameters.values()))
        self._models.append(model)
        self._note_loaded(model)
        return model

    # ---- the script's step ------------------------------------------------------------------------------------------

    def before_forward(self, model: ExchangedModel) -> None:
        """Finish the previous step if necessary, and bring the model and the servers into agreement."""
        self.flush()
        if model.loads or not model.has_started:
            self._adopt_script_weights(model)
        elif model.is_outdated:
            self._pull(model)
        elif model.has_gradient and model.unseen_updates >= 0:
            self._check_for_unseen_update(model)
        model.has_forward = True

    def _check_for_unseen_update(self, model: ExchangedModel) -> None:
        """Refuse a script whose steps the hooks miss. SAM changes the weights once before its first step."""
        if not all(map(is_unchanged, model.mirrors.values())):
            model.unseen_updates += 1
            record_digests(model.mirrors.values())
        if model.unseen_updates > 1:
            raise ConfigError(
                "The script updates its weights by hand or from master copies, so they cannot be exchanged under "
                f"{self._group.client.config.consistency}. Give them to a torch.optim.Optimizer, or use bsp."
            )

    def _before_collective(self) -> None:
        self.flush()
        for model in self._models:
            if model.is_outdated:
                self._pull(model)

    def after_backward(self, model: ExchangedModel) -> None:
        """Note that a step has begun."""
        model.has_gradient = True
        model.overflows.after_backward()

    def _before_step(self, optimizer: torch.optim.Optimizer) -> None:
        for model in self._models:
            if model.is_outdated and not model.ids.isdisjoint(parameter_ids(optimizer)):
                self._pull(model)

    def _after_step(self, optimizer: torch.optim.Optimizer) -> None:
        for model in self._models:
            if model.has_gradient and (ids := model.ids & parameter_ids(optimizer)):
                model.stepped, model.unseen_updates = model.stepped | ids, -1
                parameters = (mirror.parameter for mirror in model.mirrors.values())
                if all(id(parameter) in model.stepped or parameter.grad is None for parameter in parameters):
                    self._exchange(model)

    def flush(self) -> None:
        """End the steps that have left some parameters out, and those that a loss scaler has skipped."""
        for model in self._models:
            if model.stepped or model.overflows.has_skipped_step:
                self._exchange(model)

    def _exchange(self, model: ExchangedModel) -> None:
        client = self._group.client
        if model.is_outdated:  # only if no optimizer has stepped
            self._pull(model)
        model.stepped, model.has_forward, model.has_gradient = set(), False, False
        model.overflows.reset()
        if client._closed:
            return
        values = {name: mirror.read() for name, mirror in model.mirrors.items()}
        if not self._steps_locally:
            for name, baseline in model.baseline.items():
                np.subtract(baseline, values[name], out=baseline)
            client.push_pull(model.baseline, names=list(values), out=values)
            self._load(model)
            return
        is_finite, ends_round = client.step_to(values), client.fetches_next
        client.tick()
        if ends_round:
            self._pull_all()
        elif not is_finite:
            self._pull(model)
        else:
            record_digests(model.mirrors.values())

    def _pull_all(self) -> None:
        """Load a round's result, but not into a model whose backward pass may still need its current weights."""
        for model in self._models:
            if model.has_forward:
                model.is_outdated = True
            elif model.has_started and not model.loads:
                self._pull(model)

    def _pull(self, model: ExchangedModel) -> None:
        self._group.client.pull(list(model.mirrors), out={name: m.array for name, m in model.mirrors.items()})
        self._load(model)

    def _load(self, model: ExchangedModel) -> None:
        for mirror in model.mirrors.values():
            mirror.load()
        self._note_loaded(model)

    def _note_loaded(self, model: ExchangedModel) -> None:
        model.is_outdated = False
        record_digests(model.mirrors.values())
        for name, mirror in () if self._steps_locally else model.mirrors.items():
            if name not in model.baseline:
                model.baseline[name] = np.empty(mirror.array.shape, _server_dtype(mirror.array))
            np.copyto(model.baseline[name], mirror.array)

    # ---- barriers and the end of training ---------------------------------------------------------------------------

    def refreshable(self, is_final: bool) -> list[str]:
        """Return the names of the parameters that the script has not changed since its last step."""
        models = (model for model in self._models if model.has_started)
        return [name for model in models for name, mirror in model.mirrors.items() if is_unchanged(mirror)]

    def refresh(self, values: Mapping[str, Array]) -> None:
        """Overwrite the named parameters with the servers' values."""
        for model in self._models:
            for name in values.keys() & model.mirrors.keys():
                mirror = model.mirrors[name]
                np.copyto(mirror.array, values[name])
                mirror.load()
                record_digests([mirror])
                if name in model.baseline:
                    np.copyto(model.baseline[name], values[name])

    # ---- the script's own checkpoints -------------------------------------------------------------------------------

    def _adopt_script_weights(self, model: ExchangedModel) -> None:
        """Replace the servers' values with the lowest rank's, if the script has loaded others than it trained."""
        client, is_first = self._group.client, not model.has_started
        is_changed = not all(map(is_unchanged, model.mirrors.values()))
        # One rank alone may load averaged weights for an evaluation, and then load its own again.
        is_swapped_back = model.loads > 1 and not (is_first or is_changed)
        model.has_started, model.loads = True, 0
        if is_swapped_back:
            return
        differs_from_servers = is_changed or (is_first and client._worker.start_clock > 0)
        call = "forward" if is_first else "forward after load_state_dict"
        votes = self._group.gather_bytes(call, b"overwrite" if differs_from_servers else b"")
        if any(votes.values()):
            with client.lock:
                self._overwrite(model, root=min(votes))

    def _overwrite(self, model: ExchangedModel, root: int) -> None:
        """End the open rounds on all workers, and then write the values in a round that has no other update."""
        group, client = self._group, self._group.client
        worker, round_clocks = client._worker, client._worker.session.cadence.push_every
        values = {name: mirror.read() for name, mirror in model.mirrors.items()}
        worker.finish(math.inf)
        worker.settle("load_state_dict", math.inf)
        latest = max(map(int, group.gather_bytes("load_state_dict", b"%d" % worker.session.clock).values()))
        # Fragments end their rounds at different clocks, so one whole round passes before the write and one after it.
        write_clock = math.ceil(latest / round_clocks) * round_clocks + round_clocks
        while worker.session.clock < write_clock + round_clocks:
            if worker.session.clock == write_clock and group.rank == root:
                worker.overrides.write({name: array.astype(_server_dtype(array)) for name, array in values.items()})
                worker.overrides.send(math.inf)
            client.tick()
        worker.finish(math.inf)
        worker.settle("load_state_dict", math.inf)
        group.gather_bytes("load_state_dict", b"")
        for name, array in worker.pull_final(list(values), math.inf).items():
            np.copyto(values[name], array)
        self._load(model)
        if self._steps_locally:  # the other models' rounds have ended too
            self._pull_all()


def _server_dtype(array: Array) -> np.dtype[np.floating]:
    return np.promote_types(array.dtype, np.float32)


_EXCHANGES: WeakKeyDictionary[Client, UpdateExchange] = WeakKeyDictionary()


def update_exchange(client: Client) -> UpdateExchange:
    """Return the exchange of the worker that owns `client`, creating it on first use."""
    if client not in _EXCHANGES:
        _EXCHANGES[client] = UpdateExchange(worker_group(client))
    return _EXCHANGES[client]
