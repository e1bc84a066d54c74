"""JAX integration: `ps.jax.DistributedOptimizer` synchronizes a pytree of parameters across workers."""

from ps.jax.optimizer import DistributedOptimizer

__all__ = ["DistributedOptimizer"]
