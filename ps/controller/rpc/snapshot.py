"""Snapshots of the router and the controller core, which replace the events in the write-ahead log.

Fields are found by inspection, so a new one is saved unless it is listed in `TRANSIENT` or the router's
`TRANSIENT_FIELDS`, and a value that cannot be saved is an error. A field that an older snapshot lacks gets its initial
value. Renaming or removing one changes the file format.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from functools import reduce
from typing import Any

import msgpack

from ps.config import RunConfig
from ps.controller.core.checkpoint import CheckpointCoordinator
from ps.controller.rpc.admission import Admission
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.reconnect import Reconnect
from ps.controller.rpc.recovery import Recovery
from ps.controller.rpc.server_failover import Failover
from ps.controller.rpc.server_table import ServerTable
from ps.controller.rpc.snapshot_values import Decoder, Encoder, SnapshotError

# The fields that belong to one controller process: its I/O, its options, and times on its own clock.
TRANSIENT: dict[type, tuple[str, ...]] = {
    Admission: ("_hello_s", "_newcomers"),
    CheckpointCoordinator: ("number", "is_finalizing", "is_suspended", "_hold"),
    ControlConnection: ("outbox", "abort", "deadline_timer", "is_closing", "last_seen", "last_heard", "returned_at"),
    Failover: ("events", "_unreachable", "_monitoring"),
    Reconnect: ("_probes",),
    Recovery: ("log", "snapshots", "clock_offset", "replaying", "error", "_event_time", "_depth", "_is_compacting"),
    ServerTable: ("evicted", "_checked_at", "_decays_at"),
}


class Snapshots:
    """The saving and restoring of a router's state.

    A *component* is an object that the new router holds through a chain of attributes. Components are restored in
    place, so the callbacks and handler tables that their constructors have set up stay valid and need not be saved.

    Args:
        root: A router that has not handled any event.
        transient: The router's own transient fields.
    """

    def __init__(self, root: object, transient: tuple[str, ...]) -> None:
        self._root, self._transient = root, TRANSIENT | {type(root): transient}
        self._components: dict[str, Any] = {}  # by attribute path
        self._initial: dict[str, dict[str, Any]] = {}  # by attribute path, then field: its wiring, or else None
        found, seen = [("", root)], {id(root)}
        for path, component in found:
            self._components[path], fields = component, dict(self._fields(component))
            self._initial[path] = {name: _copy_if_wiring(value) for name, value in fields.items()}
            for name, value in fields.items():
                if _is_component(value) and id(value) not in seen:
                    seen.add(id(value))
                    found.append((f"{path}.{name}", value))

    def _fields(self, component: object) -> Iterator[tuple[str, Any]]:
        transient = self._transient.get(type(component), ())
        return ((name, value) for name, value in vars(component).items() if name not in transient)

    def save(self) -> bytes:
        """Return the current state. Call it only between events. Raises SnapshotError if a field cannot be saved."""
        encoder = Encoder(list(self._components.values()), self._transient)
        states = {}
        for path, component in self._components.items():
            items = encoder.encode(dict(component)) if isinstance(component, dict) else None
            states[path] = items, dict(self._encode_fields(path, encoder))
        return msgpack.packb([encoder.classes, states])  # type: ignore[no-any-return]

    def _encode_fields(self, path: str, encoder: Encoder) -> Iterator[tuple[str, Any]]:
        initial = self._initial[path]
        for name, value in self._fields(self._components[path]):
            if name not in initial:
                raise SnapshotError(f"router{path}.{name} is not set by the constructor")
            if initial[name] is None or initial[name] != value:
                try:
                    yield name, encoder.encode(value)
                except SnapshotError as error:
                    raise SnapshotError(f"router{path}.{name}: {error}") from None

    def restore(self, snapshot: bytes) -> None:
        """Give the new router a saved state. Raises SnapshotError if that is corrupt or has unknown fields."""
        try:
            classes, states = msgpack.unpackb(snapshot)
            components = [reduce(getattr, path.split(".")[1:], self._root) for path in states]
            decoder = Decoder(components, classes, {ControlConnection: lambda: ControlConnection(0)})
            for component, (items, fields) in zip(components, states.values(), strict=True):
                _restore_component(component, decoder.decode(items), fields, decoder)
        except (ValueError, TypeError, LookupError, AttributeError, ImportError, msgpack.UnpackException) as error:
            raise SnapshotError(f"{type(error).__name__}: {error}") from None


def _restore_component(component: Any, items: dict[Any, Any] | None, fields: dict[str, Any], decoder: Decoder) -> None:
    if items is not None:
        component.clear()
        component.update(items)
    for name, data in fields.items():
        if name not in vars(component):
            raise SnapshotError(f"{type(component).__name__} has no field {name}")
        setattr(component, name, decoder.decode(data))


def _is_component(value: Any) -> bool:
    is_mutable = not (dataclasses.is_dataclass(value) and type(value).__dataclass_params__.frozen)  # type: ignore[union-attr]
    is_ours = type(value).__module__.startswith("ps.") and not isinstance(value, RunConfig)
    return is_ours and is_mutable and hasattr(value, "__dict__")


def _copy_if_wiring(value: Any) -> Any:
    """Return a callback, the run configuration or a copy of a handler table, and None for any other value."""
    if isinstance(value, dict) and value and all(map(callable, value.values())):
        return dict(value)
    return value if callable(value) or isinstance(value, RunConfig) else None
