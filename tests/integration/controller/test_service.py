"""The controller's gRPC service on loopback, with scripted servers, workers and readers."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ps import wire
from ps.config import RunConfig
from ps.control import control_pb2 as pb
from ps.control.frames import Body, FromController, read_from_controller, to_controller
from ps.control.handshake import Goodbye, Hello, Refusal, Welcome
from ps.control.rpc import SERVICE, grpc
from ps.controller.rpc import router
from ps.controller.rpc.service import ControlServer
from ps.errors import ConfigError
from ps.messages import (
    Barrier,
    BarrierOpen,
    BatchAsked,
    BatchReady,
    Done,
    Enroll,
    Enrolled,
    Log,
    Lost,
    Placed,
    Progress,
    Register,
    Registered,
    Rejected,
    Stop,
    Waiting,
)
from ps.types import Clock, WorkerId
from tests.integration.control.peers import SPEC, WAIT_S, Cluster, Peer, done, place

CHECKOUT = Path(__file__).resolve().parents[3]


def first_reply(address: str, first: bytes) -> FromController:
    """Open a stream, send `first`, and return the controller's first frame."""
    with grpc.insecure_channel(address) as channel:
        replied = threading.Event()

        def frames() -> Iterator[bytes]:
            yield first
            replied.wait(WAIT_S)

        call: Any = channel.stream_stream(f"/{SERVICE}/Join")(frames(), timeout=WAIT_S)
        raw = next(call)
        replied.set()
        return read_from_controller(raw)


def test_job_runs_from_hello_to_goodbye() -> None:
    with Cluster(servers=2, workers=2) as cluster:
        servers = cluster.servers()
        assert [peer.link.welcome.shard for peer in servers] == [0, 1]
        workers = [cluster.join("worker") for _ in range(2)]
        addresses = {shard: peer.link.hello.data_address for shard, peer in enumerate(servers)}
        assert all(peer.link.welcome.servers == addresses and peer.link.welcome.shard == -1 for peer in workers)
        enrolled = [peer.enroll(nonce=5 + rank) for rank, peer in enumerate(workers)]
        assert [(int(e.rank), e.nonce, e.size) for e in enrolled] == [(0, 5, 2), (1, 6, 2)]
        for rank, peer in enumerate(workers):
            peer.say(Register(WorkerId(rank), 1, 0, (SPEC,)))
        for shard, peer in enumerate(servers):
            place(peer, shard)
        assert workers[0].expect(Registered).initialise
        workers[1].say(BatchAsked(WorkerId(1), 1, 0))
        assert int(workers[1].expect(Waiting).worker) == 0
        workers[0].say(BatchReady(WorkerId(0), 1, 0))
        assert not workers[1].expect(Registered).initialise
        workers[1].say(Log(WorkerId(1), 1, Clock(4), 0.0, ("loss",), (0.5,)))
        workers[1].say(Progress(WorkerId(1), 1, Clock(4)))
        for rank, peer in enumerate(workers):
            done(peer, rank)
        assert [peer.end() for peer in (*servers, *workers)] == [("all workers are done", False)] * 4
        assert cluster.server.wait(WAIT_S) and cluster.server.outcome == ("all workers are done", False)
        status = cluster.server.status()
        assert [(w["rank"], w["state"], w["clock"]) for w in status["workers"]] == [(0, "done", 0), (1, "done", 4)]
        assert status["workers"][1]["logged"] == {"loss": 0.5} and status["workers"][1]["silent_s"] >= 0
        assert status["servers"][1].items() >= {"shard": 1, "address": addresses[1], "state": "done"}.items()
        assert (status["stopped"], status["failed"], status["rejected"]) == ("all workers are done", False, 0)


def test_disconnected_worker_is_reported_to_servers_and_job_continues() -> None:
    with Cluster(servers=2, workers=2) as cluster:
        servers, workers = cluster.servers(), cluster.workers(2)
        workers[0].link.close()
        assert [peer.expect(Lost) for peer in servers] == [Lost(WorkerId(0), 1, False)] * 2
        workers[1].say(Barrier(WorkerId(1), 1, 1, False))
        assert workers[1].expect(BarrierOpen).number == 1
        assert cluster.server.status()["workers"][0]["state"] == "lost"


def test_killed_worker_process_is_lost() -> None:
    script = """
import sys
from ps import wire
from ps.control.handshake import Hello
from ps.control.link import ControlLink
from ps.messages import Enroll
link = ControlLink(sys.argv[1], Hello("worker"), lambda raw: print("enrolled", flush=True), print)
link.send(wire.encode(link.welcome.job, Enroll(-1, False, 1)))
sys.stdin.read()
"""
    with Cluster(servers=1, workers=2) as cluster:
        (server,) = cluster.servers()
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": CHECKOUT}
        with subprocess.Popen([sys.executable, "-c", script, cluster.server.address], **pipes) as process:
            assert process.stdout is not None and process.stdout.readline() == b"enrolled\n"
            process.kill()
        assert int(server.expect(Lost).worker) == 0


def test_disconnected_server_fails_job_and_names_shard() -> None:
    with Cluster(servers=2, workers=1) as cluster:
        servers, (worker,) = cluster.servers(), cluster.workers(1)
        servers[1].link.close()
        stop = worker.expect(Stop)
        assert stop.failed and "server 1 was lost (its connection ended)" in stop.reason
        assert cluster.server.status()["servers"][1]["state"] == "lost"
        done(worker, 0)
        assert [peer.end() for peer in (servers[0], worker)] == [(stop.reason, True)] * 2
        assert cluster.server.wait(WAIT_S) and cluster.server.outcome == (stop.reason, True)


def test_failed_job_ends_despite_stuck_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(router, "LEAVE_S", 0.05)
    with Cluster(workers=2) as cluster:
        cluster.servers()
        stuck, broken = cluster.workers(2)
        done(broken, 1, "Traceback: boom")
        assert stuck.expect(Stop).failed
        reason, failed = stuck.end()
        assert failed and "worker 1 failed at clock 0:\nTraceback: boom" in reason
        assert cluster.server.wait(WAIT_S)


def test_losses_reported_by_launcher_reach_core() -> None:
    with Cluster(workers=2) as cluster:
        (server,) = cluster.servers()
        workers = cluster.workers(2)
        cluster.server.worker_lost(0, "exit code 137")
        assert int(server.expect(Lost).worker) == 0
        cluster.server.server_lost(0, "exit code 1")
        assert "server 0 was lost (exit code 1)" in workers[1].expect(Stop).reason


def test_new_connection_for_rank_fences_old_one() -> None:
    with Cluster(workers=1) as cluster:
        cluster.servers()
        (old,) = cluster.workers(1)
        new = cluster.join("worker")
        assert (new.enroll(rank=0, nonce=2).incarnation, int(new.link.welcome.shard)) == (2, -1)
        old.say(Progress(WorkerId(0), 1, Clock(9)))
        assert old.expect(Rejected).fenced
        old.link.close()
        new.say(Barrier(WorkerId(0), 2, 1, False))
        assert new.expect(BarrierOpen).number == 1
        assert cluster.server.status()["workers"][0]["state"] == "running"


def test_readers_receive_placements_and_do_not_block_job() -> None:
    with Cluster(workers=1) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        readers = [cluster.join("reader") for _ in range(2)]
        for reader in readers:
            reader.say(Enroll(WorkerId(-1), True, 0))
            assert int(reader.expect(Enrolled).rank) == -1
        readers[0].link.close()
        worker.say(Register(WorkerId(0), 1, 0, (SPEC,)))
        place(server, 0)
        place(readers[1], -1)
        assert cluster.server.status()["rejected"] == 0
        done(worker, 0)
        assert readers[1].expect(Stop).reason == "all workers are done"
        assert readers[1].end() == ("all workers are done", False)


def test_worker_without_progress_is_lost_when_lease_expires() -> None:
    with Cluster(workers=1, lease_s=0.05) as cluster:
        (server,), _ = cluster.servers(), cluster.workers(1)
        assert int(server.expect(Lost).worker) == 0
        reason, failed = server.end()
        assert failed and "no progress for" in reason


def test_invalid_frames_are_counted_and_ignored() -> None:
    with Cluster(workers=1) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        bad = [b"", b"\xc1garbage", wire.encode(b"another job's id", Placed(0, 1))]
        for raw in bad:
            worker.link.send(raw)
        worker.link.metrics("{no json")
        worker.link.metrics("[" * 100_000)
        worker.link._post(Hello("worker"))
        server.say(Placed(7, 1))
        assert "Placed.shard: expected the sender's shard 0, got 7" in server.expect(Rejected).reason
        server.say(Done(WorkerId(0), 1, ""))
        assert "Done.worker: expected the sender, a server, got 0" in server.expect(Rejected).reason
        worker.say(Enroll(WorkerId(-1), False, 3))
        assert "already enrolled as worker 0" in worker.expect(Rejected).reason
        assert cluster.server.status()["rejected"] == len(bad) + 6
        worker.say(Barrier(WorkerId(0), 1, 1, False))
        assert worker.expect(BarrierOpen).number == 1


def test_logged_metrics_are_returned_once_in_order() -> None:
    with Cluster(workers=2) as cluster:
        cluster.servers()
        first, second = cluster.workers(2)
        for clock in (1, 1, 2):
            first.say(Log(WorkerId(0), 1, Clock(clock), 0.0, ("loss", "acc"), (0.5, clock / 2)))
        first.say(Log(WorkerId(0), 7, Clock(9), 0.0, ("loss",), (0.0,)))  # wrong incarnation
        assert first.expect(Rejected).fenced
        first.say(Progress(WorkerId(0), 1, Clock(2)))
        cluster.until(lambda status: status["workers"][0]["clock"] == 2)
        logs = cluster.server.take_logs()
        assert [(log.rank, log.clock, log.values) for log in logs] == [
            (0, clock, {"loss": 0.5, "acc": clock / 2}) for clock in (1, 1, 2)
        ]
        assert logs[0].at <= logs[2].at <= time.monotonic() and cluster.server.take_logs() == []
        second.say(Log(WorkerId(1), 1, Clock(3), 0.0, ("loss",), (0.5,)))
        done(second, 1)
        done(first, 0)
        first.end()
        assert [log.values for log in cluster.server.take_logs()] == [{"loss": 0.5}]  # also after the job has ended


def test_server_gets_requested_shard_if_free() -> None:
    with Cluster(servers=3) as cluster:
        assert cluster.join("server", shard=2).link.welcome.shard == 2
        assert cluster.join("server").link.welcome.shard == 0
        with pytest.raises(ConfigError, match=r"shard: expected one of 0 to 2 .* got 2, which the server at tcp://"):
            cluster.join("server", shard=2)
        with pytest.raises(ConfigError, match=r"shard: expected one of 0 to 2 that no other server holds, got 3; "):
            cluster.join("server", shard=3)
        with pytest.raises(ConfigError, match=r"shard: expected -1 from a reader, got 1"):
            cluster.join("reader", shard=1)


def test_status_shows_latest_metrics_snapshot() -> None:
    with Cluster(workers=1) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        for peer, number in ((server, 1), (worker, 2), (worker, 3)):
            peer.link.metrics(json.dumps({"counters": [["pushes", {}, number]]}))
        status = cluster.until(lambda s: s["metrics"].get("worker:0") == {"counters": [["pushes", {}, 3]]})
        assert status["metrics"]["server:0"] == {"counters": [["pushes", {}, 1]]}


def test_wrong_job_id_is_refused_with_both_ids() -> None:
    with Cluster() as cluster:
        with pytest.raises(ConfigError) as refused:
            cluster.join("worker", job=b"\xee" * 16)
        assert "ee" * 16 in str(refused.value) and cluster.server.job.hex() in str(refused.value)
        assert cluster.server.status()["refused"] == 1
        assert cluster.join("server", job=cluster.server.job).link.welcome.shard == 0


def test_duplicate_and_surplus_servers_are_refused() -> None:
    with Cluster(servers=2) as cluster:
        first = cluster.join("server")
        with pytest.raises(ConfigError, match=r"data_address: expected .* got tcp://.*, which server 0 already uses"):
            cluster.join("server", data_address=first.link.hello.data_address)
        cluster.join("server")
        with pytest.raises(ConfigError, match="servers: expected at most 2 servers, got one more"):
            cluster.join("server")


def test_worker_is_refused_if_servers_do_not_connect_in_time() -> None:
    with Cluster(servers=3, hello_s=0.3) as cluster:
        cluster.join("server")
        with pytest.raises(ConfigError, match=r"expected 3 servers, got 1 after 0\.3 s, 2 missing; start the missing"):
            cluster.join("worker")


def test_missing_server_count_includes_followers() -> None:
    with Cluster(servers=2, replicas=2, hello_s=0.3) as cluster:
        for _ in range(3):
            cluster.join("server")
        with pytest.raises(ConfigError, match=r"expected 4 servers including followers, got 3 after 0\.3 s, 1 missing"):
            cluster.join("worker")


def test_first_frame_must_be_timely_hello() -> None:
    with Cluster(hello_s=0.3) as cluster:
        late = first_reply(cluster.server.address, to_controller(Hello("worker")))
        assert isinstance(late, Refusal) and late.field == "servers"
        for first in (to_controller(Body(b"x")), b"\xffgarbage"):
            refusal = first_reply(cluster.server.address, first)
            assert isinstance(refusal, Refusal) and refusal.field == "hello", refusal
        with grpc.insecure_channel(cluster.server.address) as channel:
            never = threading.Event()

            def silent() -> Iterator[bytes]:
                never.wait(WAIT_S)
                yield from ()

            call: Any = channel.stream_stream(f"/{SERVICE}/Join")(silent(), timeout=WAIT_S)
            refusal = read_from_controller(next(call))
            never.set()
        assert isinstance(refusal, Refusal) and refusal.expected == "a Hello within 0.3 s"


def test_status_and_stop_work_without_joining() -> None:
    with Cluster() as cluster, grpc.insecure_channel(cluster.server.address) as channel:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        get_status: Any = channel.unary_unary(f"/{SERVICE}/Status")
        reply = json.loads(pb.StatusReply.FromString(get_status(b"", timeout=WAIT_S)).json)
        assert reply["workers"][0]["state"] == "running" and reply["stopped"] is None
        stop: Any = channel.unary_unary(f"/{SERVICE}/Stop")
        stop(pb.StopRequest(reason="enough").SerializeToString(), timeout=WAIT_S)
        assert worker.expect(Stop) == Stop("enough", False)
        assert cluster.server.outcome is None  # the worker finishes its clock first
        done(worker, 0)
        assert server.end() == worker.end() == ("enough", False)
        with pytest.raises(grpc.RpcError) as error:
            stop(b"\xff", timeout=WAIT_S)
        assert "INVALID_ARGUMENT" in str(error.value)
        late = first_reply(cluster.server.address, to_controller(Hello("worker")))
        assert late == Goodbye("enough", False)


def test_port_in_use_raises_with_port_number() -> None:
    with Cluster() as cluster:
        port = int(cluster.server.address.rpartition(":")[2])
        second = ControlServer(RunConfig(), port=port)
        with pytest.raises(ConfigError, match=f"port: Cannot listen on 127.0.0.1:{port}"):
            second.start()
        second.close()
        with pytest.raises(ConfigError, match="call start"):
            second.status()


def test_two_controllers_on_one_host_are_independent() -> None:
    with Cluster() as first, Cluster() as second:
        assert first.server.job != second.server.job and first.server.address != second.server.address
        for cluster in (first, second):
            cluster.servers()
            (worker,) = cluster.workers(1)
            assert worker.link.welcome.job == cluster.server.job
        first.server.close()
        assert first.peers[1].end()[0] == "the controller was closed"
        second.peers[1].say(Barrier(WorkerId(0), 1, 1, False))
        assert second.peers[1].expect(BarrierOpen).number == 1


def test_close_sends_goodbye_and_leaks_no_threads() -> None:
    before = set(threading.enumerate())
    with Cluster() as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        cluster.server.close()
        assert server.end() == worker.end() == ("the controller was closed", True)
        assert cluster.server.wait(0) and cluster.server.status()["failed"]
        cluster.server.close()
    deadline = time.monotonic() + WAIT_S
    for thread in set(threading.enumerate()) - before:
        thread.join(max(0.0, deadline - time.monotonic()))
        assert not thread.is_alive(), thread


def test_controller_listens_on_ipv6() -> None:
    server = ControlServer(RunConfig(), host="::1")
    try:
        address = server.start()
    except ConfigError as error:
        pytest.skip(f"no IPv6 loopback here: {error}")
    try:
        assert address.startswith("[::1]:")
        peer = Peer(address, server.job, Hello("server", data_address="tcp://[::1]:1"))
        assert isinstance(peer.link.welcome, Welcome)
        peer.link.close()
    finally:
        server.close()
