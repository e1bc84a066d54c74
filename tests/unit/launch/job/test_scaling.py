"""Tests for the number of processes that ranges and hosts allow, and for the watch on silent shards."""

from collections import Counter

import pytest

from ps.config import RunConfig
from ps.launch.job.scaling import RankTracker, missing_servers, worker_count
from ps.launch.job.silent_shards import SilentShards

HOSTS = ["a", "a", "b", "c", "d", "e"]
REPLICATED = RunConfig.model_construct(servers=4, replicas=2, server_machines=2)  # 2:4


def test_worker_count_is_one_per_slot_within_the_range():
    assert [worker_count(RunConfig(workers=2, workers_max=4), slots) for slots in (1, 3, 9)] == [2, 3, 4]
    assert worker_count(RunConfig(workers=2), 9) == 2


@pytest.mark.parametrize(("slots", "per_host"), [(2, [8]), (3, [4, 4]), (4, [4, 4, 4]), (6, [3, 3, 3, 3])])
def test_server_hosts_have_room_for_all_copies(slots, per_host):
    assert list(Counter(missing_servers(REPLICATED, 4, HOSTS[:slots], [])).values()) == per_host


def test_idle_host_replaces_a_lost_server_host():
    running = [*"aaacccddd"]
    assert missing_servers(REPLICATED, 4, [*"aecd"], running) == [*"eee"]
    assert missing_servers(REPLICATED, 4, [*"baecd"], [*running, *"eee"]) == []  # b has returned
    assert missing_servers(RunConfig(servers=2), 0, HOSTS, []) == []


def workers(*states):
    return [{"rank": rank, "state": state} for rank, state in enumerate(states)]


def test_only_the_rank_lost_below_the_minimum_is_required():
    ranks = RankTracker(RunConfig(workers=2, workers_max=4))
    ranks.update(workers("running", "running", "running"))
    ranks.update(workers("lost", "running", "running"))
    assert not ranks.is_required(0)
    ranks.update(workers("running", "running", "lost"))  # rank 2 may have been lost before rank 0 was back
    assert ranks.is_required(2)


def test_free_slot_gets_the_lowest_usable_rank_until_a_worker_finishes():
    ranks = RankTracker(RunConfig(workers=1, workers_max=3))
    ranks.retire(1)
    assert (ranks.next_optional({0}), ranks.next_optional({0, 2})) == (2, None)
    ranks.update(workers("done"))
    assert ranks.next_optional({0}) is None


def test_shard_is_overdue_only_if_its_metrics_stay_unchanged():
    servers = [{"shard": shard, "state": state} for shard, state in enumerate(["running", "running", "expected"])]
    before, after = ({"servers": servers, "metrics": {"server:0": cpu, "server:1": 5}} for cpu in (1, 2))
    shards = SilentShards(timeout_s=10)
    shards.suspect(before, now=0)
    assert [shards.take_overdue(after, now) for now in (9, 11, 12)] == [[], [1], []]
