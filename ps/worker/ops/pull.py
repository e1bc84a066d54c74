"""Futures for asynchronous pulls."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ps.errors import ConfigError
from ps.tables.worker_table_api import Lookup
from ps.types import Array
from ps.worker.core.actions import PullEntry
from ps.worker.io.event_loop import EventLoop


class PullFuture:
    """The pending result of `client.pull_later`.

    Waiting runs the worker's event loop, so use the future only from the worker's thread.
    """

    def __init__(
        self,
        worker: EventLoop,
        entry: PullEntry | None,
        outputs: dict[str, Array],
        timeout_s: float,
        lookups: Mapping[str, Lookup] = {},
    ) -> None:
        """Track a pull. The embedding rows in `lookups` are added to `outputs` when it completes."""
        self._worker, self._outputs, self._timeout_s = worker, outputs, timeout_s
        self._lookups = lookups
        self._entry = entry  # None if no request is in flight
        self._is_done = False
        if entry is None:
            self._complete()

    @property
    def is_done(self) -> bool:
        """Whether the pull has completed, so that its output arrays are no longer being written."""
        return self._is_done

    @property
    def is_given_up(self) -> bool:
        """Whether the pull was canceled before it completed."""
        return self._entry is None and not self._is_done

    def wait(self, names: Iterable[str], timeout: float | None = None) -> None:
        """Block until the named parameters have arrived. Others may still be in flight.

        Args:
            names: The parameters to wait for.
            timeout: Seconds to wait. Defaults to the timeout of the call that started the pull.

        Raises:
            ConfigError: An argument is invalid, or the pull was canceled.
            DeadlineError: The values did not arrive in time.
            StoppedError: The job has failed.
        """
        ids = set(self._worker.keyspace.slice_ids(names))
        self._wait(ids, timeout)

    def result(self, timeout: float | None = None) -> dict[str, Array]:
        """Block until the pull completes.

        Args:
            timeout: Seconds to wait. Defaults to the timeout of the call that started the pull.

        Returns:
            The pulled arrays by parameter name.

        Raises:
            ConfigError: The timeout is not positive, or the pull was canceled.
            DeadlineError: The values did not arrive in time. The call can be repeated.
            StoppedError: The job has failed.
        """
        self._wait(None, timeout)
        if not self._is_done:
            self._complete()
        self.end()
        return self._outputs

    def _complete(self) -> None:
        self._outputs |= {name: lookup.values() for name, lookup in self._lookups.items()}
        self._is_done = True

    def now(self) -> dict[str, Array]:
        """Return `result()`, but cancel the pull if waiting fails. This implements a blocking pull."""
        try:
            return self.result()
        finally:
            self.end()

    def end(self) -> None:
        """Cancel the pull if it is still in flight. Repeated calls have no effect."""
        if self._entry is not None:
            self._worker.cancel_pull(self._entry)
            self._entry = None

    def _wait(self, ids: set[int] | None, timeout: float | None) -> None:
        """Wait for the given slices, or for all if `ids` is None."""
        if timeout is not None and not timeout > 0:
            raise ConfigError(f"timeout: expected seconds > 0, got {timeout!r}")
        if self._is_done:
            return
        if (entry := self._entry) is None:
            raise ConfigError(
                "pull: This pull was canceled because its client was closed or the call "
                "that started it failed. Start a new pull."
            )
        missing = entry.missing.values()
        self._worker.wait(
            lambda: not missing or (ids is not None and all(ids.isdisjoint(pending) for pending, _ in missing)),
            self._timeout_s if timeout is None else timeout,
            lambda: self._worker.stalls.describe_pull(entry),
        )


def fetch(worker: EventLoop, slice_ids: list[int], timeout_s: float) -> None:
    """Pull the given slices from the servers and wait, updating only the worker's versions and cache."""
    if slice_ids:
        PullFuture(worker, worker.start_pull(slice_ids, {}), {}, timeout_s).now()
