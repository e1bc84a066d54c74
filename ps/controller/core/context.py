"""State and operations shared by the controller and its components, so that no component imports the controller."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ps.controller.core.actions import ControlSend
from ps.controller.core.members import Members
from ps.messages import TEXT_MAX, Stop, Waiting, WorkerIdle, WorkerLost
from ps.types import PeerId, WorkerId, server_peer, worker_peer


class ShardCommand(NamedTuple):
    """A command that was broadcast to all shards and awaits their confirmation."""

    missing: set[int]  # shards that have not confirmed it
    follow_up: list[ControlSend]  # sent once every shard has confirmed it
    body: Any


class ControllerContext:
    """The job's membership, stop state, message handlers and outgoing messages.

    Each component adds its handlers, by message type, when it is created.

    Args:
        reports_idle: Tell shards when a worker is blocked on other workers. Shards that commit by quorum need this so
            that they do not wait for its pushes.
    """

    def __init__(self, members: Members, shards: int, reports_idle: bool) -> None:
        self.members, self.shards, self._reports_idle = members, shards, reports_idle
        self.now = 0.0  # time of the current event
        self.readers: list[PeerId] = []
        self.stopped: Stop | None = None
        self.culprit: PeerId | None = None  # the worker or server whose failure stopped the job
        self.outgoing: list[ControlSend] = []
        self.worker_handlers: dict[type, Callable[[Any], None]] = {}  # for messages of a rank's current process
        self.peer_handlers: dict[type, Callable[[PeerId, Any], None]] = {}  # for all others, with their sender
        self._last_command = 0
        self._unconfirmed: dict[int, ShardCommand] = {}  # by command number
        self._idle_notices: dict[int, WorkerIdle] = {}  # the latest one per rank

    def post(self, to: PeerId, body: Any) -> None:
        """Add a message to the actions of the current event."""
        self.outgoing.append(ControlSend(to, body))

    def take_outgoing(self) -> list[ControlSend]:
        """Return and clear the messages posted so far."""
        sends, self.outgoing = self.outgoing, []
        return sends

    def waiting_for(self, rank: int, number: int) -> Waiting:
        """Build the notice that barrier, registration or request `number` is waiting for worker `rank`."""
        member = self.members[rank]
        silent_s = self.now - member.last_seen if member.incarnation else -1.0
        return Waiting(number, -1, WorkerId(rank), member.clock, silent_s)

    def set_idle(self, ranks: list[int], idle: bool, follow_up: list[ControlSend] | None = None) -> None:
        """Tell the shards that workers are blocked or active again, and send `follow_up` once all shards confirm."""
        if not self._reports_idle:
            self.outgoing += follow_up or []
            return
        for rank in ranks:
            notice = partial(WorkerIdle, worker=WorkerId(rank), is_idle=idle)
            self.command_shards(notice, (follow_up or []) if rank == ranks[-1] else [])

    def command_shards(self, build: Callable[[int], Any], follow_up: list[ControlSend]) -> None:
        """Broadcast `build(command_number)` to the shards, and send `follow_up` once all of them confirm it."""
        self._last_command += 1
        body = build(self._last_command)
        self._unconfirmed[self._last_command] = ShardCommand(set(range(self.shards)), follow_up, body)
        if isinstance(body, WorkerIdle):
            self._idle_notices[int(body.worker)] = body
        for shard in range(self.shards):
            self.post(server_peer(shard), body)

    def on_confirmed(self, shard: int, number: int) -> None:
        """Record that a shard has applied a command. A new primary may confirm completed commands again."""
        if (command := self._unconfirmed.get(number)) is not None:
            command.missing.discard(shard)
            if not command.missing:
                del self._unconfirmed[number]
                self.outgoing += command.follow_up

    def is_unconfirmed(self, command_type: type) -> bool:
        """Return whether a shard has yet to confirm a command of this type."""
        return any(isinstance(command.body, command_type) for command in self._unconfirmed.values())

    def commands_to_resend(self, shard: int) -> list[Any]:
        """Return the commands that a shard's new primary needs: each worker's idle state, then unconfirmed commands."""
        pending = [command.body for command in self._unconfirmed.values() if shard in command.missing]
        return [*self._idle_notices.values(), *(body for body in pending if not isinstance(body, WorkerIdle))]

    def announce_loss(self, rank: int, wait: bool, report_cursors: bool = False) -> None:
        """Tell every shard that a worker is lost. See `WorkerLost` for the arguments."""
        notice = WorkerLost(WorkerId(rank), self.members[rank].incarnation, wait, report_cursors)
        for shard in range(self.shards):
            self.post(server_peer(shard), notice)

    def stop(self, reason: str, failed: bool, culprit: PeerId | None = None, drops_lost: bool = True) -> None:
        """Stop the job and notify its workers and readers. Only the first call has an effect.

        Args:
            drops_lost: Let the servers commit their open rounds without the workers that were to be replaced.
        """
        if self.stopped is not None:
            return
        self.culprit = culprit
        self.stopped = Stop(reason.encode(errors="replace")[:TEXT_MAX].decode(errors="ignore"), failed)
        for rank, member in sorted(self.members.items()):
            if member.state == "running":
                self.post(worker_peer(rank), self.stopped)
            elif member.state == "lost" and drops_lost:
                self.announce_loss(rank, wait=False)  # it will not be restarted now
        self.members.release_reserved()
        for reader in self.readers:
            self.post(reader, self.stopped)
