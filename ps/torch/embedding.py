"""PyTorch embedding modules backed by dynamic tables on the servers."""

from __future__ import annotations

from copy import deepcopy
from typing import Any, Literal

import numpy as np
import torch

from ps.client.client import Client
from ps.errors import ConfigError
from ps.tables.worker_table_api import Rows, Table
from ps.torch.numpy_bridge import run_eagerly, to_array, unwrap_compiled


class Embedding(torch.nn.Module):
    """A replacement for `torch.nn.Embedding` that accepts any integer id and creates rows as they are trained.

    Each forward pass fetches its rows from the servers. Wrap the model in `ps.torch.DistributedOptimizer` first: it
    registers the table under the module's name in the model, and pushes the row gradients.

    Args:
        columns: The embedding dimension.
        init: The row initializer, as for `ps.Table`.
        buckets: The number of hash partitions, as for `ps.Table`.
        **more: Other `ps.Table` options, such as `admit` or `ttl`.
    """

    def __init__(self, columns: int, init: str = "normal:std=0.01", buckets: int = 32, **more: Any) -> None:
        super().__init__()
        self.table = Table(columns, init, buckets, **more)
        self._client: Client | None = None
        self._name = ""
        # (ids, gradients) since the last step. Pickled models contain this attribute name.
        self._found: list[tuple[Any, torch.Tensor]] = []

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        """Return the rows for `ids`, with shape `(*ids.shape, columns)`, on the same device as `ids`.

        Raises:
            ConfigError: The model has not been wrapped in a `DistributedOptimizer`, or the ids are not integers.
        """
        return self._lookup(ids)

    def extra_repr(self) -> str:
        return f"{self.table.columns}, init={self.table.init!r}"

    @run_eagerly
    def _lookup(self, ids: torch.Tensor) -> torch.Tensor:
        if self._client is None:
            raise ConfigError(
                f"{type(self).__name__} is not connected to the servers. Wrap the model in "
                "ps.torch.DistributedOptimizer before the first forward pass."
            )
        if not isinstance(ids, torch.Tensor):
            raise ConfigError(f"{type(self).__name__}: expected a tensor of ids, got {type(ids).__name__}")
        keys = to_array(ids.detach().to("cpu", copy=True))  # the caller may refill `ids` before the step
        rows = torch.from_numpy(self._client.pull([], rows={self._name: keys})[self._name]).to(ids.device)
        if torch.is_grad_enabled():
            pending = self._found

            def collect_gradient(rows: torch.Tensor) -> None:
                assert rows.grad is not None
                pending.append((keys, rows.grad.to("cpu", copy=True)))  # may alias the tensor passed to `backward`
                rows.grad = None  # otherwise a second `backward` would count this gradient again

            rows.requires_grad_().register_post_accumulate_grad_hook(collect_gradient)
            return rows.clone()  # autograd forbids in-place operations on a leaf
        return rows

    def attach(self, client: Client, name: str) -> None:
        """Connect the module to the registered table `name`."""
        self._client, self._name = client, name

    def forget(self) -> None:
        """Discard the row gradients accumulated since the last step."""
        self._found.clear()

    def take(self) -> Rows | None:
        """Return and clear the row gradients accumulated since the last step, or None if there are none."""
        if not self._found:
            return None
        ids = np.concatenate([keys.reshape(-1) for keys, _ in self._found])
        grads = [to_array(grad.contiguous()).reshape(-1, self.table.columns) for _, grad in self._found]
        self.forget()
        return Rows(ids, np.concatenate(grads))

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for `torch.save`, without the client or pending gradients."""
        return self.__dict__ | {"_client": None, "_found": []}

    def __deepcopy__(self, memo: dict[int, Any]) -> Embedding:
        """Return a copy that reads from the same table. Only the wrapped original trains the table."""
        memo[id(self)] = copy = type(self).__new__(type(self))
        copy.__dict__.update(deepcopy(self.__getstate__(), memo), _client=self._client)
        return copy


class EmbeddingBag(Embedding):
    """A replacement for `torch.nn.EmbeddingBag` backed by a dynamic table on the servers.

    Args:
        mode: How to reduce each bag: `sum`, `mean` or `max`. The other arguments are those of `Embedding`.
    """

    def __init__(
        self,
        columns: int,
        mode: Literal["sum", "mean", "max"] = "mean",
        init: str = "normal:std=0.01",
        buckets: int = 32,
        **more: Any,
    ) -> None:
        super().__init__(columns, init, buckets, **more)
        self.mode = mode

    def forward(
        self,
        ids: torch.Tensor,
        offsets: torch.Tensor | None = None,
        per_sample_weights: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Look up and reduce bags of ids, like `torch.nn.EmbeddingBag`.

        Args:
            ids: A (bags, ids per bag) matrix, or a flat tensor if `offsets` is given.
            offsets: The position in flat `ids` at which each bag starts.
            per_sample_weights: A weight for each id, for mode `sum`.
        """
        rows = self._lookup(ids).reshape(-1, self.table.columns)
        indices = torch.arange(ids.numel(), device=ids.device).reshape(ids.shape)
        pooled: torch.Tensor = torch.nn.functional.embedding_bag(
            indices, rows, offsets, mode=self.mode, per_sample_weights=per_sample_weights
        )
        return pooled


def find_embeddings(model: torch.nn.Module) -> dict[str, Embedding]:
    """Return the model's `ps.torch.Embedding` modules by qualified name."""
    return {name: module for name, module in unwrap_compiled(model).named_modules() if isinstance(module, Embedding)}
