"""Resets and outages of control connections: peers continue, and the job waits only if it cannot do without them."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from ps.control.addresses import split_address
from ps.control.handshake import Hello
from ps.controller.rpc import reconnect
from ps.messages import Barrier, BarrierOpen, Done, LogMetrics, Register, RegisterReply, Rejected, Waiting, WorkerLost
from ps.types import Clock, WorkerId
from tests.integration.control.peers import SPEC, WAIT_S, ScriptedCluster, ScriptedPeer, confirm_placement, send_done
from tests.integration.transport.proxy import Proxy

REMOTE = {"pid_namespace": ""}  # the controller cannot see whether such a process is running


@pytest.fixture
def start(monkeypatch):
    """Return a function that starts a cluster, and a proxy in front of its controller."""
    monkeypatch.setattr(reconnect, "REDIAL_GRACE_S", 0.5)
    with ExitStack() as stack:

        def start(**options):
            cluster = ScriptedCluster(**options)
            proxy = stack.enter_context(closing(Proxy(split_address("controller", cluster.server.address)[1])))
            stack.enter_context(cluster)
            stack.callback(proxy.repair)
            return cluster, proxy

        yield start


def join_through(cluster, proxy, role, **hello):
    hello |= {"data_address": "tcp://127.0.0.1:1"} if role == "server" and "data_address" not in hello else {}
    cluster.peers.append(peer := ScriptedPeer(proxy.address, cluster.server.job, Hello(role, **REMOTE | hello)))
    if role == "worker":
        peer.enroll()
    return peer


def states(status):
    return [worker["state"] for worker in status["workers"]]


def test_resets_lose_and_repeat_no_message(start):
    cluster, proxy = start()
    server, worker = join_through(cluster, proxy, "server"), join_through(cluster, proxy, "worker")
    for clock in range(300):
        worker.send(LogMetrics(WorkerId(0), 1, Clock(clock), 0.0, ("loss",), (1.0,)))
        if clock % 60 == 30:
            worker.send(Barrier(WorkerId(0), 1, clock // 60 + 1, True))
            proxy.reset()
            assert worker.expect(BarrierOpen).number == clock // 60 + 1
    send_done(worker, 0)
    assert cluster.server.wait(WAIT_S) and cluster.server.outcome == ("all workers are done", False)
    assert [logged.clock for logged in cluster.server.take_logs()] == list(range(300))
    assert worker.inbox.empty() and server.inbox.empty()


def test_worker_that_finishes_in_an_outage_waits_to_report_it(start):
    cluster, proxy = start()
    cluster.servers()
    worker = join_through(cluster, proxy, "worker")
    proxy.cut()
    send_done(worker, 0)
    with ThreadPoolExecutor(1) as pool:
        closing = pool.submit(worker.link.close)
        while worker.link.outage.partitioned_at < 0:
            assert not closing.done()
            time.sleep(0.05)
        proxy.repair()
        closing.result(WAIT_S)
    assert cluster.server.outcome == ("all workers are done", False)


def test_others_continue_without_an_unreachable_worker(start):
    cluster, proxy = start(workers=2)
    [server], [_] = cluster.servers(), cluster.workers(1)
    join_through(cluster, proxy, "worker")
    proxy.cut(resets=True)
    assert server.expect(WorkerLost) == WorkerLost(WorkerId(1), 1, False, False)
    assert cluster.join("worker").enroll().rank == 2  # rank 1 stays free for its return


@pytest.mark.parametrize("options", [{"on_worker_loss": "wait"}, {"workers_max": 4}, {}])
def test_worker_is_waited_for_if_the_job_needs_it_or_nobody_is_heard(start, options):
    cluster, proxy = start(workers=2, restart_s=0.1, **options)
    [server] = cluster.servers()
    workers = cluster.workers(1) if options else [join_through(cluster, proxy, "worker")]
    workers.append(join_through(cluster, proxy, "worker"))
    proxy.cut(resets=True)
    time.sleep(3 * reconnect.REDIAL_GRACE_S)
    proxy.repair()
    for rank, worker in enumerate(workers):
        send_done(worker, rank)
    assert server.wait_for_end() == ("all workers are done", False) and server.inbox.empty()


def test_replacement_takes_the_rank_of_a_disconnected_worker(start):
    cluster, proxy = start(on_worker_loss="wait")
    cluster.servers()
    old = join_through(cluster, proxy, "worker")
    proxy.cut(resets=True)
    assert old.ends.get(timeout=WAIT_S).lost
    enrolled = cluster.join("worker").enroll()
    assert (enrolled.rank, enrolled.incarnation) == (0, 2)
    proxy.repair()
    assert "refused to let this process reconnect" in old.wait_for_end()[0]


def test_exit_of_a_local_process_is_not_waited_for(start):
    cluster, proxy = start()
    cluster.servers()
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        worker = join_through(cluster, proxy, "worker", pid=process.pid, pid_namespace=Hello("worker").pid_namespace)
        process.kill()
    proxy.cut(resets=True)
    assert cluster.wait_for_status(lambda status: status["failed"])["stopped"].endswith("no workers remain")
    worker.link._task.cancel()


@pytest.mark.parametrize("is_listening", [False, True])
def test_disconnected_server_is_lost_only_if_its_port_is_closed(start, is_listening):
    cluster, proxy = start()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        join_through(cluster, proxy, "server", data_address=f"tcp://127.0.0.1:{listener.getsockname()[1]}")
        if not is_listening:
            listener.close()
        proxy.cut(resets=True)
        if is_listening:
            time.sleep(3 * reconnect.REDIAL_GRACE_S)
        cluster.wait_for_status(lambda status: status["failed"] != is_listening)


def test_failure_of_a_joining_worker_is_its_own(start):
    cluster, _ = start(workers=1, workers_max=2)
    cluster.servers()
    first, joiner = cluster.workers(2)
    joiner.send(Done(WorkerId(1), 1, "Traceback\nValueError: a bug", True))
    status = cluster.wait_for_status(lambda status: states(status) == ["running", "lost"])
    assert not status["failed"] and status["events"] == ["worker 1 failed while joining or leaving: ValueError: a bug"]
    first.send(Done(WorkerId(0), 1, "ValueError: another bug", True))  # nobody is left to continue
    assert "another bug" in cluster.wait_for_status(lambda status: status["failed"])["stopped"]


@pytest.mark.parametrize(("options", "wrong"), [({"workers": 2}, 2), ({"workers": 3, "workers_max": 4}, 0)])
def test_wrong_shape_that_is_registered_first_is_outvoted(start, options, wrong):
    cluster, _ = start(**options)
    [server], workers = cluster.servers(), cluster.workers(3)
    other = type(SPEC)("w", (4,), "float32", 1.0, None, None, None, False, 1 << 20)
    workers[wrong].send(Register(WorkerId(wrong), 1, 0, (other,)))
    workers[wrong].send(Barrier(WorkerId(wrong), 1, 0, False))
    workers[wrong].expect(BarrierOpen)  # so its registration has arrived
    for rank in {0, 1, 2} - {wrong}:
        workers[rank].send(Register(WorkerId(rank), 1, 0, (SPEC,)))
    assert "expected shape (3,)" in workers[wrong].expect(Rejected).reason
    confirm_placement(server, 0)
    workers[wrong].send(Done(WorkerId(wrong), 1, "ConfigError", True))
    if wrong == 0:  # the job is below its minimum, so a replacement initializes the parameters
        cluster.wait_for_status(lambda status: states(status)[0] == "lost")
        workers[0] = cluster.join("worker")
        workers[0].enroll()
        workers[0].send(Register(WorkerId(0), 2, 0, (SPEC,)))
    while isinstance(reply := workers[0].inbox.get(timeout=WAIT_S), Waiting):
        pass
    assert isinstance(reply, RegisterReply) and not cluster.server.status()["failed"]
