"""Elastic jobs: shards migrate as server machines join and leave, and workers scale within their range."""

from __future__ import annotations

from typing import Any

import pytest

from ps.control.controller_connection import ServerNotNeededError
from ps.errors import StoppedError
from ps.messages import (
    AssignFollower,
    Done,
    Enroll,
    EnrollReply,
    FollowerStatus,
    PrimaryChanged,
    Promote,
    Rejected,
    WorkerLost,
)
from ps.types import WorkerId
from tests.integration.control.peers import ScriptedCluster, ScriptedPeer


def migrate(cluster: ScriptedCluster, primaries: dict[int, ScriptedPeer], target: ScriptedPeer) -> ScriptedPeer:
    """Simulate a shard's migration to server `target` and return the previous primary, which may rejoin."""
    shard, seat = target.link.welcome.shard, target.link.welcome.seat
    previous = primaries[shard]
    assert previous.expect(AssignFollower) == AssignFollower(shard, seat)
    previous.send(FollowerStatus(shard, seat, True))
    assert target.expect(Promote).shard == shard
    end = previous.ends.get(timeout=60.0)
    assert end.may_rejoin and not end.failed and not end.lost
    primaries[shard] = target
    return previous


def test_shards_migrate_to_new_machine_and_from_leaving_one() -> None:
    with ScriptedCluster(servers=4, server_machines=1) as cluster:
        primaries = {shard: cluster.join("server", machine="a") for shard in range(4)}
        [worker] = cluster.workers(1)
        for _ in range(2):
            moved = cluster.join("server", machine="b")
            migrate(cluster, primaries, moved)
            notice = worker.expect(PrimaryChanged)
            assert (notice.shard, notice.address) == (moved.link.welcome.shard, moved.link.hello.data_address)
        for machine in ("a", "b"):  # balanced at two shards each
            with pytest.raises(ServerNotNeededError, match="on standby until it is needed"):
                cluster.join("server", machine=machine)
        leaving = next(peer for peer in primaries.values() if peer.link.hello.machine == "a")
        leaving.link.announce_leaving("it was asked to stop by SIGTERM")
        replacement = None
        while replacement is None:  # retry until the controller has processed the notice
            try:
                replacement = cluster.join("server", machine="b")
            except ServerNotNeededError:
                continue
        assert migrate(cluster, primaries, replacement) is leaving
        assert cluster.server.status()["stopped"] is None


def test_leaving_primary_fails_over_to_follower() -> None:
    with ScriptedCluster(replicas=2) as cluster:
        primary, follower = cluster.join("server"), cluster.join("server")
        primary.send(FollowerStatus(0, primary.expect(AssignFollower).replica_id, True))
        primary.link.announce_leaving("it was asked to stop by SIGTERM")
        assert follower.expect(Promote).shard == 0
        assert primary.ends.get(timeout=60.0).may_rejoin
        assert cluster.server.status()["failovers"] == 1
        [event] = cluster.server.status()["events"]
        assert (
            event
            == "server 0 was lost (it was asked to stop by SIGTERM); failed over to its follower without data loss"
        )


def done(peer: ScriptedPeer, rank: int, **fields: Any) -> None:
    peer.send(Done(WorkerId(rank), peer.incarnation, "", **fields))


def test_worker_count_is_capped_at_maximum_and_job_waits_below_minimum() -> None:
    with ScriptedCluster(workers=2, workers_max=3) as cluster:
        [server] = cluster.servers()
        workers = cluster.workers(3)
        extra = cluster.join("worker")
        extra.send(Enroll(WorkerId(-1), False, 9))
        assert "workers: The job already has its maximum of 3" in extra.expect(Rejected).reason
        done(workers[0], 0, leaves=True)
        assert not server.expect(WorkerLost).wait  # two are left
        done(workers[1], 1, leaves=True)
        assert server.expect(WorkerLost).wait
        replacement = cluster.join("worker")
        replacement.send(Enroll(WorkerId(-1), False, 10))
        enrolled = replacement.expect(EnrollReply)
        assert (int(enrolled.rank), enrolled.incarnation) == (1, 2)  # it gets the reserved rank
        replacement.incarnation = 2
        done(replacement, 1)
        cluster.wait_for_status(lambda status: status["workers"][1]["state"] == "done")
        done(workers[2], 2, leaves=True)  # not a failure, because the other worker has finished
        assert workers[2].wait_for_end() == ("all workers are done", False)
        with pytest.raises(StoppedError):
            cluster.join("worker")
