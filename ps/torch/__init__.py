"""PyTorch integration: a drop-in for `DistributedDataParallel`, and a wrapper for optimizers that servers can run."""

from ps.torch.ddp.module import DistributedDataParallel
from ps.torch.ddp.process_group import init_process_group
from ps.torch.embedding import Embedding, EmbeddingBag
from ps.torch.optimizer import DistributedOptimizer
from ps.torch.pipeline import Pipeline
from ps.torch.sampler import DistributedSampler

__all__ = [
    "DistributedDataParallel",
    "DistributedOptimizer",
    "DistributedSampler",
    "Embedding",
    "EmbeddingBag",
    "Pipeline",
    "init_process_group",
]
