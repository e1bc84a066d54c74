"""Fault schedules: plain-data descriptions of a cluster and its failures, generated from a seed.

The generator avoids two known protocol limitations: losing the only worker that has a parameter's initial values, and
workers that use only some slices under version-based rounds (a worker that is late on a slice must keep using it).
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import Any, Literal, TypeAlias

from ps.consistency import Gather, consistency
from ps.types import PeerId, server_peer, worker_peer

LEASE_S = 2.0  # virtual seconds
Loss: TypeAlias = Literal["wait", "drop"]


@dataclass(frozen=True, slots=True)
class Lossy:
    """A fault in which data links drop the given fraction of messages."""

    share: float


@dataclass(frozen=True, slots=True)
class Repeating:
    """A fault in which data links deliver the given fraction of messages twice."""

    share: float


@dataclass(frozen=True, slots=True)
class Reordering:
    """A fault in which data links deliver the given fraction of messages out of order."""

    share: float


@dataclass(frozen=True, slots=True)
class SlowApply:
    """A fault in which applying a commit takes a random time of up to `seconds`."""

    seconds: float


@dataclass(frozen=True, slots=True)
class SlowWorker:
    """A fault in which a worker computes for about `seconds` per clock."""

    rank: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Crash:
    """A worker crash, followed by a restart after `back_s` seconds unless that is None.

    If `notice` is false, the controller is not notified of the crash.
    """

    rank: int
    at: float
    back_s: float | None
    notice: bool = True


@dataclass(frozen=True, slots=True)
class LateStart:
    """A worker that starts at time `at`. A rank beyond the planned count joins the running job."""

    rank: int
    at: float


@dataclass(frozen=True, slots=True)
class EarlyExit:
    """A worker that leaves the job permanently after `clocks` clocks."""

    rank: int
    clocks: int


@dataclass(frozen=True, slots=True)
class Partition:
    """A temporary network partition that drops all data messages to and from a peer."""

    peer: PeerId
    at: float
    seconds: float


@dataclass(frozen=True, slots=True)
class ServerCrash:
    """A crash of a shard's primary server, followed by failover to its follower."""

    shard: int
    at: float


Fault: TypeAlias = (
    Lossy | Repeating | Reordering | SlowApply | SlowWorker | Crash | LateStart | EarlyExit | Partition | ServerCrash
)


@dataclass(frozen=True)
class FaultSchedule:
    """The description of one simulated run. `seed` determines link behavior and what the scripts do in each clock."""

    seed: int
    workers: int = 2
    servers: int = 1
    clocks: int = 3  # per worker
    faults: tuple[Fault, ...] = ()
    on_worker_loss: Loss = "drop"
    optimizer: str = "add"
    push: str = "none"  # codecs
    pull: str = "none"
    lease_s: float = float("inf")
    grow_at: int | None = None  # clock at which one more parameter is registered
    factors: bool = False  # whether one parameter is a matrix that mostly gets factored gradients
    between: bool = False  # whether workers broadcast factored gradients to each other

    def find_fault(self, kind: type[Any], default: Any) -> Any:
        """Return the first fault of the given type, or `default`."""
        return next((fault for fault in self.faults if isinstance(fault, kind)), default)

    def find_worker_fault(self, kind: type[Any], rank: int) -> Any:
        """Return the first fault of the given type that affects this worker, or None."""
        return next((fault for fault in self.faults if isinstance(fault, kind) and fault.rank == rank), None)


def draw_schedule(
    seed: int,
    model: str,
    *,
    on_worker_loss: Loss | None = None,
    push: str = "none",
    pull: str = "none",
    optimizer: str | None = None,
    factors: bool = False,
    between: bool = False,
    kills: int = 0,
) -> FaultSchedule:
    """Generate the fault schedule for a seed and a consistency model.

    Under `on_worker_loss="drop"`, one worker never crashes or leaves early, so the job can finish. `kills` is the
    number of server crashes; any crash enables replication.
    """
    rng = Random(f"{seed} {model}")
    workers, clocks = rng.randint(1, 4), rng.randint(2, 6)
    loss: Loss = "wait" if rng.random() < 0.5 else "drop"
    loss = on_worker_loss or loss
    lease_s = LEASE_S if loss == "drop" and rng.random() < 0.3 else float("inf")
    grow_at = rng.randrange(clocks) if rng.random() < 0.25 else None
    decision, is_elastic = consistency(model).commit(workers), consistency(model).cadence.elastic is not None
    if grow_at is not None and isinstance(decision, Gather) and decision.by == "version":
        grow_at = 0  # a later registration could deadlock a fast worker and the one that has the initial values
    anchors = {rng.randrange(workers)} | (set() if grow_at is None else {0})  # rank 0 has the initial values
    horizon_s = 0.08 * clocks
    faults = _draw_links(rng)
    joiners = range(workers, workers + (rng.randint(1, 2) if rng.random() < 0.25 else 0))
    for rank in range(joiners.stop):
        faults += _draw_worker_faults(rng, rank, rank in joiners, rank in anchors, clocks, horizon_s)
    for _ in range(rng.choice([0, 1, 1, 2, 3])):
        rank, at = rng.randrange(joiners.stop), round(rng.uniform(0, horizon_s), 4)
        if loss == "wait" or rank not in anchors:
            faults.append(_draw_crash(rng, rank, at, loss == "wait", lease_s))
    if rng.random() < 0.2:
        peers = [server_peer(0), worker_peer(rng.randrange(workers))]
        faults.append(
            Partition(rng.choice(peers), round(rng.uniform(0, horizon_s), 4), round(rng.uniform(0.01, 0.5), 4))
        )
    servers = rng.randint(1, 3)
    faults += [ServerCrash(rng.randrange(servers), round(rng.uniform(0, horizon_s), 4)) for _ in range(kills)]
    return FaultSchedule(
        seed,
        workers,
        servers,
        clocks,
        tuple(faults),
        loss,
        optimizer or ("add" if is_elastic else rng.choice(["add", "add", "sgd:lr=0.5"])),
        push,
        pull,
        lease_s,
        grow_at,
        factors,
        between,
    )


def _draw_links(rng: Random) -> list[Fault]:
    """Generate the link and apply faults that last for the whole run."""
    links = [kind for kind in (Lossy, Repeating, Reordering) if rng.random() < 0.6]
    faults: list[Fault] = [kind(rng.choice([0.02, 0.1, 0.3])) for kind in links]
    if rng.random() < 0.6:
        faults.append(SlowApply(rng.choice([0.001, 0.005, 0.03])))
    return faults


def _draw_worker_faults(
    rng: Random, rank: int, joins: bool, is_anchor: bool, clocks: int, horizon_s: float
) -> list[Fault]:
    """Generate one worker's slowdown, late start and early departure."""
    faults: list[Fault] = []
    if rng.random() < 0.4:
        faults.append(SlowWorker(rank, round(rng.uniform(0, 0.05), 4)))
    if joins or (not is_anchor and rng.random() < 0.15):
        faults.append(LateStart(rank, round(rng.uniform(0, horizon_s), 4)))
    if not is_anchor and rng.random() < 0.2:
        faults.append(EarlyExit(rank, rng.randint(1, clocks)))
    return faults


def _draw_crash(rng: Random, rank: int, at: float, waits: bool, lease_s: float) -> Crash:
    """Generate a crash. An unnoticed crash is always followed by a restart or by lease expiry."""
    notice = rng.random() < 0.6
    permanent = not waits and rng.random() < 0.5 and (notice or lease_s < float("inf"))
    return Crash(
        rank, at, None if permanent else round(rng.choice([0.0, 0.02, 0.1, 0.4, 3.0]) * rng.random(), 4), notice
    )
