"""Main loop of a server process: join the cluster, serve a shard as its primary, and shut down."""

from __future__ import annotations

import os
import sys
import time
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from ps import wire
from ps.checkpoint.access_check import StoreAccessError, check_access
from ps.cluster.join_cluster import JOIN_S, ClusterDriver, int_from_env, join_args_from_env, report_interval_s
from ps.cluster.worker_sigterm import REPEAT_S
from ps.config import RunConfig
from ps.control import asyncio_thread
from ps.control.controller_connection import JobEndedError, ServerNotNeededError
from ps.control.handshake import Hello, LinkEnd
from ps.errors import DeadlineError, Error, OutboxFull, StoppedError
from ps.launch.advertise import advertised_endpoint
from ps.launch.process.server_stop_signals import SignalWatcher
from ps.launch.serve.shard_follower import run_follower
from ps.messages import Probe
from ps.server.build import build_server
from ps.server.runtime import Server
from ps.transport.base import Message, Unreachable
from ps.transport.key import key_of_environment
from ps.types import PeerId, server_peer, worker_peer
from ps.web.probes import ProcessProbes, process_probes

STANDBY_RETRY_S = 1.0  # interval at which a standby server tries to join again
STANDBY_JOIN_S = 20.0  # a standby server exits if the controller is unreachable for this long
IDLE_S = 0.5  # interval at which an idle server checks whether to exit
RETRY_S = 0.005  # retry interval for messages blocked by a slow receiver
METRICS_S = 1.0  # interval for reporting metrics to the controller, unless PS_FIGURES_S is shorter


def serve_shard(listen: str, advertise: str, signals: SignalWatcher | None, record: Path | None) -> LinkEnd | None:
    """Serve until the job ends, rejoining after being replaced and retrying while on standby.

    See `ps.launch.server.serve` for the arguments, which the caller must have validated.
    """
    asyncio_thread.acquire()  # gRPC may deliver a closed connection's last events to its loop during the next attempt
    try:
        return _serve_repeatedly(listen, advertise, signals, record)
    finally:
        asyncio_thread.release()


def _serve_repeatedly(
    listen: str, advertise: str, signals: SignalWatcher | None, record: Path | None
) -> LinkEnd | None:
    probes, logged_reason = process_probes(key_of_environment(), insecure=True), ""
    while True:
        if signals is not None:
            signals.wake = None
        probes.mark_left()
        try:
            end = _serve_once(listen, advertise, signals, record, probes, STANDBY_JOIN_S if logged_reason else JOIN_S)
            if end is None or not end.may_rejoin or (signals is not None and signals.received):
                return end
            reason = f"{end.reason.rstrip('.')}. Rejoining as a new server."
        except ServerNotNeededError as error:
            reason = str(error)
            time.sleep(STANDBY_RETRY_S)
        except (StoppedError, DeadlineError) as error:
            if not logged_reason:
                raise
            failed = isinstance(error, JobEndedError) and error.failed
            return LinkEnd(str(error), failed, lost=isinstance(error, DeadlineError))
        if reason != logged_reason:
            print(f"ps server: {reason}", file=sys.stderr, flush=True)
        logged_reason = reason


def _serve_once(
    listen: str,
    advertise: str,
    signals: SignalWatcher | None,
    record: Path | None,
    probes: ProcessProbes,
    join_s: float,
) -> LinkEnd | None:
    driver = ClusterDriver(PeerId("server"), key_of_environment())
    try:
        bound = driver.transport.listen(listen if "://" in listen else f"tcp://{listen}")
        endpoint = advertised_endpoint(advertise, bound)
        hello = Hello("server", data_address=endpoint, shard=int_from_env("PS_SHARD", -1))
        address, hello, _ = join_args_from_env(hello)
        welcome = driver.join(address, hello, join_s)
    except BaseException:
        driver.transport.close()
        raise
    config = welcome.config
    try:
        if signals is not None:
            signals.wake, signals.outlasts_launcher = driver.transport.wake, config.checkpoint_dir is not None
        is_follower = welcome.servers.get(welcome.shard, endpoint) != endpoint  # the shard already has a primary
        check_access(config.checkpoint_dir, welcome.job, config.timeout_s, tolerates_outage=is_follower)
        if is_follower:
            server = run_follower(driver, welcome, signals, probes)
        else:
            job, send = welcome.job, driver.send_nowait
            server = build_server(config, welcome.shard, job, send, record=record, empty=driver.empty)
        if server is not None:
            probes.mark_joined(
                server_peer(welcome.shard),
                server.metrics,
                partial(_not_ready_reason, server, config),
                lambda: driver.link.idle_s,
            )
            _serve_loop(driver, server, config, signals)
            server.close()
    except Exception as error:
        if signals is not None:
            signals.is_failing = True
        _fail(driver, error)
    finally:
        driver.close()
    return driver.end


def _not_ready_reason(server: Server, config: RunConfig) -> str:
    """Return why the readiness probe fails (replication is on, but no follower is in sync), or "" if ready."""
    return "no follower is in sync yet" if config.replicas > 1 and server.is_only_replica else ""


def _serve_loop(driver: ClusterDriver, server: Server, config: RunConfig, signals: SignalWatcher | None) -> None:
    metrics_s, reported_at = report_interval_s(METRICS_S), 0.0
    now = active_at = time.monotonic()  # silence matters only after the controller is lost
    leave_at = restore_at = float("inf")
    while not _should_exit(driver, server, now - active_at > config.timeout_s):
        if signals is not None and signals.received and leave_at == float("inf"):
            leave_at = time.monotonic() + config.timeout_s
            restore_at = time.monotonic() + (REPEAT_S if signals.outlasts_launcher else 0.0)
            _announce_shutdown(driver, signals)
        if signals is not None and time.monotonic() >= restore_at:
            restore_at = float("inf")
            signals.restore_handlers()  # a second signal terminates the process immediately
        # A job with checkpoints ends within the controller's deadlines, which allow for a slow final checkpoint.
        is_overdue = time.monotonic() >= leave_at and config.checkpoint_dir is None
        if is_overdue or (leave_at < float("inf") and driver.end is not None):
            return
        item = driver.transport.recv(RETRY_S if server.has_unsent else min(IDLE_S, metrics_s))
        now = time.monotonic()
        driver.link.mark_alive()
        is_activity = item is not None and not item[0].startswith("follower:")  # followers' probes are not activity
        if is_activity or driver.end is None or (now - active_at > config.timeout_s and _has_workers(driver, server)):
            active_at = now
        if item is None:
            server.retry_unsent()
        else:
            server.receive(*item, now)
        if now - reported_at >= metrics_s:
            reported_at = now
            driver.update_process_gauges(server.metrics)
            driver.send_metrics(server.snapshot_metrics())


def _has_workers(driver: ClusterDriver, server: Server) -> bool:
    """Return whether any live worker is still connected. A worker may be silent for a long time while computing."""
    for rank in [rank for rank, is_live in enumerate(server.shard.ledger.live_W) if is_live]:
        try:
            # connectivity check
            driver.send_nowait(worker_peer(rank), Message(wire.encode(driver.transport.job, Probe(0))))
        except Unreachable:
            continue
        except OutboxFull:
            pass
        return True
    return False


def _fail(driver: ClusterDriver, error: Exception) -> NoReturn:
    """Print a fatal error, report it to the controller and raise SystemExit.

    Printing comes first, because the report causes all processes to be terminated.
    """
    if isinstance(error, Error):
        print(f"ps server: {error}", file=sys.stderr, flush=True)
    else:
        traceback.print_exc()
    with suppress(Unreachable, OutboxFull):
        driver.link.announce_leaving(f"{type(error).__name__}: {error}")
    raise SystemExit(os.EX_CONFIG if isinstance(error, StoreAccessError) else 1) from None


def _announce_shutdown(driver: ClusterDriver, signals: SignalWatcher) -> None:
    """Notify the controller that this server received a termination signal.

    The controller fails over or ends the job. If it was signaled too, it saves the parameters first.
    """
    with suppress(Unreachable, OutboxFull):
        driver.link.announce_leaving(f"it was asked to stop by {signals.received}")


def _should_exit(driver: ClusterDriver, server: Server, silent: bool) -> bool:
    """Return whether the server should exit.

    It outlasts a partition. Once the controller is gone, it exits when the workers have timed out or left. If the
    controller may restart, it always waits for the timeout, because the parameters may still have to be saved.
    """
    if (end := driver.end) is None or driver.link.outage.is_partitioned:
        return False
    return not end.lost or silent or not (end.may_reconnect or any(server.shard.ledger.live_W))
