"""The changes that `psctl torchrun` makes to libraries, once the script imports them. Importing them takes seconds."""

from __future__ import annotations

import importlib.abc
import importlib.util
import sys
from collections.abc import Callable, Mapping
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NoReturn

from ps.torch.ddp.process_group import refuse

Patches = Mapping[str, Mapping[str, Callable[..., Any]]]  # by module, then `function` or `Class.method`
SHARDING_REMEDY = "Every worker holds the whole model. Use DistributedDataParallel."


def _refusal(feature: str, remedy: str = SHARDING_REMEDY) -> Callable[..., NoReturn]:
    return lambda *args, **kwargs: refuse(feature, remedy)


REFUSALS: dict[str, dict[str, Callable[..., Any]]] = {
    "torch.distributed.fsdp": {
        "FullyShardedDataParallel.__init__": _refusal("FSDP"),
        "fully_shard": _refusal("FSDP (fully_shard)"),
    },
    "torch.distributed.device_mesh": {
        "DeviceMesh.__init__": _refusal("DeviceMesh, on which FSDP and tensor parallelism build,")
    },
    "torch.distributed.optim": {
        "ZeroRedundancyOptimizer.__init__": _refusal("ZeroRedundancyOptimizer", "Use its optimizer_class directly.")
    },
    "torch.distributed.rpc": {"init_rpc": _refusal("torch.distributed.rpc", "Use ps.torch.Pipeline or Embedding.")},
    "deepspeed": {"initialize": _refusal("DeepSpeed")},
}
# Before each step, Lightning broadcasts whether rank 0 has received SIGTERM, and has no setting to stop that. Each rank
# still checks its own signal, and `ps` tells the others.
WITHOUT_LOCKSTEP: dict[str, dict[str, Callable[..., Any]]] = {
    f"{package}.loops.training_epoch_loop": {"_TrainingEpochLoop._broadcast_sigterm_tensor": lambda self: None}
    for package in ("lightning.pytorch", "pytorch_lightning")
}


def patch_on_import(patches: Patches) -> None:
    """Patch the modules that are loaded, and the others when they are imported."""
    for name in patches.keys() & sys.modules.keys():
        _patch(sys.modules[name], patches[name])
    sys.meta_path.insert(0, _PatchingFinder(patches))


def _patch(module: ModuleType, replacements: Mapping[str, Callable[..., Any]]) -> None:
    for path, replacement in replacements.items():
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name, None) if class_name else module
        if owner is not None and hasattr(owner, name):  # other versions may lack it
            setattr(owner, name, replacement)


class _PatchingFinder(importlib.abc.MetaPathFinder):
    def __init__(self, patches: Patches) -> None:
        self._patches, self._searching = patches, set[str]()

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name not in self._patches or name in self._searching:
            return None
        self._searching.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching.remove(name)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                _patch(module, self._patches[name])

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec
