"""What a server process does between its Hello and the controller's goodbye."""

from __future__ import annotations

import sys
import time
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from ps import wire
from ps.cluster.processes import JOIN_S, ClusterPort, figures_s, named, number
from ps.config import RunConfig
from ps.control.handshake import Hello, LinkEnd
from ps.control.link import NotNeeded, Over
from ps.errors import DeadlineError, Error, OutboxFull, StoppedError
from ps.launch.process.signals import Asked
from ps.launch.serve.follower import follow
from ps.messages import Probe
from ps.server.build import build_server
from ps.server.runtime import Server
from ps.transport.base import Message, Unreachable
from ps.transport.key import key_of_environment
from ps.types import PeerId, server_peer, worker_peer
from ps.web.probes import Own, own_of_process

SPARE_S = 1.0  # a server that is not needed asks again after this
SPARE_JOIN_S = 20.0  # and takes it for the end when nobody answers for so long
IDLE_S = 0.5  # an idle server looks so often whether it is still needed
RETRY_S = 0.005  # what a slow reader had no room for is tried again so often
METRICS_S = 1.0  # the controller hears so often what was measured, unless PS_FIGURES_S is less


def serve_shard(listen: str, advertise: str, asked: Asked | None, record: Path | None) -> LinkEnd | None:
    """See `ps.launch.server.serve`. Where another server has taken its place this one begins anew; while it is not
    needed it asks again and again, until the job is over. Its flags were checked by who has started it."""
    own, told = own_of_process(key_of_environment(), insecure=True), ""
    while True:
        if asked is not None:
            asked.wake = None
        own.left()
        try:
            end = _serve_once(listen, advertise, asked, record, own, SPARE_JOIN_S if told else JOIN_S)
            if end is None or not end.again or (asked is not None and asked.by):
                return end
            why = f"{end.reason}; it joins again as a new one"
        except NotNeeded as error:
            why = str(error)
            time.sleep(SPARE_S)
        except (StoppedError, DeadlineError) as error:
            if not told:
                raise
            failed = isinstance(error, Over) and error.failed
            return LinkEnd(str(error), failed, gone=isinstance(error, DeadlineError))
        if why != told:
            print(f"ps server: {why}", file=sys.stderr, flush=True)
        told = why


def _serve_once(
    listen: str, advertise: str, asked: Asked | None, record: Path | None, own: Own, join_s: float
) -> LinkEnd | None:
    port = ClusterPort(PeerId("server"), key_of_environment())
    try:
        place = port.transport.listen(listen if "://" in listen else f"tcp://{listen}")
        if advertise:
            place = f"tcp://{advertise}:{place.rpartition(':')[2]}"
        hello = Hello("server", data_address=place, shard=number("PS_SHARD", -1))
        address, hello, _ = named(hello)
        welcome = port.join(address, hello, join_s)
    except BaseException:
        port.transport.close()
        raise
    config = welcome.config
    try:
        if asked is not None:
            asked.wake = port.transport.wake
        if welcome.servers.get(welcome.shard, place) != place:  # another one leads this shard
            server = follow(port, welcome, asked, own)
        else:
            job, send = welcome.job, port.send_nowait
            server = build_server(config, welcome.shard, job, send, record=record, empty=port.empty)
        if server is not None:
            own.joined(
                server_peer(welcome.shard), server.metrics, partial(_lacks, server, config), lambda: port.link.idle_s
            )
            _work(port, server, config, asked)
            server.close()
    except Exception as error:
        if asked is not None:
            asked.is_failing = True
        _fail(port, error)
    finally:
        port.close()
    return port.end


def _lacks(server: Server, config: RunConfig) -> str:
    """Why it would be a loss if this process ended, where it need not be one."""
    return "nobody has a copy of its values yet" if config.replicas > 1 and server.is_alone else ""


def _work(port: ClusterPort, server: Server, config: RunConfig, asked: Asked | None) -> None:
    metrics_s, told_at = figures_s(METRICS_S), 0.0
    heard_at = time.monotonic()  # with a controller any silence is fine
    leave_at = float("inf")
    while not _is_over(port.end, server, time.monotonic() - heard_at > config.timeout_s):
        if asked is not None and asked.by and leave_at == float("inf"):
            leave_at = time.monotonic() + config.timeout_s
            _say_why(port, asked)
        if time.monotonic() >= leave_at or (leave_at < float("inf") and port.end is not None):
            return
        item = port.transport.recv(RETRY_S if server.has_unsent else min(IDLE_S, metrics_s))
        now = time.monotonic()
        port.link.is_at_work()
        is_life = item is not None and not item[0].startswith("follower:")  # which only asks whether this one lives
        if is_life or port.end is None or (now - heard_at > config.timeout_s and _has_workers(port, server)):
            heard_at = now
        if item is None:
            server.retry_unsent()
        else:
            server.receive(*item, now)
        if now - told_at >= metrics_s:
            told_at = now
            server.measure_tables()
            port.measured(server.metrics)


def _has_workers(port: ClusterPort, server: Server) -> bool:
    """Whether one that takes part is still connected: it may say nothing for long, as it computes."""
    for rank in [rank for rank, is_live in enumerate(server.shard.ledger.live_W) if is_live]:
        try:
            port.send_nowait(worker_peer(rank), Message(wire.encode(port.transport.job, Probe(0))))  # asks for nothing
        except Unreachable:
            continue
        except OutboxFull:
            pass
        return True
    return False


def _fail(port: ClusterPort, error: Exception) -> NoReturn:
    """A mistake in a plug-in of the user's, or of ours. It is printed before the controller hears of it, which ends all
    processes. Raises: SystemExit."""
    if isinstance(error, Error):
        print(f"ps server: {error}", file=sys.stderr, flush=True)
    else:
        traceback.print_exc()
    with suppress(Unreachable, OutboxFull):
        port.link.leaving(f"{type(error).__name__}: {error}")
    raise SystemExit(1) from None


def _say_why(port: ClusterPort, asked: Asked) -> None:
    """The controller then ends the job, names what is lost, and says goodbye. One that was asked to end as well has the
    values saved first."""
    asked.give_back()  # a second signal ends this process at once
    with suppress(Unreachable, OutboxFull):
        port.link.leaving(f"it was asked to stop by {asked.by}")


def _is_over(end: LinkEnd | None, server: Server, silent: bool) -> bool:
    """Without a controller nobody says when all is over; a server must not be left behind for ever. One that may come
    back is waited for, as it may have values to save."""
    return end is not None and (not end.gone or silent or not (end.stays or any(server.shard.ledger.live_W)))
