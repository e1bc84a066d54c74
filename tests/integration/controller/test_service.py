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
from ps.control.frames import FromController, MessageFrame, decode_controller_frame, encode_peer_frame
from ps.control.grpc_channels import SERVICE, grpc
from ps.control.handshake import ControlWelcome, Goodbye, Hello, Refusal
from ps.controller.rpc import router
from ps.controller.rpc.service import ControlServer
from ps.errors import ConfigError
from ps.messages import (
    Barrier,
    BarrierOpen,
    Done,
    Enroll,
    EnrollReply,
    LogMetrics,
    ProgressReport,
    Register,
    RegisterReply,
    RegistrationPoll,
    RegistrationReady,
    Rejected,
    SlicesPlaced,
    Stop,
    Waiting,
    WorkerLost,
)
from ps.messages.state_transfer import ChiefChanged
from ps.types import Clock, WorkerId
from tests.integration.control.peers import SPEC, WAIT_S, ScriptedCluster, ScriptedPeer, confirm_placement, send_done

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
        return decode_controller_frame(raw)


def test_job_runs_from_hello_to_goodbye() -> None:
    with ScriptedCluster(servers=2, workers=2) as cluster:
        servers = cluster.servers()
        assert [peer.link.welcome.shard for peer in servers] == [0, 1]
        workers = [cluster.join("worker") for _ in range(2)]
        addresses = {shard: peer.link.hello.data_address for shard, peer in enumerate(servers)}
        assert all(peer.link.welcome.servers == addresses and peer.link.welcome.shard == -1 for peer in workers)
        enrolled = [peer.enroll(nonce=5 + rank) for rank, peer in enumerate(workers)]
        assert [(int(e.rank), e.nonce, e.size) for e in enrolled] == [(0, 5, 2), (1, 6, 2)]
        for rank, peer in enumerate(workers):
            peer.send(Register(WorkerId(rank), 1, 0, (SPEC,)))
        for shard, peer in enumerate(servers):
            confirm_placement(peer, shard)
        assert workers[0].expect(RegisterReply).initialize
        workers[1].send(RegistrationPoll(WorkerId(1), 1, 0))
        assert int(workers[1].expect(Waiting).worker) == 0
        workers[0].send(RegistrationReady(WorkerId(0), 1, 0))
        assert not workers[1].expect(RegisterReply).initialize
        workers[1].send(LogMetrics(WorkerId(1), 1, Clock(4), 0.0, ("loss",), (0.5,)))
        workers[1].send(ProgressReport(WorkerId(1), 1, Clock(4)))
        for rank, peer in enumerate(workers):
            send_done(peer, rank)
        assert [peer.wait_for_end() for peer in (*servers, *workers)] == [("all workers are done", False)] * 4
        assert cluster.server.wait(WAIT_S) and cluster.server.outcome == ("all workers are done", False)
        status = cluster.server.status()
        assert [(w["rank"], w["state"], w["clock"]) for w in status["workers"]] == [(0, "done", 0), (1, "done", 4)]
        assert status["workers"][1]["logged"] == {"loss": 0.5} and status["workers"][1]["silent_s"] >= 0
        assert status["servers"][1].items() >= {"shard": 1, "address": addresses[1], "state": "done"}.items()
        assert (status["stopped"], status["failed"], status["rejected"]) == ("all workers are done", False, 0)


def test_disconnected_worker_is_reported_to_servers_and_job_continues() -> None:
    with ScriptedCluster(servers=2, workers=2) as cluster:
        servers, workers = cluster.servers(), cluster.workers(2)
        workers[0].link.close()
        assert [peer.expect(WorkerLost) for peer in servers] == [WorkerLost(WorkerId(0), 1, False)] * 2
        assert workers[1].expect(ChiefChanged).rank == 1
        workers[1].send(Barrier(WorkerId(1), 1, 1, False))
        assert workers[1].expect(BarrierOpen).number == 1
        assert cluster.server.status()["workers"][0]["state"] == "lost"


def test_killed_worker_process_is_lost() -> None:
    script = """
import sys
from ps import wire
from ps.control.handshake import Hello
from ps.control.controller_connection import ControlLink
from ps.messages import Enroll
link = ControlLink(sys.argv[1], Hello("worker"), lambda raw: print("enrolled", flush=True), print)
link.send(wire.encode(link.welcome.job, Enroll(-1, False, 1)))
sys.stdin.read()
"""
    with ScriptedCluster(servers=1, workers=2) as cluster:
        (server,) = cluster.servers()
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": CHECKOUT}
        with subprocess.Popen([sys.executable, "-c", script, cluster.server.address], **pipes) as process:
            assert process.stdout is not None and process.stdout.readline() == b"enrolled\n"
            process.kill()
        assert int(server.expect(WorkerLost).worker) == 0


def test_disconnected_server_fails_job_and_names_shard() -> None:
    with ScriptedCluster(servers=2, workers=1) as cluster:
        servers, (worker,) = cluster.servers(), cluster.workers(1)
        servers[1].link.close()
        stop = worker.expect(Stop)
        assert stop.failed and "server 1 was lost (its connection ended)" in stop.reason
        assert cluster.server.status()["servers"][1]["state"] == "lost"
        send_done(worker, 0)
        assert [peer.wait_for_end() for peer in (servers[0], worker)] == [(stop.reason, True)] * 2
        assert cluster.server.wait(WAIT_S) and cluster.server.outcome == (stop.reason, True)


def test_failed_job_ends_despite_stuck_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(router, "SHUTDOWN_GRACE_S", 0.05)
    with ScriptedCluster(workers=2) as cluster:
        cluster.servers()
        stuck, broken = cluster.workers(2)
        send_done(broken, 1, "Traceback: boom")
        assert stuck.expect(Stop).failed
        reason, failed = stuck.wait_for_end()
        assert failed and "worker 1 failed at clock 0:\nTraceback: boom" in reason
        assert cluster.server.wait(WAIT_S)


def test_losses_reported_by_launcher_reach_core() -> None:
    with ScriptedCluster(workers=2) as cluster:
        (server,) = cluster.servers()
        workers = cluster.workers(2)
        cluster.server.worker_lost(0, "exit code 137")
        assert int(server.expect(WorkerLost).worker) == 0
        assert workers[1].expect(ChiefChanged).rank == 1
        cluster.server.server_lost(0, "exit code 1")
        assert "server 0 was lost (exit code 1)" in workers[1].expect(Stop).reason


def test_new_connection_for_rank_fences_old_one() -> None:
    with ScriptedCluster(workers=1) as cluster:
        cluster.servers()
        (old,) = cluster.workers(1)
        new = cluster.join("worker")
        assert (new.enroll(rank=0, nonce=2).incarnation, int(new.link.welcome.shard)) == (2, -1)
        old.send(ProgressReport(WorkerId(0), 1, Clock(9)))
        assert old.expect(Rejected).fenced
        old.link.close()
        new.send(Barrier(WorkerId(0), 2, 1, False))
        assert new.expect(BarrierOpen).number == 1
        assert cluster.server.status()["workers"][0]["state"] == "running"


def test_readers_receive_placements_and_do_not_block_job() -> None:
    with ScriptedCluster(workers=1) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        readers = [cluster.join("reader") for _ in range(2)]
        for reader in readers:
            reader.send(Enroll(WorkerId(-1), True, 0))
            assert int(reader.expect(EnrollReply).rank) == -1
        readers[0].link.close()
        worker.send(Register(WorkerId(0), 1, 0, (SPEC,)))
        confirm_placement(server, 0)
        confirm_placement(readers[1], -1)
        assert cluster.server.status()["rejected"] == 0
        send_done(worker, 0)
        assert readers[1].expect(Stop).reason == "all workers are done"
        assert readers[1].wait_for_end() == ("all workers are done", False)


def test_worker_without_progress_is_lost_when_lease_expires() -> None:
    with ScriptedCluster(workers=1, lease_s=0.05) as cluster:
        (server,), _ = cluster.servers(), cluster.workers(1)
        assert int(server.expect(WorkerLost).worker) == 0
        reason, failed = server.wait_for_end()
        assert failed and "no progress for" in reason


def test_invalid_frames_are_counted_and_ignored() -> None:
    with ScriptedCluster(workers=1) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        bad = [b"", b"\xc1garbage", wire.encode(b"another job's id", SlicesPlaced(0, 1))]
        for raw in bad:
            worker.link.send(raw)
        worker.link.send_metrics("{no json")
        worker.link.send_metrics("[" * 100_000)
        worker.link._post(Hello("worker"))
        server.send(SlicesPlaced(7, 1))
        assert "Placed.shard: expected the sender's shard 0, got 7" in server.expect(Rejected).reason
        server.send(Done(WorkerId(0), 1, ""))
        assert "Done.worker: expected the sender, a server, got 0" in server.expect(Rejected).reason
        worker.send(Enroll(WorkerId(-1), False, 3))
        assert "already enrolled as worker 0" in worker.expect(Rejected).reason
        assert cluster.server.status()["rejected"] == len(bad) + 6
        worker.send(Barrier(WorkerId(0), 1, 1, False))
        assert worker.expect(BarrierOpen).number == 1


def test_logged_metrics_are_returned_once_in_order() -> None:
    with ScriptedCluster(workers=2) as cluster:
        cluster.servers()
        first, second = cluster.workers(2)
        for clock in (1, 1, 2):
            first.send(LogMetrics(WorkerId(0), 1, Clock(clock), 0.0, ("loss", "acc"), (0.5, clock / 2)))
        first.send(LogMetrics(WorkerId(0), 7, Clock(9), 0.0, ("loss",), (0.0,)))  # wrong incarnation
        assert first.expect(Rejected).fenced
        first.send(ProgressReport(WorkerId(0), 1, Clock(2)))
        cluster.wait_for_status(lambda status: status["workers"][0]["clock"] == 2)
        logs = cluster.server.take_logs()
        assert [(log.rank, log.clock, log.values) for log in logs] == [
            (0, clock, {"loss": 0.5, "acc": clock / 2}) for clock in (1, 1, 2)
        ]
        assert logs[0].at <= logs[2].at <= time.monotonic() and cluster.server.take_logs() == []
        second.send(LogMetrics(WorkerId(1), 1, Clock(3), 0.0, ("loss",), (0.5,)))
        send_done(second, 1)
        send_done(first, 0)
        first.wait_for_end()
        assert [log.values for log in cluster.server.take_logs()] == [{"loss": 0.5}]  # also after the job has ended


def test_server_gets_requested_shard_if_free() -> None:
    with ScriptedCluster(servers=3) as cluster:
        assert cluster.join("server", shard=2).link.welcome.shard == 2
        assert cluster.join("server").link.welcome.shard == 0
        with pytest.raises(ConfigError, match=r"shard: expected one of 0 to 2 .* got 2, which the server at tcp://"):
            cluster.join("server", shard=2)
        with pytest.raises(ConfigError, match=r"shard: expected one of 0 to 2 that no other server holds, got 3; "):
            cluster.join("server", shard=3)
        with pytest.raises(ConfigError, match=r"shard: expected -1 from a reader, got 1"):
            cluster.join("reader", shard=1)


def test_status_shows_latest_metrics_snapshot() -> None:
    with ScriptedCluster(workers=1) as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        for peer, number in ((server, 1), (worker, 2), (worker, 3)):
            peer.link.send_metrics(json.dumps({"counters": [["pushes", {}, number]]}))
        status = cluster.wait_for_status(lambda s: s["metrics"].get("worker:0") == {"counters": [["pushes", {}, 3]]})
        assert status["metrics"]["server:0"] == {"counters": [["pushes", {}, 1]]}


def test_wrong_job_id_is_refused_with_both_ids() -> None:
    with ScriptedCluster() as cluster:
        with pytest.raises(ConfigError) as refused:
            cluster.join("worker", job=b"\xee" * 16)
        assert "ee" * 16 in str(refused.value) and cluster.server.job.hex() in str(refused.value)
        assert cluster.server.status()["refused"] == 1
        assert cluster.join("server", job=cluster.server.job).link.welcome.shard == 0


def test_duplicate_and_surplus_servers_are_refused() -> None:
    with ScriptedCluster(servers=2) as cluster:
        first = cluster.join("server")
        with pytest.raises(ConfigError, match=r"data_address: expected .* got tcp://.*, which server 0 already uses"):
            cluster.join("server", data_address=first.link.hello.data_address)
        cluster.join("server")
        with pytest.raises(ConfigError, match="servers: expected at most 2 servers, got one more"):
            cluster.join("server")


def test_worker_is_refused_if_servers_do_not_connect_in_time() -> None:
    with ScriptedCluster(servers=3, hello_s=0.3) as cluster:
        cluster.join("server")
        with pytest.raises(ConfigError, match=r"expected 3 servers, got 1 after 0\.3 s, 2 missing; start the missing"):
            cluster.join("worker")


def test_missing_server_count_includes_followers() -> None:
    with ScriptedCluster(servers=2, replicas=2, hello_s=0.3) as cluster:
        for _ in range(3):
            cluster.join("server")
        with pytest.raises(ConfigError, match=r"expected 4 servers including followers, got 3 after 0\.3 s, 1 missing"):
            cluster.join("worker")


def test_first_frame_must_be_timely_hello() -> None:
    with ScriptedCluster(hello_s=0.3) as cluster:
        late = first_reply(cluster.server.address, encode_peer_frame(Hello("worker")))
        assert isinstance(late, Refusal) and late.field == "servers"
        for first in (encode_peer_frame(MessageFrame(b"x")), b"\xffgarbage"):
            refusal = first_reply(cluster.server.address, first)
            assert isinstance(refusal, Refusal) and refusal.field == "hello", refusal
        with grpc.insecure_channel(cluster.server.address) as channel:
            never = threading.Event()

            def silent() -> Iterator[bytes]:
                never.wait(WAIT_S)
                yield from ()

            call: Any = channel.stream_stream(f"/{SERVICE}/Join")(silent(), timeout=WAIT_S)
            refusal = decode_controller_frame(next(call))
            never.set()
        assert isinstance(refusal, Refusal) and refusal.expected == "a Hello within 0.3 s"


def test_status_and_stop_work_without_joining() -> None:
    with ScriptedCluster() as cluster, grpc.insecure_channel(cluster.server.address) as channel:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        get_status: Any = channel.unary_unary(f"/{SERVICE}/Status")
        reply = json.loads(pb.StatusReply.FromString(get_status(b"", timeout=WAIT_S)).json)
        assert reply["workers"][0]["state"] == "running" and reply["stopped"] is None
        stop: Any = channel.unary_unary(f"/{SERVICE}/Stop")
        stop(pb.StopRequest(reason="enough").SerializeToString(), timeout=WAIT_S)
        assert worker.expect(Stop) == Stop("enough", False)
        assert cluster.server.outcome is None  # the worker finishes its clock first
        send_done(worker, 0)
        assert server.wait_for_end() == worker.wait_for_end() == ("enough", False)
        with pytest.raises(grpc.RpcError) as error:
            stop(b"\xff", timeout=WAIT_S)
        assert "INVALID_ARGUMENT" in str(error.value)
        late = first_reply(cluster.server.address, encode_peer_frame(Hello("worker")))
        assert late == Goodbye("enough", False)


def test_port_in_use_raises_with_port_number() -> None:
    with ScriptedCluster() as cluster:
        port = int(cluster.server.address.rpartition(":")[2])
        second = ControlServer(RunConfig(), port=port)
        with pytest.raises(ConfigError, match=f"port: Cannot listen on 127.0.0.1:{port}"):
            second.start()
        second.close()
        with pytest.raises(ConfigError, match="call start"):
            second.status()


def test_two_controllers_on_one_host_are_independent() -> None:
    with ScriptedCluster() as first, ScriptedCluster() as second:
        assert first.server.job != second.server.job and first.server.address != second.server.address
        for cluster in (first, second):
            cluster.servers()
            (worker,) = cluster.workers(1)
            assert worker.link.welcome.job == cluster.server.job
        first.server.close()
        assert first.peers[1].wait_for_end()[0] == "the controller was closed"
        second.peers[1].send(Barrier(WorkerId(0), 1, 1, False))
        assert second.peers[1].expect(BarrierOpen).number == 1


def test_close_sends_goodbye_and_leaks_no_threads() -> None:
    before = set(threading.enumerate())
    with ScriptedCluster() as cluster:
        (server,), (worker,) = cluster.servers(), cluster.workers(1)
        cluster.server.close()
        assert server.wait_for_end() == worker.wait_for_end() == ("the controller was closed", True)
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
        peer = ScriptedPeer(address, server.job, Hello("server", data_address="tcp://[::1]:1"))
        assert isinstance(peer.link.welcome, ControlWelcome)
        peer.link.close()
    finally:
        server.close()
