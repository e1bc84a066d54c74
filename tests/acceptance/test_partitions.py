"""A replicated job under network partitions between emulated hosts: it trains on, and applies every push once."""

import json
import time
from typing import NamedTuple

import numpy as np
import pytest
from safetensors.numpy import load_file

from benchmarks.emulated_hosts import PSCTL, address, emulate_hosts, unavailable_reason
from tests.integration.processes.helpers import wait_until

pytestmark = pytest.mark.acceptance

DEADLINE_S = 200.0
CONTROLLER, SERVERS, WORKERS = "h1", ("h2", "h3"), ("h4", "h5")
CONTROLLER_ADDRESS = f"{address(CONTROLLER)}:7070"
# Each push adds 1 to an element of its own, and each clock adds one byte to the worker's file.
TRAIN = """
import os, time, numpy as np, ps
with ps.connect() as client, open(f"clocks{client.rank}", "ab", buffering=0) as clocks:
    client.register({"count": np.zeros((2, 16384), np.float32)})
    while not os.path.exists("finish"):
        client.pull()
        increment = np.zeros((2, 16384), np.float32)
        increment[client.rank, client.clock] = 1
        client.push({"count": increment})
        client.tick()
        clocks.write(b".")
        time.sleep(0.05)
"""


class Partition(NamedTuple):
    """Links to cut. "a>b" drops the frames from a to b, and "a" all frames from and to a."""

    links: str
    seconds: float
    kills_primary: bool = False


ONE_WAY = ["primary>controller", "controller>primary", "primary>follower", "follower>primary"]
ONE_WAY += ["primary>worker0", "worker0>primary", "follower>controller"]
BETWEEN_REPLICAS = "primary>follower follower>primary"
SCENARIOS = {
    "each_link": [Partition(links, 7) for links in (*ONE_WAY, BETWEEN_REPLICAS, "controller")],
    "primary_dies_apart_from_follower": [
        Partition(BETWEEN_REPLICAS, 1, kills_primary=True),
        Partition("primary>controller", 5),
        Partition("controller>primary", 5),
    ],
    "primary_dies_while_controller_is_isolated": [Partition("controller", 5, kills_primary=True)],
    "controller_isolated_beyond_timeout": [Partition("controller", 65)],
    "workers_miss_primary_beyond_timeout": [Partition("primary>worker0 primary>worker1", 75)],
}


class Job:
    """A controller, a primary, its follower and two workers, each on a host of its own."""

    def __init__(self, hosts):
        self.hosts, self.folder = hosts, hosts.folder
        (self.folder / "train.py").write_text(TRAIN)
        flags = ["--insecure", f"--host={address(CONTROLLER)}", "--workers=2", "--replicas=2", "--optimizer=add"]
        flags += ["--consistency=bsp", "--state=state", "--save=model", "--transport=zmq"]
        self.controller = hosts.start(CONTROLLER, *PSCTL, "controller", *flags)
        self.servers = {host: self.start_server(host) for host in SERVERS}
        for host in WORKERS:
            self.start(host, "worker", "train.py")

    def start(self, host, *args):
        return self.hosts.start(host, "env", f"PS_CONTROLLER={CONTROLLER_ADDRESS}", *PSCTL, *args)

    def start_server(self, host):
        return self.start(host, "server", "--insecure", f"--listen={address(host)}:0")

    @property
    def output(self):
        return (self.folder / f"{CONTROLLER}.log").read_text()

    def clock(self, rank):
        path = self.folder / f"clocks{rank}"
        return path.stat().st_size if path.exists() else 0

    def wait(self, what, condition):
        def is_met():
            time.sleep(0.2)  # leave the processors to the job
            assert self.controller.poll() is None, self.output
            return condition()

        wait_until(what, is_met, DEADLINE_S)

    def wait_for_progress(self):
        goals = [self.clock(rank) + 20 for rank in range(2)]
        self.wait("20 more clocks", lambda: all(self.clock(rank) >= goals[rank] for rank in range(2)))

    def shard(self):
        status = self.hosts.output(CONTROLLER, *PSCTL, "status", CONTROLLER_ADDRESS, "--json")
        return json.loads(status)["servers"][0]

    def suffer(self, partition):
        """Cut the links once the job trains with a synchronized follower, and mend them."""
        self.wait_for_progress()
        self.wait("a synchronized follower", lambda: self.shard()["protected"])
        primary = self.shard()["host"]
        (follower,) = set(SERVERS) - {primary}
        roles = dict(controller=CONTROLLER, primary=primary, follower=follower, worker0=WORKERS[0], worker1=WORKERS[1])
        cuts = [[roles[role] for role in link.split(">")] for link in partition.links.split()]
        for source, *targets in cuts:
            self.hosts.netlab("cut", source, *(f"--to={target}" for target in targets))
        if partition.kills_primary:
            self.servers[primary].kill()
        time.sleep(partition.seconds)
        for source, *_ in cuts:
            self.hosts.netlab("mend", source)
        if partition.kills_primary:
            self.servers[primary] = self.start_server(primary)

    def finish(self):
        """End the job, and check that the servers have applied the push of every clock once."""
        (self.folder / "finish").touch()
        assert self.controller.wait(DEADLINE_S) == 0, self.output
        counts = load_file(self.folder / "model")["count"]
        assert np.array_equal(counts, np.arange(counts.shape[1]) < [[self.clock(0)], [self.clock(1)]]), self.output


@pytest.fixture
def job(tmp_path):
    if reason := unavailable_reason():
        pytest.skip(reason)
    with emulate_hosts(5, tmp_path) as hosts:
        yield Job(hosts)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_job_trains_on_after_partitions(job, scenario):
    for partition in SCENARIOS[scenario]:
        job.suffer(partition)
    time.sleep(15)  # stalled connections deliver their old messages at TCP's next retransmission
    job.wait_for_progress()
    job.finish()


def test_job_ends_cleanly_right_after_controller_was_isolated(job):
    job.suffer(Partition("controller", 8))
    job.wait_for_progress()
    job.finish()
