"""A server process that follows another one, until it has to lead."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial

from ps import wire
from ps.cluster.processes import ClusterPort
from ps.control.handshake import Welcome
from ps.errors import FrameError, OutboxFull
from ps.launch.process.signals import Asked
from ps.messages import Fed, Follow, Had, Lead, Probe
from ps.server.build import build_follower, build_server
from ps.server.replication.stream import Receiving
from ps.server.runtime import Server
from ps.transport.base import Message, Unreachable
from ps.types import CONTROLLER, PeerId, server_peer
from ps.web.probes import Own

ASK_S = 0.2  # who has nothing yet asks again after this
IDLE_S = 0.5


def follow(port: ClusterPort, welcome: Welcome, asked: Asked | None, own: Own) -> Server | None:
    """The server that it becomes, once the one that leads its shard has died; None: the job was over before."""
    shard, config = welcome.shard, welcome.config
    leader, asked_at = server_peer(shard), 0.0
    receiving = Receiving(shard, welcome.seat, partial(build_follower, config, port.empty))
    port.is_known_as(PeerId(f"follower:{welcome.seat}"))
    port.follows(shard, welcome.servers[shard])
    lacks = partial(_lacks, receiving)
    own.joined(f"follower of server {shard}", lacks=lacks, idle_s=lambda: port.link.idle_s)
    early: list[tuple[PeerId, Message]] = []  # from workers who have heard sooner than we that we lead
    while not (asked is not None and asked.by) and not _is_over(port, leader, config.timeout_s):
        port.link.is_at_work()
        if receiving.follower is None and time.monotonic() - asked_at > ASK_S:
            asked_at = time.monotonic()
            _say(port, shard, receiving.asks())
        item = port.transport.recv(ASK_S if receiving.follower is None else IDLE_S)
        if item is None:
            continue
        sender, message = item
        try:
            first, *rest = wire.decode(message.header, welcome.job)
        except FrameError:  # from a stranger
            message.release()
            continue
        if sender not in (CONTROLLER, leader):
            early.append(item)
            continue
        if isinstance(first, Lead):
            assert receiving.follower is not None, "it has told nobody that it could lead"
            port.leads(shard)
            server = build_server(config, shard, welcome.job, port.send_nowait, led=receiving.follower)
            for other, said in [(CONTROLLER, Message(wire.encode(welcome.job, *rest))), *early]:
                server.receive(other, said, time.monotonic())
            return server
        if isinstance(first, Fed):
            _say(port, shard, receiving.take(first, message.buffers))
        message.release()
    return None


def _lacks(receiving: Receiving) -> str:
    return "" if receiving.is_whole else "it has not got a copy of all values yet"


def _is_over(port: ClusterPort, leader: PeerId, timeout_s: float) -> bool:
    """Without a controller it is when nobody leads any more, after some time in which both may come back."""
    if port.end is None or not port.end.gone:
        return port.end is not None
    try:
        port.send_nowait(leader, Message(wire.encode(port.transport.job, Probe(0))))  # asks for nothing
    except Unreachable:
        return not port.end.stays or time.monotonic() - port.ended_at > timeout_s
    except OutboxFull:
        pass
    return False


def _say(port: ClusterPort, shard: int, body: Follow | Had) -> None:
    """What is lost is noticed by a gap."""
    with suppress(Unreachable, OutboxFull):
        port.send_nowait(server_peer(shard), Message(wire.encode(port.transport.job, body)))
