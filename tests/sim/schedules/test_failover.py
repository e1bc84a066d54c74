"""Server crashes at random times, with failover to followers, must not affect the results."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import ps
from ps.server.core.log_records import PendingPushes
from ps.server.core.membership import Membership
from ps.server.core.shard import Shard
from ps.testing import fault_injection
from ps.testing.fault_injection import check_schedule, check_schedules, draw_schedule, run_schedule
from ps.transport.batching_send_queue import Outbox
from ps.worker.core.session import Session
from tests.cases import sampled_product
from tests.sim.schedules.test_schedules import MODELS

KILLS = 3  # per schedule
SEEDS, CHUNK = 640, 10  # 10,240 schedules in `make soak`; a normal run covers one in twenty


@pytest.fixture(autouse=True)
def _incremental_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Force an incremental initial sync. These tiny models would otherwise be synced in a single burst."""
    monkeypatch.setattr("ps.server.replication.stream.SYNC_WINDOW_BYTES", 1)


@pytest.mark.parametrize(("first", "name"), sampled_product(20, range(0, SEEDS, CHUNK), MODELS))
def test_random_schedules_with_server_crashes(first: int, name: str) -> None:
    model, options = MODELS[name]
    check_schedules(model, range(first, first + CHUNK), kills=KILLS, **options)


def skip_tick_resend(
    self: Session, shard: int, now: float, on_failover: Callable[..., None] = Session.on_failover
) -> None:
    """Bug: do not resend the last tick, although the gathered pushes that closed it died with the server."""
    self._last_tick.pop(shard, None)
    on_failover(self, shard, now)


def report_open_clock(
    self: Membership, worker: int, pending_pushes: Callable[..., PendingPushes] = Membership.pending_pushes
) -> PendingPushes:
    """Bug: report a clock as finished to a new follower while its tick still waits for a lost push."""
    return replace(pending_pushes(self, worker), clock=self.context.members[worker].clock)


def do_nothing(*_: Any) -> None:
    return None


BUGS: dict[str, tuple[type[Any], str, Any, str, int, str]] = {
    "the last tick is not sent again": (Session, "on_failover", skip_tick_resend, "bsp", 2, "liveness"),
    "a leave does not wait": (Session, "_has_unacked", lambda self, shard: False, "bsp", 73, "exactly once"),
    "a departed worker's pushes are lost": (Membership, "_replicate_pending", do_nothing, "bsp", 40, "exactly once"),
    "an open clock counts as closed": (Membership, "pending_pushes", report_open_clock, "quorum:n=2", 67, "reads"),
    "a leave is not acknowledged again": (Shard, "_repeat_leave_ack", do_nothing, "ssp:staleness=2", 12, "liveness"),
    "replies precede replication": (Outbox, "_submit", Outbox._send_or_queue, "bsp", 0, "verdicts"),
}


@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_detected_by_expected_check(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    target, method, bug, model, seed, check = BUGS[name]
    monkeypatch.setattr(fault_injection, "EVENTS_MAX", 3000)  # some bugs make the run endless
    schedule = draw_schedule(seed, model, kills=KILLS)
    check_schedule(schedule, model)
    monkeypatch.setattr(target, method, bug)
    assert run_schedule(schedule, model).check == check


def train(client: ps.Client) -> None:
    client.register({"w": np.ones((50, 40), np.float32), "b": np.zeros(7, np.float32)})
    while client.clock < 30:
        client.spend(0.01)
        client.push({name: (array + client.rank) / 8 for name, array in client.pull().items()})
        client.tick()


@pytest.mark.parametrize("optimizer", ["adam:lr=0.01", "momentum:lr=0.1,decay=0.9"])
@pytest.mark.parametrize("compression", ["none", "onebit:min_elements=0"])
def test_failover_result_is_bitwise_identical(optimizer: str, compression: str) -> None:
    def run(*killed: str) -> str:
        options = {"optimizer": optimizer, "compression": compression, "on_worker_loss": "wait"}
        with ps.LocalCluster(2, 3, seed=4, replicas=2, **options) as cluster:  # type: ignore[arg-type]
            cluster.start(train)
            for peer in killed:
                cluster.kill(peer)
            cluster.results()
            return cluster.checksum()

    assert run("server:0", "server:1") == run()


def test_local_cluster_replication_requires_seed_and_at_most_two_replicas() -> None:
    with pytest.raises(ps.ConfigError, match="replicas: LocalCluster supports this option only in the simulator"):
        ps.LocalCluster(replicas=2)
    with pytest.raises(ps.ConfigError, match=r"replicas: .*2, got 3"):
        ps.LocalCluster(replicas=3, seed=1)
