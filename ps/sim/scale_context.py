"""The workload, network and results that the peers of a payload-free simulation share."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from ps import wire
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.keyspace import Keyspace, Options, Parameter, empty_map, place_slices
from ps.messages import Leave, LeaveDone, Pull, PullReply, Push, PushResults, PushStatusRequest, Tick, TickAck, Waiting
from ps.messages.data_plane import PullStatus, PullStatusRequest
from ps.server.core.log_records import Record
from ps.sim.event_queue import Timeline
from ps.sim.network import Network, Wires
from ps.sim.simulator import JOB
from ps.types import PeerId
from ps.worker.core.clocks_and_versions import can_reproduce_updates

Watch = Callable[[int, Record], None]
Shape: TypeAlias = tuple[Any, ...]
SHAPES: dict[type[Any], Callable[[Any], Shape]] = {  # the properties that determine each message's encoded size
    Push: lambda m: (Push, m.worker.bit_length(), m.clock.bit_length(), len(m.slice_E)),
    Tick: lambda m: (Tick, m.worker.bit_length(), m.clock.bit_length(), len(m.slice_E)),
    Pull: lambda m: (Pull, m.worker.bit_length(), m.clock.bit_length(), len(m.slice_E), len(m.mark_K)),
    Leave: lambda m: (Leave, m.worker.bit_length()),
    PushStatusRequest: lambda m: (PushStatusRequest, m.worker.bit_length(), len(m.slice_E)),
    PullStatusRequest: lambda m: (PullStatusRequest, m.worker.bit_length()),
    PullStatus: lambda m: (PullStatus, m.parked.bit_length()),
    Waiting: lambda m: (Waiting, m.slice.bit_length(), m.worker.bit_length(), m.clock.bit_length()),
    PushResults: lambda m: (PushResults, len(m.slice_E)),
    TickAck: lambda m: (TickAck, m.clock.bit_length()),
    PullReply: lambda m: (PullReply, len(m.slice_E)),
    LeaveDone: lambda m: (LeaveDone,),
}


@dataclass(frozen=True, slots=True)
class Profile:
    """The workload of one training step.

    Attributes:
        parameters: Parameter shapes by name. They are sliced and placed as in a real run.
        compute: Returns the duration in seconds of a worker's next step, given its rank and its random generator.
        push_share: The fraction of a slice's bytes sent in a push; below 1 with compression.
        pull_share: The fraction of a slice's bytes sent in a pull reply.
        dtypes: The dtypes of parameters that are not float32.
    """

    parameters: Mapping[str, tuple[int, ...]]
    compute: Callable[[int, Random], float] = lambda rank, random: 0.0
    push_share: float = 1.0
    pull_share: float = 1.0
    dtypes: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for name in ("push_share", "pull_share"):
            if not 0 < getattr(self, name) < math.inf:
                raise ConfigError(f"profile: {name}: expected a finite number > 0, got {getattr(self, name)!r}")

    def compute_s(self, rank: int, random: Random) -> float:
        """Draw the duration of a worker's next step. Raises ConfigError if it is negative or not finite."""
        seconds = self.compute(rank, random)
        if not 0 <= seconds < math.inf:
            raise ConfigError(f"profile: compute: expected finite seconds >= 0 for worker {rank}, got {seconds!r}")
        return seconds


@dataclass(slots=True)
class Outcome:
    """The timing and traffic measurements of a payload-free simulation. W: workers. C: clocks.

    Attributes:
        end_CW: The virtual time at which each worker had its initial values (row 0) and its values after each clock.
        waited_s: The total time that each worker's pulls were blocked, split by the worker that unblocked them.
    """

    end_CW: NDArray[np.float64]
    staleness: Counter[int] = field(default_factory=Counter)  # staleness in commits -> number of slice commits
    waited_s: dict[tuple[int, int], float] = field(default_factory=lambda: defaultdict(float))  # (worker, blocker)
    refused: int = 0  # slice pushes that missed their round
    bytes: float = 0.0  # network traffic in both directions
    messages: int = 0

    @property
    def clock_s(self) -> float:
        """The mean time per clock, from when all workers have initial values until all have finished."""
        return float(self.end_CW[-1].max() - self.end_CW[0].max()) / (len(self.end_CW) - 1)


def keyspace_of(config: RunConfig, profile: Profile) -> Keyspace:
    """Slice the profile's parameters as a real run would. Raises ConfigError if they are invalid."""
    keyspace = Keyspace()
    keyspace.extend(
        [
            Parameter(name, shape, profile.dtypes.get(name, "float32"), config.options_of(name, Options()))
            for name, shape in profile.parameters.items()
        ]
    )
    return keyspace


class ScaleContext(Timeline):
    """The event queue, slice placement, network and statistics of a payload-free simulation."""

    def __init__(self, config: RunConfig, profile: Profile, network: Network, clocks: int, watch: Watch | None) -> None:
        super().__init__()
        self.config, self.profile, self.network, self.clocks, self.watch = config, profile, network, clocks, watch
        self.wires = Wires(network, self)
        self.outcome = Outcome(np.zeros((clocks + 1, config.workers)))
        self.keyspace = keyspace_of(config, profile)
        self.overlays = can_reproduce_updates(config, self.keyspace.parameters)
        self.placed = place_slices(self.keyspace.slices, empty_map(config.servers))
        self.nbytes_S = [item.nbytes for item in self.keyspace.slices]
        self.push_bytes = [math.ceil(nbytes * profile.push_share) for nbytes in self.nbytes_S]
        self.pull_bytes = [math.ceil(nbytes * profile.pull_share) for nbytes in self.nbytes_S]
        self._headers: dict[tuple[Shape, ...], int] = {}
        # Each peer registers the callback that receives its messages.
        self.server_receivers: dict[PeerId, Callable[[list[Any]], None]] = {}
        self.worker_receivers: dict[PeerId, Callable[[int, list[Any], int], None]] = {}

    def send(
        self, sender: PeerId, to: PeerId, bodies: list[Any], nbytes: int, take: Callable[[], None], priority: int = 0
    ) -> None:
        """Send a batch of messages with `nbytes` of payload, and call `take` when it arrives."""
        self.outcome.messages += 1
        self.wires.carry(sender, to, self._header_bytes(bodies) + nbytes, take, priority)

    def _header_bytes(self, bodies: list[Any]) -> int:
        """Return the encoded header size of a batch of messages, cached by message shape."""
        shape = tuple([SHAPES[type(body)](body) for body in bodies])
        if (size := self._headers.get(shape)) is None:
            size = self._headers[shape] = len(wire.encode(JOB, *bodies))
        return size
