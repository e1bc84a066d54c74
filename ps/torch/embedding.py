"""Embeddings of ids that nobody has counted: modules whose rows are those of a table on the servers."""

from __future__ import annotations

from copy import deepcopy
from typing import Any, Literal

import numpy as np
import torch

from ps.client.client import Client
from ps.errors import ConfigError
from ps.tables.rows import Rows, Table
from ps.torch.tensors import outside_graphs, plain_model, to_array


class Embedding(torch.nn.Module):
    """Stands where torch.nn.Embedding would, without a number of rows: any integer is an id, and a row begins to exist
    when it is first trained.

    Each call fetches the rows of its ids. `ps.torch.DistributedOptimizer` sends their gradients and gives the module
    its table, whose name is its place in the model. All else is given as to `ps.Table`. Raises: ConfigError before
    that.
    """

    def __init__(self, columns: int, init: str = "normal:std=0.01", buckets: int = 32, **more: Any) -> None:
        super().__init__()
        self.table = Table(columns, init, buckets, **more)
        self._client: Client | None = None
        self._name = ""
        self._found: list[tuple[Any, torch.Tensor]] = []  # ids and their gradients, since the last step

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        """A row for each id: one axis more than `ids`, on its device."""
        return self._rows(ids)

    def extra_repr(self) -> str:
        return f"{self.table.columns}, init={self.table.init!r}"

    @outside_graphs
    def _rows(self, ids: torch.Tensor) -> torch.Tensor:
        if self._client is None:
            raise ConfigError(
                f"{type(self).__name__}: expected its model in a ps.torch.DistributedOptimizer, which has the client, "
                "got none yet; wrap it before the first batch"
            )
        if not isinstance(ids, torch.Tensor):
            raise ConfigError(f"{type(self).__name__}: expected a tensor of ids, got {type(ids).__name__}")
        keys = to_array(ids.detach().to("cpu", copy=True))  # the caller may refill `ids` before the step
        rows = torch.from_numpy(self._client.pull([], rows={self._name: keys})[self._name]).to(ids.device)
        if torch.is_grad_enabled():
            found = self._found

            def arrived(rows: torch.Tensor) -> None:
                assert rows.grad is not None
                found.append((keys, rows.grad.to("cpu", copy=True)))  # may alias the tensor passed to `backward`
                rows.grad = None  # else another `backward` would add to what was taken

            rows.requires_grad_().register_post_accumulate_grad_hook(arrived)
            return rows.clone()  # autograd forbids in-place operations on a leaf
        return rows

    def attach(self, client: Client, name: str) -> None:
        """From now on its rows are those of this table."""
        self._client, self._name = client, name

    def forget(self) -> None:
        """Drops the gradients since the last step."""
        self._found.clear()

    def take(self) -> Rows | None:
        """The gradient since the last step; None where no row had one."""
        if not self._found:
            return None
        ids = np.concatenate([keys.reshape(-1) for keys, _ in self._found])
        grads = [to_array(grad.contiguous()).reshape(-1, self.table.columns) for _, grad in self._found]
        self.forget()
        return Rows(ids, np.concatenate(grads))

    def __getstate__(self) -> dict[str, Any]:
        """For torch.save: without what belongs to this process."""
        return self.__dict__ | {"_client": None, "_found": []}

    def __deepcopy__(self, memo: dict[int, Any]) -> Embedding:
        """Looks into the same table; only the module that was wrapped trains it."""
        memo[id(self)] = copy = type(self).__new__(type(self))
        copy.__dict__.update(deepcopy(self.__getstate__(), memo), _client=self._client)
        return copy


class EmbeddingBag(Embedding):
    """Stands where torch.nn.EmbeddingBag would: see `Embedding`. mode: sum, mean or max of each bag."""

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
        """As torch.nn.EmbeddingBag: ids (bags, ids of each), or flat with the offset of each bag."""
        rows = self._rows(ids).reshape(-1, self.table.columns)
        place = torch.arange(ids.numel(), device=ids.device).reshape(ids.shape)
        pooled: torch.Tensor = torch.nn.functional.embedding_bag(
            place, rows, offsets, mode=self.mode, per_sample_weights=per_sample_weights
        )
        return pooled


def embeddings_of(model: torch.nn.Module) -> dict[str, Embedding]:
    """By their place in the model."""
    return {name: one for name, one in plain_model(model).named_modules() if isinstance(one, Embedding)}
