"""The state of a worker's PyTorch models that the servers do not hold, and protection from a script's setup code."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator, Mapping
from typing import Any
from weakref import WeakKeyDictionary, ref

import numpy as np
import torch

from ps.checkpoint.worker_state_keys import MODEL_BUFFERS, MODEL_UNTRAINED
from ps.client.client import Client
from ps.client.state_entry import StateEntry, StepPoint
from ps.client.state_restore import OVERWRITE_REMEDY
from ps.errors import ConfigError
from ps.torch.checkpoint_state import from_plain, to_plain
from ps.torch.model_refresh import torch_replica
from ps.torch.numpy_bridge import ParameterMirror, from_array, to_array, unwrap_compiled
from ps.torch.write_detection import digest, is_unchanged, record_baseline
from ps.types import Array

log = logging.getLogger("ps")

WRITES = "ps.torch.writes"  # trained parameters that the script has changed since the last step, as by clipping
EXTRA_STATE = "_extra_state"  # the key under which `state_dict` stores a module's `get_extra_state()`
NAMES_SHOWN = 5


class ModelState:
    """The buffers, tied names and script-written parameters of all models that one worker has wrapped."""

    def __init__(self, client: Client) -> None:
        self._client = ref(client)  # the client owns this object through its registered state
        self._models: list[tuple[str, torch.nn.Module]] = []  # with the prefix of their names
        self._mirrors: dict[str, ParameterMirror] = {}  # all registered parameters, trained or not
        self._saved: dict[str, Any] = {}  # restored entries, until setup has ended
        self._buffer_digests: dict[str, int] = {}  # as restored when each model was wrapped
        self._is_group = self._is_compiled = self._has_reverted = False
        self._hook: torch.utils.hooks.RemovableHandle | None = None
        self._register(MODEL_BUFFERS, self._get_buffers, replicated=True)
        self._register(
            MODEL_UNTRAINED, lambda: self._get_written(trained=False), replicated=True, cost=self._untrained_bytes
        )
        self._register(WRITES, lambda: self._get_written(trained=True), is_internal=True)
        client._setup_observers.append(self)
        client._watch_forward = lambda is_on: self._watch_forward() if is_on else self._stop_watching()

    @property
    def client(self) -> Client:
        client = self._client()
        assert client is not None
        return client

    def _register(self, name: str, get: Any, **options: Any) -> None:
        def load(entry: Mapping[str, Any]) -> None:
            if self.client.is_resuming:
                self._saved[name] = entry
            else:
                self._apply(name, entry)

        self.client._register_entry(name, StateEntry(get, load, moves_behind=True, **options))

    def add_model(self, model: torch.nn.Module, mirrors: Mapping[str, ParameterMirror], is_group: bool) -> None:
        """Track a model and its parameters, given by their run-wide names, and restore its saved state."""
        module, new = unwrap_compiled(model), {n: m for n, m in mirrors.items() if n not in self._mirrors}
        self._mirrors |= new
        self._is_group, self._is_compiled = self._is_group or is_group, self._is_compiled or module is not model
        if any(module is other for _, known in self._models for other in known.modules()):
            return
        own_names = {id(parameter): name for name, parameter in module.named_parameters()}
        prefix = next((name.removesuffix(own_names[id(mirror.parameter)]) for name, mirror in new.items()), "")
        self._models.append((prefix, module))
        if self.client._restorer is not None:
            self._apply(MODEL_BUFFERS, self._saved.get(MODEL_BUFFERS, {}), prefix)
            self._buffer_digests |= {n: d for n, d in self._digest_buffers().items() if n not in self._buffer_digests}
            self._watch_forward()

    # ---- capturing --------------------------------------------------------------------------------------------------

    def _items(self) -> Iterator[tuple[str, torch.nn.Module, str, Any]]:
        """Yield the run-wide name, model, key and value of each entry of the models' state dicts."""
        for prefix, model in self._models:
            for key, value in model.state_dict(keep_vars=True).items():
                yield prefix + key, model, key, value

    def _get_buffers(self) -> dict[str, Any]:
        names = {id(mirror.parameter): name for name, mirror in self._mirrors.items()}
        entry: dict[str, Any] = {"arrays": {}, "aliases": {}, "objects": {}}
        for name, _, _, value in self._items():
            if id(value) in names:
                entry["aliases"] |= {} if names[id(value)] == name else {name: names[id(value)]}
            elif (array := to_host(value)) is not None:
                entry["arrays"][name] = array
            else:
                try:
                    entry["objects"][name] = to_plain(value, name)
                except (ConfigError, TypeError):  # such as a quantized layer's packed weights, which do not train
                    log.debug("The model state %s cannot be saved.", name)
        return entry

    def _get_written(self, trained: bool) -> dict[str, Any]:
        mirrors = self._written(trained).items()
        return {"arrays": {name: array for name, m in mirrors if (array := to_host(m.parameter)) is not None}}

    def _written(self, trained: bool) -> dict[str, ParameterMirror]:
        """Return the trained or the untrained parameters that differ from the values that the servers gave them."""
        names = torch_replica(self.client).mirrors
        return {n: m for n, m in self._mirrors.items() if (n in names) == trained and not is_unchanged(m)}

    def _untrained_bytes(self) -> int:
        trained = torch_replica(self.client).mirrors
        return sum(mirror.parameter.nbytes for name, mirror in self._mirrors.items() if name not in trained)

    def _digest_buffers(self) -> dict[str, int]:
        return {name: digest(array) for name, array in self._get_buffers()["arrays"].items()}

    # ---- restoring --------------------------------------------------------------------------------------------------

    def _apply(self, entry_name: str, entry: Mapping[str, Any], prefix: str = "") -> None:
        """Load the saved tensors that the models have. With `prefix`, only those of the model that it names."""
        saved = {name: from_array(np.array(array)) for name, array in entry.get("arrays", {}).items()}
        saved |= {name: from_plain(value) for name, value in entry.get("objects", {}).items()}
        if entry_name != MODEL_BUFFERS:
            for name in saved.keys() & self._mirrors.keys():
                self._mirrors[name].parameter.data.copy_(saved[name])
            return
        for name, model, key, current in self._items() if saved else ():
            if name in saved and name.startswith(prefix):
                _load_buffer(model, key, current, saved[name])

    def on_setup(self, point: StepPoint, is_restore: bool) -> None:
        """Undo the setup code's writes, and apply the saved state."""
        if point >= StepPoint.FORWARD:
            self._stop_watching()
        if not is_restore or (self._is_group and point is not StepPoint.UPDATE):
            return
        is_first = point <= StepPoint.BATCH or not self._has_reverted
        written = self._written(trained=True) if is_first or WRITES in self._saved else {}
        if is_first and MODEL_UNTRAINED in self._saved:
            written |= self._written(trained=False)
        self._has_reverted = True
        before = {name: digest(mirror.read()) for name, mirror in written.items()}
        changed = [n for n, d in self._digest_buffers().items() if d != self._buffer_digests.get(n, d)]
        self._revert(written)
        for name, entry in self._saved.items():
            self._apply(name, entry)
        discarded = [name for name, mirror in written.items() if digest(mirror.read()) != before[name]]
        if point <= StepPoint.BATCH and MODEL_BUFFERS in self._saved:  # later, the forward pass has changed them
            discarded += changed
        self._buffer_digests = self._digest_buffers()
        if discarded:
            self._report(discarded)

    def _revert(self, mirrors: Mapping[str, ParameterMirror]) -> None:
        if mirrors:
            self.client.pull(list(mirrors), out={name: mirror.array for name, mirror in mirrors.items()})
            for mirror in mirrors.values():
                mirror.load()
            record_baseline(mirrors.values())

    def _report(self, names: list[str]) -> None:
        listed = ", ".join(names[:NAMES_SHOWN]) + (f" and {len(names) - NAMES_SHOWN} more" * (len(names) > NAMES_SHOWN))
        if self._is_group:
            raise ConfigError(
                f"The setup code changed {listed} after the optimizer was wrapped, and a process group cannot undo "
                "that when it continues a job. Load weights before creating ps.torch.DistributedOptimizer."
            )
        log.warning(
            "worker %d: Discarded the setup code's writes to %s, because training continues at clock %d. %s",
            self.client.rank, listed, self.client.clock, OVERWRITE_REMEDY,
        )  # fmt: skip

    def end_setup(self) -> None:
        """Release the saved state."""
        self._saved.clear()
        self._stop_watching()

    # ---- the forward pass -------------------------------------------------------------------------------------------

    def _watch_forward(self) -> None:
        """Report the next training forward pass. The hook is global, so that a copied or saved model lacks it."""
        if self._hook is not None or self._is_compiled or self._is_group:
            return
        thread = threading.get_ident()

        def on_forward(module: torch.nn.Module, _: Any) -> None:
            if torch.compiler.is_compiling() or not torch.is_grad_enabled() or threading.get_ident() != thread:
                return
            if any(module is other for _, model in self._models for other in model.modules()):
                self._stop_watching()
                if (client := self._client()) is not None and not (client._closed or client._worker.datasets):
                    client._reach(StepPoint.FORWARD)

        self._hook = torch.nn.modules.module.register_module_forward_pre_hook(on_forward)

    def _stop_watching(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None


def to_host(value: Any) -> Array | None:
    """Return a copy of a dense tensor as an array, or None for anything else."""
    if not isinstance(value, torch.Tensor) or value.layout != torch.strided or value.is_meta or value.is_complex():
        return None
    try:
        return to_array(value.detach().to("cpu", copy=True).contiguous())
    except TypeError:  # a dtype that NumPy lacks
        return None


def _load_buffer(model: torch.nn.Module, key: str, current: Any, saved: Any) -> None:
    path, _, attribute = key.rpartition(".")
    if attribute == EXTRA_STATE:
        model.get_submodule(path).set_extra_state(saved)
    elif isinstance(current, torch.Tensor) and current.shape == saved.shape:
        current.data.copy_(saved)  # bypasses the version counter, because a backward pass may be under way
    elif isinstance(current, torch.Tensor):  # such as an observer's statistics, which its first batch sizes
        current.data = saved.to(current.device)


_MODEL_STATES: WeakKeyDictionary[Client, ref[ModelState]] = WeakKeyDictionary()


def model_state(client: Client) -> ModelState:
    """Return the model state of the worker that owns `client`, creating it on first use."""
    state = _MODEL_STATES[client]() if client in _MODEL_STATES else None
    if state is None:
        state = ModelState(client)
        _MODEL_STATES[client] = ref(state)
    return state
