"""PyTorch integration: wrap an optimizer in `ps.torch.DistributedOptimizer` and keep the training loop unchanged."""

from ps.torch.embedding import Embedding, EmbeddingBag
from ps.torch.optimizer import DistributedOptimizer
from ps.torch.pipeline import Pipeline
from ps.torch.sampler import DistributedSampler

__all__ = ["DistributedOptimizer", "DistributedSampler", "Embedding", "EmbeddingBag", "Pipeline"]
