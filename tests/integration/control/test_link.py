"""The peer's control link: connecting, sending, forking and closing."""

from __future__ import annotations

import os
import queue
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ps import wire
from ps.config import RunConfig
from ps.control import controller_connection
from ps.control.addresses import split_address
from ps.control.controller_connection import ControlLink
from ps.control.frames import encode_controller_frame
from ps.control.grpc_channels import SERVICE, grpc
from ps.control.handshake import ControlWelcome, Goodbye, Hello, LinkEnd
from ps.controller.rpc.service import ControlServer
from ps.errors import ConfigError, DeadlineError, OutboxFull, StoppedError
from ps.messages import Done, ProgressReport
from ps.transport.base import Unreachable
from ps.types import Clock, WorkerId
from tests.integration.control.peers import WAIT_S, ScriptedCluster, ScriptedPeer

CHECKOUT = Path(__file__).resolve().parents[3]
JOB = bytes(16)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
        return port


def test_link_retries_until_controller_listens() -> None:
    port = free_port()
    hello = Hello("server", data_address="tcp://127.0.0.1:1")
    with ThreadPoolExecutor(1) as pool:
        early = pool.submit(ScriptedPeer, f"127.0.0.1:{port}", JOB, hello)
        while not any(thread.name == "ps control" for thread in threading.enumerate()):
            assert not early.done()
        server = ControlServer(RunConfig(), port=port, job=JOB)
        server.start()
        peer = early.result(WAIT_S)
    assert peer.link.welcome.config == RunConfig() and peer.link.welcome.job == JOB
    peer.link.close()
    server.close()


@pytest.mark.soak
def test_link_connects_over_high_latency_network() -> None:
    """The first reply takes longer than the backoff between connection attempts."""
    with (
        ScriptedCluster() as cluster,
        socket.create_server(("127.0.0.1", 0)) as listener,
        ThreadPoolExecutor(3) as pool,
    ):
        pool.submit(relay, listener, split_address("controller", cluster.server.address), pool)
        hello = Hello("server", data_address="tcp://127.0.0.1:1")
        peer = ScriptedPeer(f"127.0.0.1:{listener.getsockname()[1]}", cluster.server.job, hello)
        peer.link.close()


def relay(listener: socket.socket, to: tuple[str, int], pool: ThreadPoolExecutor) -> None:
    """Forward one connection with a long delay in each direction."""
    near, far = listener.accept()[0], socket.create_connection(to)
    for source, target in ((near, far), (far, near)):
        pool.submit(forward, source, target)


def forward(source: socket.socket, target: socket.socket) -> None:
    with source, suppress(OSError):
        while data := source.recv(1 << 16):
            time.sleep(1.5)  # one-way latency
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


def test_connection_timeout_names_address() -> None:
    port = free_port()
    with pytest.raises(DeadlineError, match=rf"Cannot reach a controller at 127\.0\.0\.1:{port} after 0\.3 s"):
        ScriptedPeer(f"127.0.0.1:{port}", JOB, Hello("worker"), timeout_s=0.3)


def test_address_without_port_fails_immediately() -> None:
    with pytest.raises(ConfigError, match="controller: expected host:port, got 'localhost'"):
        ScriptedPeer("localhost", b"", Hello("worker"), timeout_s=0.1)


def test_link_times_out_while_controller_waits_for_servers() -> None:
    with (
        ScriptedCluster() as cluster,
        pytest.raises(DeadlineError, match=f"{cluster.server.address} did not admit this worker within"),
    ):
        ScriptedPeer(cluster.server.address, JOB, Hello("worker"), timeout_s=0.3)


def test_joining_finished_job_raises_stopped_error() -> None:
    with ScriptedCluster() as cluster:
        cluster.server.stop("enough")
        assert cluster.server.wait(WAIT_S)
        with pytest.raises(StoppedError, match="enough"):
            cluster.join("worker")


def test_messages_sent_before_close_arrive_in_order() -> None:
    with ScriptedCluster() as cluster:
        cluster.servers()
        (worker,) = cluster.workers(1)
        for clock in range(1, 501):  # few enough to flush within the close timeout on a busy machine
            worker.send(ProgressReport(WorkerId(0), 1, Clock(clock)))
        worker.send(Done(WorkerId(0), 1, ""))
        worker.link.close()
        worker.link.close()
        assert cluster.server.wait(0) or cluster.server.outcome == ("all workers are done", False)
        (status,) = cluster.server.status()["workers"]
        assert (status["clock"], status["state"]) == (500, "done")
        assert worker.ends.empty()  # `on_end` is not called after `close`


def test_send_after_job_end_raises_unreachable() -> None:
    with ScriptedCluster() as cluster:
        (server,) = cluster.servers()
        cluster.server.stop("enough")
        assert server.wait_for_end() == ("enough", False)
        with pytest.raises(Unreachable, match="enough"):
            server.link.send(b"x")
        with pytest.raises(Unreachable, match="enough"):
            server.link.send_metrics("{}")


def test_killed_controller_ends_link_as_lost() -> None:
    script = """
import sys
from ps.config import RunConfig
from ps.controller.rpc.service import ControlServer
server = ControlServer(RunConfig(), job=bytes(16))
print(server.start(), flush=True)
sys.stdin.read()
"""
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": CHECKOUT, "text": True}
    with subprocess.Popen([sys.executable, "-c", script], **pipes) as process:
        assert process.stdout is not None
        address = process.stdout.readline().strip()
        peer = ScriptedPeer(address, JOB, Hello("server", data_address="tcp://127.0.0.1:1"))
        process.kill()
        end = peer.ends.get(timeout=WAIT_S)
    assert end.failed and end.lost and f"the controller at {address} is unreachable" in end.reason
    deadline = time.monotonic() + WAIT_S
    while peer.link.outage.is_partitioned:  # until the exit is confirmed
        assert time.monotonic() < deadline
        time.sleep(0.01)
    peer.link.close()


@pytest.mark.parametrize("failed", [False, True])
def test_peer_reconnecting_after_job_end_receives_outcome(failed: bool) -> None:
    """The other peers finish on a restarted controller before this peer reconnects."""
    welcome = ControlWelcome(JOB, RunConfig(), 0, {}, line=1, stays=True)
    frames = iter([encode_controller_frame(welcome), encode_controller_frame(Goodbye("that was all", failed))])

    def join(hellos: Any, _: grpc.ServicerContext) -> Any:
        next(hellos)
        yield next(frames)

    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool)
        methods = {"Join": grpc.stream_stream_rpc_method_handler(join)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE, methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        peer = ScriptedPeer(f"127.0.0.1:{port}", JOB, Hello("server", data_address="tcp://127.0.0.1:1"))
        assert peer.ends.get(timeout=WAIT_S).may_reconnect
        assert peer.ends.get(timeout=WAIT_S) == LinkEnd("that was all", failed, lost=False)
        peer.link.close()
        server.stop(None).wait(WAIT_S)


def test_use_after_fork_raises_with_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    with ScriptedCluster() as cluster:
        (server,) = cluster.servers()
        with monkeypatch.context() as forked:
            forked.setattr(os, "getpid", lambda: -7)
            uses = (partial(server.link.send, b"x"), partial(server.link.send_metrics, "{}"), server.link.close)
            for use in uses:
                with pytest.raises(ConfigError, match=r"cannot be used in forked process -7\. Use the `spawn`"):
                    use()
            with pytest.raises(ConfigError, match="cannot be used in forked process"):
                cluster.join("reader")
        server.link.send(b"x")


def test_link_survives_forked_children() -> None:
    script = """
import multiprocessing, queue
from ps.config import RunConfig
from ps.control.handshake import Hello, LinkEnd
from ps.control.controller_connection import ControlLink
from ps.control.grpc_channels import SERVICE, grpc
from ps.controller.rpc.service import ControlServer
from ps.errors import ConfigError

def use(link):
    try:
        link.send(b"x")
    except ConfigError:
        raise SystemExit(7)

ends = queue.Queue()
with_fork = multiprocessing.get_context("fork")
server = ControlServer(RunConfig())
link = ControlLink(server.start(), Hello("server", data_address="tcp://h:1"), print, ends.put)
for _ in range(10):
    child = with_fork.Process(target=use, args=(link,))
    child.start()
    child.join(20)
    assert child.exitcode == 7, child.exitcode
server.stop("enough")
assert ends.get(timeout=60) == LinkEnd("enough", False, False)
link.close()
server.close()
"""
    fork_warns = ["-W", "ignore::DeprecationWarning"]  # Python 3.12+ warns when a threaded process forks
    result = subprocess.run([sys.executable, *fork_warns, "-c", script], cwd=CHECKOUT, capture_output=True, timeout=90)
    assert result.returncode == 0, result.stderr.decode()


def test_send_raises_instead_of_blocking_on_stalled_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(controller_connection, "HEADER_BYTES_MAX", 1000)
    stuck, free = threading.Event(), threading.Event()

    def hold(_: bytes) -> None:
        stuck.set()
        free.wait(WAIT_S)

    with ScriptedCluster() as cluster:
        cluster.servers()
        (worker,) = cluster.workers(1)
        monkeypatch.setattr(worker.link, "_on_message", hold)
        worker.link.send(wire.encode(worker.job, Done(WorkerId(0), 7, "")))  # a wrong incarnation provokes a reply
        assert stuck.wait(WAIT_S)
        worker.link.send(bytes(5000))  # an empty queue accepts one frame of any size
        with pytest.raises(OutboxFull, match=cluster.server.address):
            worker.link.send(b"x")
        free.set()


def test_exception_in_message_callback_ends_link() -> None:
    ends: queue.Queue[LinkEnd] = queue.Queue()

    def fail(_: bytes) -> None:
        raise ZeroDivisionError

    with ScriptedCluster() as cluster:
        cluster.servers()
        link = ControlLink(cluster.server.address, Hello("worker"), fail, ends.put)
        link.send(wire.encode(cluster.server.job, ProgressReport(WorkerId(0), 1, Clock(1))))
        end = ends.get(timeout=WAIT_S)
        assert end.failed and end.lost and "ZeroDivisionError" in end.reason
        link.close()
