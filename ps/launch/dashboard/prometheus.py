"""The state of a run, as Prometheus reads it. What its processes have measured stands beside it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from ps.launch.dashboard.state import Board
from ps.web.exposition import measured

WORKERS = ("expected", "running", "lost", "done")
SERVERS = WORKERS
FOLLOWERS = ("expected", "filling", "ready")


def families(board: Board) -> Iterator[Metric]:
    """All of one scrape."""
    status = board.status
    if not status:
        return
    info = GaugeMetricFamily("ps_info", "1, with the release of the controller.", labels=["release"])
    info.add_metric([status["release"]], 1)
    yield info
    yield _gauge("ps_run_seconds", "Since the start of the run.", board.seconds)
    yield _gauge("ps_ended", "1: the job is over.", status["stopped"] is not None)
    yield _gauge("ps_failed", "1: the run has failed.", board.has_failed)
    yield _states("ps_workers", "Workers by state.", [one["state"] for one in status["workers"]], WORKERS)
    yield _states("ps_servers", "Servers by state.", [one["state"] for one in status["servers"]], SERVERS)
    yield from _of_followers(board)
    yield from _of_workers(board)
    yield from _of_checkpoints(board)
    replaced = sum(event.startswith("server ") for event in status["events"])  # and not: no state can be written
    yield _counter("ps_servers_replaced", "Lost servers that the run has outlived.", replaced)
    yield _counter("ps_refused_peers", "Processes that could not join.", status["refused"])
    yield _counter("ps_rejected_frames", "Messages to the controller that did not hold.", status["rejected"])
    yield _counter("ps_dropped_logs", "Calls of client.log that nobody took in time.", status["dropped_logs"])
    yield from measured(board.seen())


def _of_followers(board: Board) -> Iterator[Metric]:
    """Nothing in runs without."""
    found = {str(one["shard"]): one["follower"] for one in board.status["servers"] if "follower" in one}
    if found:
        what = "Followers by state; only ready ones can take over."
        yield _states("ps_followers", what, list(found.values()), FOLLOWERS)
        ready = GaugeMetricFamily("ps_server_copied", "1: a follower has all that it has.", labels=["server"])
        for server, state in found.items():
            ready.add_metric([server], state == "ready")
        yield ready


def _of_workers(board: Board) -> Iterator[Metric]:
    clocks = GaugeMetricFamily("ps_worker_clock", "Finished clocks, as the controller knows.", labels=["worker"])
    silent = GaugeMetricFamily("ps_worker_silent_seconds", "Since the last sign of life.", labels=["worker"])
    lost = GaugeMetricFamily("ps_worker_lost", "1: it was lost, and no other has its place.", labels=["worker"])
    logged = GaugeMetricFamily("ps_logged", "The last value of client.log.", labels=["worker", "name"])
    for one in board.status["workers"]:
        worker = str(one["rank"])
        clocks.add_metric([worker], one["clock"])
        lost.add_metric([worker], one["state"] == "lost")
        if one["state"] == "running":
            silent.add_metric([worker], one["silent_s"])
        for name, value in one["logged"].items():
            logged.add_metric([worker, name], value)
    yield from (clocks, silent, lost, logged)


def _of_checkpoints(board: Board) -> Iterator[Metric]:
    """Nothing in runs without."""
    status, made = board.status, board.status["checkpoint"]
    if status["checkpoint_every_s"] is None:
        return
    if made is not None:
        yield _gauge("ps_checkpoint_clock", "Of the last checkpoint.", made["clock"])
        yield _gauge("ps_checkpoint_bytes", "Of the last checkpoint.", made["bytes"])
    if status["checkpoint_every_s"]:
        about = "From one to the next, as --checkpoint-every says; not where it counts clocks."
        yield _gauge("ps_checkpoint_every_seconds", about, status["checkpoint_every_s"])
    age_s = board.seconds if board.checkpoint_age_s is None else board.checkpoint_age_s
    yield _gauge("ps_checkpoint_age_seconds", "Since the last checkpoint, or the start of the run.", age_s)
    yield _gauge("ps_checkpoint_failing", "1: the last one could not be made.", bool(board.status["checkpoint_error"]))


def _gauge(name: str, what: str, value: float) -> Metric:
    return GaugeMetricFamily(name, what, value=float(value))


def _counter(name: str, what: str, value: int) -> Metric:
    return CounterMetricFamily(name, what, value=value)


def _states(name: str, what: str, found: list[str], known: tuple[str, ...]) -> Metric:
    """States in which nobody is, too: an alert on one that has never been would not see it."""
    family, counts = GaugeMetricFamily(name, what, labels=["state"]), Counter(found)
    for state in known:
        family.add_metric([state], counts[state])
    return family
