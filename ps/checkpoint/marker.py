"""The marker file that reserves a checkpoint number. It names its writer and records the checkpoints' lineage."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from pydantic import BaseModel, ValidationError


class Marker(BaseModel, frozen=True):
    """The contents of a marker file. Those of earlier releases are empty, which stands for the defaults."""

    writer: str = ""  # random, so that a controller recognizes its own marker
    job: str = ""  # the job id in hex, by which other processes recognize the controller's store
    parent: int | None = None  # only in a job's first marker: the checkpoint that it resumed from, or 0 for none

    def serialize(self) -> bytes:
        """Serialize the marker as JSON."""
        return self.model_dump_json(exclude_defaults=True).encode()


def parse_marker(raw: bytes) -> Marker:
    """Parse a marker file. An empty or damaged one still reserves its number, but tells nothing."""
    try:
        return Marker.model_validate_json(raw)
    except ValidationError:
        return Marker()


def find_abandoned(numbers: Iterable[int], read_marker: Callable[[int], Marker]) -> set[int]:
    """Return the checkpoints that the newest job does not descend from.

    A job abandons all numbers between its parent and its own first number. The markers of abandoned jobs are ignored,
    so resuming from an abandoned checkpoint undoes a rollback.
    """
    abandoned, parent = set(), None
    for number in sorted(numbers, reverse=True):
        if parent is not None and number > parent:
            abandoned.add(number)
        else:
            parent = read_marker(number).parent
    return abandoned
