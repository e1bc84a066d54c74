"""PyTorch integration: a drop-in for `DistributedDataParallel`, and a wrapper for optimizers that servers can run."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from ps.torch.embedding import Embedding, EmbeddingBag
from ps.torch.optimizer import DistributedOptimizer
from ps.torch.pipeline import Pipeline
from ps.torch.sampler import DistributedSampler

if TYPE_CHECKING:
    from ps.torch.ddp.module import DistributedDataParallel
    from ps.torch.ddp.process_group import init_process_group

__all__ = [
    "DistributedDataParallel",
    "DistributedOptimizer",
    "DistributedSampler",
    "Embedding",
    "EmbeddingBag",
    "Pipeline",
    "init_process_group",
]
_DROP_IN_MODULES = {"DistributedDataParallel": "module", "init_process_group": "process_group"}


def __getattr__(name: str) -> Any:
    """Import the drop-in on first use, because some builds of PyTorch lack `torch.distributed`."""
    if name not in _DROP_IN_MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"ps.torch.ddp.{_DROP_IN_MODULES[name]}"), name)
