"""Machines that serve come and go: shards move, workers hear of it, and nobody is taken for lost."""

from __future__ import annotations

from typing import Any

import pytest

from ps.control.link import NotNeeded
from ps.errors import StoppedError
from ps.messages import Copied, Done, Enroll, Enrolled, Followed, Lead, Led, Lost, Rejected
from ps.types import WorkerId
from tests.unit.control.peers import Cluster, Peer


def move(cluster: Cluster, leaders: dict[int, Peer], to: Peer) -> Peer:
    """Plays a move to this server; gives the one that had the shard, which hears that it may come again."""
    shard, seat = to.link.welcome.shard, to.link.welcome.seat
    before = leaders[shard]
    assert before.expect(Followed) == Followed(shard, seat)
    before.say(Copied(shard, seat, True))
    assert to.expect(Lead).shard == shard
    end = before.ends.get(timeout=60.0)
    assert end.again and not end.failed and not end.gone
    leaders[shard] = to
    return before


def test_shards_move_to_a_machine_that_comes_and_from_one_that_goes() -> None:
    with Cluster(servers=4, server_machines=1) as cluster:
        leaders = {shard: cluster.join("server", machine="a") for shard in range(4)}
        [worker] = cluster.workers(1)
        for _ in range(2):
            moved = cluster.join("server", machine="b")
            move(cluster, leaders, moved)
            led = worker.expect(Led)
            assert (led.shard, led.place) == (moved.link.welcome.shard, moved.link.hello.data_address)
        for machine in ("a", "b"):  # two each
            with pytest.raises(NotNeeded, match="this one waits until it is needed"):
                cluster.join("server", machine=machine)
        leaving = next(peer for peer in leaders.values() if peer.link.hello.machine == "a")
        leaving.link.leaving("it was asked to stop by SIGTERM")
        taken = None
        while taken is None:  # the controller waits a moment: the whole job may have got the signal
            try:
                taken = cluster.join("server", machine="b")
            except NotNeeded:
                continue
        assert move(cluster, leaders, taken) is leaving
        assert cluster.server.status()["stopped"] is None


def test_a_server_that_is_asked_to_leave_hands_over_to_its_follower() -> None:
    with Cluster(replicas=2) as cluster:
        leader, follower = cluster.join("server"), cluster.join("server")
        leader.say(Copied(0, leader.expect(Followed).seat, True))
        leader.link.leaving("it was asked to stop by SIGTERM")
        assert follower.expect(Lead).shard == 0
        assert leader.ends.get(timeout=60.0).again
        assert cluster.server.status()["failovers"] == 1
        [event] = cluster.server.status()["events"]
        assert event == "server 0 was lost (it was asked to stop by SIGTERM); its follower leads, and nothing is lost"


def done(peer: Peer, rank: int, **more: Any) -> None:
    peer.say(Done(WorkerId(rank), peer.incarnation, "", **more))


def test_workers_join_up_to_the_most_and_are_waited_for_below_the_least() -> None:
    with Cluster(workers=2, workers_max=3) as cluster:
        [server] = cluster.servers()
        workers = cluster.workers(3)
        extra = cluster.join("worker")
        extra.say(Enroll(WorkerId(-1), False, 9))
        assert "workers: expected at most 3, got one more" in extra.expect(Rejected).reason
        done(workers[0], 0, leaves=True)
        assert not server.expect(Lost).wait  # two are left
        done(workers[1], 1, leaves=True)
        assert server.expect(Lost).wait
        another = cluster.join("worker")
        another.say(Enroll(WorkerId(-1), False, 10))
        enrolled = another.expect(Enrolled)
        assert (int(enrolled.rank), enrolled.incarnation) == (1, 2)  # it takes the free place
        another.incarnation = 2
        done(another, 1)
        cluster.until(lambda status: status["workers"][1]["state"] == "done")
        done(workers[2], 2, leaves=True)  # nobody is left to go on, as the other one is through
        assert workers[2].end() == ("all workers are done", False)
        with pytest.raises(StoppedError):
            cluster.join("worker")
