"""An asyncio wrapper around `Client`. Calls run one at a time on a background thread."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ParamSpec, SupportsFloat, TypeVar

from numpy.typing import ArrayLike

from ps.client.client import Client
from ps.client.collectives import Reduction
from ps.client.exit_state import is_clean_exit
from ps.client.validation import Gradients
from ps.keyspace import Options
from ps.tables.worker_table_api import Table
from ps.types import Array
from ps.worker.ops.push_future import PushFuture, Verdict

P = ParamSpec("P")
R = TypeVar("R")


class AsyncClient:
    """A client for `async def` training loops, in which the calls that may block are coroutines.

    Canceling a coroutine only stops waiting for it. The underlying call continues until it finishes or times out, and
    the next call starts after that.

    Attributes:
        sync: The wrapped `Client`. Use it for everything else, as in `ps.data.shard(arrays, client.sync, ...)`.
    """

    def __init__(self, sync: Client) -> None:
        self.sync = sync
        self._executor = ThreadPoolExecutor(1, thread_name_prefix=f"ps client {sync.rank}")

    @property
    def rank(self) -> int:
        return self.sync.rank

    @property
    def size(self) -> int:
        return self.sync.size

    @property
    def clock(self) -> int:
        return self.sync.clock

    @property
    def is_chief(self) -> Awaitable[bool]:
        """Await it: `if await client.is_chief`."""
        return self._call(lambda: self.sync.is_chief)

    @property
    def seed(self) -> int:
        return self.sync.seed

    @property
    def lr(self) -> float:
        return self.sync.lr

    @property
    def should_stop(self) -> Awaitable[bool]:
        """Whether the training loop should exit. Use it as `if await client.should_stop: ...`."""
        return self._call(lambda: self.sync.should_stop)

    async def register(
        self,
        values: Mapping[str, Array | Table],
        options: Mapping[str, Options] | None = None,
        *,
        optimizer: str = "",
        out: Mapping[str, Array] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Register parameters and return their current values. See `Client.register`."""
        return await self._call(self.sync.register, values, options, optimizer=optimizer, out=out, timeout=timeout)

    async def pull(
        self,
        names: list[str] | None = None,
        *,
        out: Mapping[str, Array] | None = None,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Return the current parameter values. See `Client.pull`."""
        return await self._call(self.sync.pull, names, out=out, rows=rows, timeout=timeout)

    async def push(
        self, grads: Gradients, weight: float = 1.0, *, copy: bool = True, timeout: float | None = None
    ) -> PushFuture:
        """Send gradients, as in `Client.push`. Await `verdict(future)` for the result."""
        return await self._call(self.sync.push, grads, weight, copy=copy, timeout=timeout)

    async def verdict(self, future: PushFuture, timeout: float | None = None) -> dict[str, Verdict]:
        """Wait for a push to be committed or refused and return its results. See `PushFuture.result`."""
        return await self._call(future.result, timeout)

    async def push_pull(
        self,
        grads: Gradients,
        weight: float = 1.0,
        *,
        out: Mapping[str, Array] | None = None,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Push gradients, finish the clock and pull the new values. See `Client.push_pull`."""
        return await self._call(self.sync.push_pull, grads, weight, out=out, rows=rows, timeout=timeout)

    async def tick(self, *, timeout: float | None = None) -> None:
        """Finish this worker's current clock. See `Client.tick`."""
        await self._call(self.sync.tick, timeout=timeout)

    async def barrier(self, *, timeout: float | None = None) -> None:
        """Wait for all live workers. See `Client.barrier`."""
        await self._call(self.sync.barrier, timeout=timeout)

    async def all_gather(self, value: ArrayLike, *, timeout: float | None = None) -> dict[int, Array]:
        """Return every live worker's array by rank. See `Client.all_gather`."""
        return await self._call(self.sync.all_gather, value, timeout=timeout)

    async def all_reduce(self, value: ArrayLike, op: Reduction = "sum", *, timeout: float | None = None) -> Array:
        """Combine the live workers' arrays. See `Client.all_reduce`."""
        return await self._call(self.sync.all_reduce, value, op, timeout=timeout)

    async def broadcast(self, value: ArrayLike | None, root: int = 0, *, timeout: float | None = None) -> Array:
        """Return the array of worker `root`. See `Client.broadcast`."""
        return await self._call(self.sync.broadcast, value, root, timeout=timeout)

    async def log(self, **values: SupportsFloat) -> None:
        """Report training metrics for the current clock. See `Client.log`."""
        await self._call(self.sync.log, **values)

    async def set_lr(self, lr: float, at_clock: int | None = None) -> None:
        """Change the learning rate on all servers. See `Client.set_lr`."""
        await self._call(self.sync.set_lr, lr, at_clock)

    async def stop(self, reason: str) -> None:
        """Ask all workers to stop. See `Client.stop`."""
        await self._call(self.sync.stop, reason)

    async def close(self, error: str = "", *, timeout: float | None = None) -> None:
        """Leave the job and shut down the background thread. See `Client.close`."""
        try:
            await self._call(self.sync.close, error, timeout=timeout)
        finally:
            self.end_thread()

    def end_thread(self) -> None:
        """Shut down the background thread. The wrapped client stays open, and its creator must close it."""
        self._executor.shutdown(cancel_futures=True)

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, kind: Any, error: BaseException | None, trace: Any) -> None:
        await self.close("" if error is None or is_clean_exit(error) else f"{type(error).__name__}: {error}")

    async def _call(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._executor, lambda: function(*args, **kwargs))
