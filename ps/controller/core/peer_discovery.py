"""Peer discovery for workers that connect directly, and joint shutdown of the stages of a pipeline."""

from __future__ import annotations

from collections.abc import Iterable

from ps.controller.core.actions import ControlSend
from ps.controller.core.members import Members
from ps.messages import PeerEnded, PeerStarted
from ps.types import Clock, WorkerId, worker_peer

LOCAL_PREFIX = "ipc:"  # prefix of addresses that are reachable only on the controller's host


class PipelineGroups:
    """The groups of directly connected workers. Pipeline p consists of ranks p * stages to (p + 1) * stages - 1.

    Args:
        all_to_all: Each worker holds the whole model and connects to all others, to broadcast factored gradients.
    """

    def __init__(self, members: Members, stages: int, all_to_all: bool) -> None:
        self.members, self.stages, self._all_to_all = members, stages, all_to_all
        self._addresses: dict[int, str] = {}  # by rank
        self._finished: dict[int, PeerEnded] = {}  # by rank
        self.shutdown_reasons: dict[int, str] = {}  # rank -> the failure that caused it to be shut down

    def _pipeline(self, rank: int) -> range:
        """Return the ranks of the pipeline that contains `rank`."""
        first = rank - rank % self.stages
        return range(first, first + self.stages)

    def peers_of(self, rank: int) -> list[int]:
        """Return the running workers that `rank` connects to: its pipeline's other stages, or all with `all_to_all`."""
        ranks: Iterable[int] = sorted(self.members) if self._all_to_all else self._pipeline(rank)
        return [other for other in ranks if other != rank and self.members[other].state == "running"]

    def join_error(self, rank: int, address: str) -> str:
        """Return why a worker cannot join with this rank and listening address, or an empty string if it can."""
        member = self.members.get(rank)
        is_known = self._all_to_all or rank in self.members
        others = [self._addresses[other] for other in self.peers_of(rank)] if is_known else []
        if any(other.startswith(LOCAL_PREFIX) != address.startswith(LOCAL_PREFIX) for other in others):
            return (
                f"worker {rank}: Workers at {address} and {others[0]} cannot connect to each other, because only one "
                "of them reaches the controller through loopback. Give every worker a controller address that all "
                "hosts can reach."
            )
        if self.stages == 1 or (member is not None and (member.state in ("expected", "running") or member.is_reserved)):
            return ""
        return (
            f"workers: Rank {rank} cannot join. A pipeline-parallel job has a fixed set of {len(self.members)} ranks "
            "and admits only those that it is waiting for. Use --max-restarts to let lost stages be replaced."
        )

    def on_join(self, rank: int, address: str) -> list[ControlSend]:
        """Record a worker's address and introduce it and its peers to each other."""
        self._addresses[rank] = address
        notices = [notice for other, notice in self._finished.items() if other in self._pipeline(rank)]
        sends = [ControlSend(worker_peer(rank), notice) for notice in notices]
        for other in self.peers_of(rank):
            sends += [self._introduce(other, to=rank), self._introduce(rank, to=other)]
        return sends

    def _introduce(self, rank: int, to: int) -> ControlSend:
        return ControlSend(
            worker_peer(to), PeerStarted(WorkerId(rank), self.members[rank].incarnation, self._addresses[rank])
        )

    def on_exit(self, rank: int, reason: str, is_lost: bool) -> list[ControlSend]:
        """Tell a worker's peers that it has stopped. If a stage is permanently lost, its whole pipeline shuts down."""
        others, is_lost = self.peers_of(rank), is_lost and not self._all_to_all
        notice = PeerEnded(WorkerId(rank), Clock(self.members[rank].clock), reason, is_lost)
        if is_lost:
            self.shutdown_reasons |= dict.fromkeys(
                others, f"worker {rank}, a stage of its pipeline, was lost: {reason}"
            )
        elif self.stages > 1:
            self._finished[rank] = notice
        return [ControlSend(worker_peer(other), notice) for other in others]

    def awaited_rank(self, rank: int, sender: int) -> int:
        """Return the stage whose p2p message `rank` is waiting for: `sender`, or the slowest stage if that is -1."""
        others = [other for other in self._pipeline(rank) if other != rank]
        return sender if sender in others or not others else min(others, key=lambda other: self.members[other].clock)
