"""Servers die in the middle of everything, their followers lead, and nobody can tell from the results."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import ps
from ps.server.core.log_records import Stays
from ps.server.core.membership import Membership
from ps.server.core.shard import Shard
from ps.testing import schedules
from ps.testing.schedules import check_schedule, check_schedules, draw_schedule, run_schedule
from ps.transport.outbox import Outbox
from ps.worker.core.session import Session
from tests.cases import spread
from tests.sim.schedules.test_schedules import MODELS

KILLS = 3  # of each schedule
SEEDS, CHUNK = 640, 10  # 10,240 schedules in `make soak`, a twentieth of them in each run


@pytest.fixture(autouse=True)
def _slice_by_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    """These models are tiny: a new follower would get all slices at one moment."""
    monkeypatch.setattr("ps.server.replication.stream.FILL_BYTES", 1)


@pytest.mark.parametrize(("first", "name"), spread(20, range(0, SEEDS, CHUNK), MODELS))
def test_random_schedules_with_dying_servers(first: int, name: str) -> None:
    model, drawn = MODELS[name]
    check_schedules(model, range(first, first + CHUNK), kills=KILLS, **drawn)


def forgets_the_last_tick(self: Session, shard: int, now: float, moved: Callable[..., None] = Session.moved) -> None:
    """In rounds a clock is closed once its pushes are gathered, and these die with the server."""
    self._last_tick.pop(shard, None)
    moved(self, shard, now)


def calls_open_clocks_closed(self: Membership, worker: int, stays: Callable[..., Stays] = Membership.stays) -> Stays:
    """A tick waits for a push that was lost, while the next follower is told how far the worker is."""
    return replace(stays(self, worker), clock=self.desk.members[worker].clock)


def nothing(*_: Any) -> None:
    return None


BUGS: dict[str, tuple[type[Any], str, Any, str, int, str]] = {
    "the last tick is not sent again": (Session, "moved", forgets_the_last_tick, "bsp", 2, "liveness"),
    "a leave does not wait": (Session, "_has_unacked", lambda self, shard: False, "bsp", 73, "exactly once"),
    "pushes of who left die": (Membership, "_entrust", nothing, "bsp", 40, "exactly once"),
    "an open clock counts as closed": (Membership, "stays", calls_open_clocks_closed, "quorum:n=2", 67, "reads"),
    "a leave that is known gets no answer": (Shard, "_answer_left", nothing, "ssp:staleness=2", 12, "liveness"),
    "answers leave early": (Outbox, "_hand_over", Outbox._leave, "bsp", 0, "verdicts"),
}


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found_by_its_check(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    where, method, bug, model, seed, check = BUGS[name]
    monkeypatch.setattr(schedules, "EVENTS_MAX", 3000)  # some of them end in no other way
    schedule = draw_schedule(seed, model, kills=KILLS)
    check_schedule(schedule, model)
    monkeypatch.setattr(where, method, bug)
    assert run_schedule(schedule, model).check == check


def train(client: ps.Client) -> None:
    client.register({"w": np.ones((50, 40), np.float32), "b": np.zeros(7, np.float32)})
    while client.clock < 30:
        client.spend(0.01)
        client.push({name: (array + client.rank) / 8 for name, array in client.pull().items()})
        client.tick()


@pytest.mark.parametrize("optimizer", ["adam:lr=0.01", "momentum:lr=0.1,decay=0.9"])
@pytest.mark.parametrize("compression", ["none", "onebit:min_elements=0"])
def test_a_run_ends_in_the_same_bytes_whoever_dies(optimizer: str, compression: str) -> None:
    def run(*killed: str) -> str:
        options = {"optimizer": optimizer, "compression": compression, "on_worker_loss": "wait"}
        with ps.LocalCluster(2, 3, seed=4, replicas=2, **options) as cluster:  # type: ignore[arg-type]
            cluster.start(train)
            for peer in killed:
                cluster.kill(peer)
            cluster.results()
            return cluster.checksum()

    assert run("server:0", "server:1") == run()


def test_copies_are_for_virtual_time() -> None:
    with pytest.raises(ps.ConfigError, match="replicas: expected it with a seed"):
        ps.LocalCluster(replicas=2)
    with pytest.raises(ps.ConfigError, match=r"replicas: .*2, got 3"):
        ps.LocalCluster(replicas=3, seed=1)
