"""A shard's unreplicated state for each worker: unacknowledged ticks, waiting pulls and the time of last contact."""

from __future__ import annotations

from dataclasses import dataclass, field

from ps.messages import Pull, Tick

CURSOR_TICKS_KEPT = 128  # covers the lag between shards, and one round of Streaming DiLoCo's fragments


@dataclass(slots=True)
class OpenTick:
    """A worker's end-of-clock message that this shard has not acknowledged because some of its pushes are pending."""

    clock: int
    pending: dict[int, int]  # open slice -> sequence number of the clock's last push
    base_versions: dict[int, int]  # slice -> version that the worker has computed on
    late: bool = False


@dataclass(slots=True)
class ParkedPull:
    """The part of a worker's pull that this shard holds back until the worker may read those slices."""

    pull: Pull
    pending: dict[int, int]  # slice -> sequence number of the worker's own push that must be processed first
    view_versions: dict[int, int]  # slice -> version of the worker's view, if it has one
    since: float
    dirty: frozenset[int] | None = None  # slices that may have become readable since the last check; None means all


@dataclass(slots=True)
class ShardWorkerState:
    """A shard's unreplicated state for one worker."""

    last_seen: float = -1.0  # time of the last message, or -1 if none has arrived
    clock: int = 0  # the worker's clock according to the ticks received
    ticks: list[OpenTick] = field(default_factory=list)
    late_clock: int = -1  # last clock that missed its round on some slice
    pulls: dict[int, ParkedPull] = field(default_factory=dict)  # by id
    oldest_pull: int = 0  # lowest pull id that the worker still waits for
    joined: bool = False  # whether this incarnation joined as a new member
    fenced: bool = False
    previous_progress: tuple[int, int] = (0, 0)  # finished and touched clocks of the previous incarnation
    cursors: dict[int, list[int]] = field(default_factory=dict)  # `Tick.cursors` of recent ticks, by finished clocks

    def record_cursors(self, tick: Tick) -> None:
        """Remember a tick's data cursors."""
        self.cursors[tick.clock + 1] = tick.cursors
        if len(self.cursors) > CURSOR_TICKS_KEPT:
            del self.cursors[next(iter(self.cursors))]

    @property
    def cursor_history(self) -> list[tuple[int, int, int]]:
        """The remembered cursors as (finished clocks, key, cursor)."""
        ticks = self.cursors.items()
        return [(clock, key, at) for clock, pairs in ticks for key, at in zip(pairs[::2], pairs[1::2], strict=False)]
