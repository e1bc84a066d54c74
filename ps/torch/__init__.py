"""PyTorch integration: wrap an optimizer in `ps.torch.DistributedOptimizer` and keep the training loop unchanged."""

from ps.torch.embedding import Embedding, EmbeddingBag
from ps.torch.optimizer import DistributedOptimizer
from ps.torch.pipeline import Pipeline

__all__ = ["DistributedOptimizer", "Embedding", "EmbeddingBag", "Pipeline"]
