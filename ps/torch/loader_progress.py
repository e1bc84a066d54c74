"""Observing the `DataLoader` iterator that draws from a sampler. All use of its private attributes is in this file."""

from __future__ import annotations

from collections.abc import Callable
from types import FrameType
from typing import Any
from weakref import ref

from torch.utils.data.dataloader import _BaseDataLoaderIter


def is_loader_iterator(value: object) -> bool:
    """Return whether `value` is the iterator of a `DataLoader`."""
    return isinstance(value, _BaseDataLoaderIter)


class LoaderProgress:
    """One iteration of a `DataLoader`. It holds no strong reference to it, which would keep its processes alive.

    Attributes:
        batch: Examples per batch.
        drops_short: The loader drops a last batch that is not full.
        keeps_order: It delivers the batches in the order in which it requests them.
    """

    def __init__(self, iterator: Any) -> None:
        self._iterator, self._attributes = ref(iterator), vars(iterator)
        self.batch: int = getattr(iterator._index_sampler, "batch_size", None) or 1
        self.drops_short: bool = getattr(iterator._index_sampler, "drop_last", False)
        self.keeps_order: bool = getattr(iterator, "_in_order", True)

    @classmethod
    def find(cls, frame: FrameType | None) -> LoaderProgress | None:
        """Return the progress of the innermost loader on the call stack, or None."""
        while frame is not None:
            if frame.f_code.co_name in ("_next_index", "__next__", "__init__"):
                caller = frame.f_locals.get("self")
                if is_loader_iterator(caller):
                    return cls(caller)
            frame = frame.f_back
        return None

    def count_delivered(self) -> int:
        """Return the number of batches that the loop has received, even once the loader is gone."""
        return int(self._attributes.get("_num_yielded", 0))

    def count_requested(self) -> int:
        """Return the number of batches for which the loader has drawn all indices. Worker processes run ahead."""
        return int(self._attributes.get("_send_idx", self.count_delivered()))

    def call_on_fetch(self, callback: Callable[[], bool]) -> None:
        """Call `callback` whenever the loop asks for a batch, until it returns False."""
        weak_iterator = self._iterator

        def fetch() -> Any:
            iterator: Any = weak_iterator()
            if not callback():
                del iterator._next_data
            return type(iterator)._next_data(iterator)

        self._attributes["_next_data"] = fetch
