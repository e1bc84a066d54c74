"""A pull that was begun: what of it is there, and waiting for what is needed first."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ps.errors import ConfigError
from ps.tables.rows import Lookup
from ps.types import Array
from ps.worker.core.actions import PullEntry
from ps.worker.io.event_loop import Engine


class PullFuture:
    """Values under way to the arrays of a `pull_later`. Waiting runs the worker, so use it from the worker's thread."""

    def __init__(
        self,
        worker: Engine,
        entry: PullEntry | None,
        outputs: dict[str, Array],
        timeout_s: float,
        lookups: Mapping[str, Lookup] = {},
    ) -> None:
        """lookups: rows of tables, which are among the outputs once all is there."""
        self._worker, self._outputs, self._timeout_s = worker, outputs, timeout_s
        self._lookups = lookups
        self._entry = entry  # None: nothing is under way
        self._is_done = False
        if entry is None:
            self._complete()

    @property
    def is_done(self) -> bool:
        """All values are there, and nothing writes to the arrays any more."""
        return self._is_done

    @property
    def is_given_up(self) -> bool:
        """What is missing does not come any more."""
        return self._entry is None and not self._is_done

    def wait(self, names: Iterable[str], timeout: float | None = None) -> None:
        """Until the values of these parameters are there. Raises: ConfigError, DeadlineError, StoppedError."""
        ids = set(self._worker.keyspace.slice_ids(names))
        self._wait(ids, timeout)

    def result(self, timeout: float | None = None) -> dict[str, Array]:
        """All of them, by name. Raises: as `wait`."""
        self._wait(None, timeout)
        if not self._is_done:
            self._complete()
        self.end()
        return self._outputs

    def _complete(self) -> None:
        self._outputs |= {name: lookup.values() for name, lookup in self._lookups.items()}
        self._is_done = True

    def now(self) -> dict[str, Array]:
        """As `result`, but what has failed is given up. For who began it just now."""
        try:
            return self.result()
        finally:
            self.end()

    def end(self) -> None:
        """What is still to come is not taken any more. Twice is once."""
        if self._entry is not None:
            self._worker.abandon(self._entry)
            self._entry = None

    def _wait(self, ids: set[int] | None, timeout: float | None) -> None:
        """For these slices, or for all."""
        if timeout is not None and not timeout > 0:
            raise ConfigError(f"timeout: expected seconds > 0, got {timeout!r}")
        if self._is_done:
            return
        if (entry := self._entry) is None:
            raise ConfigError(
                "pull: expected one that is under way, got one that was given up, as its client was closed or the call "
                "that began it has failed; pull again"
            )
        missing = entry.missing.values()
        self._worker.wait(
            lambda: not missing or (ids is not None and all(ids.isdisjoint(left) for left, _ in missing)),
            self._timeout_s if timeout is None else timeout,
            lambda: self._worker.missing.of_pull(entry),
        )


def fetch(worker: Engine, slice_ids: list[int], timeout_s: float) -> None:
    """Fetches what the servers have of these slices now: into the replica where it is to be replaced."""
    if slice_ids:
        PullFuture(worker, worker.ask_for(slice_ids, {}), {}, timeout_s).now()
