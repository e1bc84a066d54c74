"""The interface through which a job places its processes on hosts, and its implementation for one machine."""

from __future__ import annotations

from collections.abc import Callable, Collection

from ps.launch.options import ProcessPlacement
from ps.launch.process.supervisor import ProcessExit


class Placer:
    """A placer for a single machine, which is always available. Processes have names such as "worker 3".

    Args:
        place: Maps a process name to its placement.
    """

    can_move = False  # whether the processes of a lost host can run on another

    def __init__(self, place: Callable[[str], ProcessPlacement]) -> None:
        self._place = place
        self.assigned: dict[str, str] = {}  # running process -> its host

    @property
    def hosts(self) -> list[str]:
        """The hosts that can take new processes, once per slot."""
        return ["localhost"]

    @property
    def has_free_slot(self) -> bool:
        """Whether there is room for a worker above the minimum of the job's range."""
        return True

    def __call__(self, name: str) -> ProcessPlacement:
        """Return where a process would run, without starting it. "controller" is this process."""
        return self._place(name)

    def acquire(self, name: str, host: str | None = None, avoid: Collection[str] = ()) -> ProcessPlacement | None:
        """Assign a process to a host and return its placement, or None if no host can take it now.

        Args:
            host: The host to use. By default the placer chooses.
            avoid: Addresses of hosts to use only if there are no others.
        """
        self.assigned[name] = self.hosts[0]
        return self._place(name)

    def release(self, exit: ProcessExit) -> bool:
        """Free the place of a process that has ended. Return whether its host was lost, so that it may still run."""
        self.assigned.pop(exit.name, None)
        return False

    def reset(self) -> None:
        """Forget all assignments before the job starts again."""
        self.assigned.clear()

    def poll(self) -> list[str]:
        """Look for hosts that have returned or been added, and return notices for the user."""
        return []
