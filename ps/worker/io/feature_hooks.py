"""The interface through which optional features plug into the worker's event loop."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

from ps.types import Array, PeerId

# Called with the sender, the message and its buffers. The buffers are valid only until the handler returns.
Handler: TypeAlias = Callable[[PeerId, Any, Sequence[Array]], None]


class Timer(Protocol):
    """A component that the event loop wakes at a time of the component's choosing."""

    def next_timer(self) -> float:
        """Return when `on_timer` must run next, or infinity if nothing is scheduled."""

    def on_timer(self, now: float) -> None:
        """Do the work that is due."""


@dataclass(frozen=True, slots=True)
class FeatureHooks:
    """The callbacks of one optional feature. A handler replaces the default handling of its message type.

    Attributes:
        from_controller: Handlers for messages from the controller, by message type.
        from_servers: Handlers for messages from servers.
        from_workers: Handlers for messages from other workers. Their `worker` field is checked against the sender.
        timer: Woken at the times it requests.
        before_wait: Called each time before the loop blocks on the network.
    """

    from_controller: Mapping[type[Any], Handler] = field(default_factory=dict)
    from_servers: Mapping[type[Any], Handler] = field(default_factory=dict)
    from_workers: Mapping[type[Any], Handler] = field(default_factory=dict)
    timer: Timer | None = None
    before_wait: Callable[[], None] | None = None


class FeatureRegistry:
    """The enabled features of one worker, merged into the lookup tables that the event loop reads."""

    def __init__(self) -> None:
        self.from_controller: dict[type[Any], Handler] = {}
        self.from_servers: dict[type[Any], Handler] = {}
        self.from_workers: dict[type[Any], Handler] = {}
        self.timers: list[Timer] = []
        self.before_wait: list[Callable[[], None]] = []

    def enable(self, feature: FeatureHooks) -> None:
        """Register a feature's callbacks. No two features may handle the same message type from the same source."""
        for table, handlers in self._tables(feature):
            assert table.keys().isdisjoint(handlers), f"already handled: {table.keys() & handlers.keys()}"
            table.update(handlers)
        if feature.timer is not None:
            self.timers.append(feature.timer)
        if feature.before_wait is not None:
            self.before_wait.append(feature.before_wait)

    def disable(self, feature: FeatureHooks) -> None:
        """Remove the callbacks of an enabled feature."""
        for table, handlers in self._tables(feature):
            for message_type in handlers:
                del table[message_type]
        if feature.timer is not None:
            self.timers.remove(feature.timer)
        if feature.before_wait is not None:
            self.before_wait.remove(feature.before_wait)

    def _tables(self, feature: FeatureHooks) -> list[tuple[dict[type[Any], Handler], Mapping[type[Any], Handler]]]:
        return [
            (self.from_controller, feature.from_controller),
            (self.from_servers, feature.from_servers),
            (self.from_workers, feature.from_workers),
        ]
