"""Local self-tests of the data plane, the control plane, shared memory and the controller port."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from statistics import median
from threading import Thread
from typing import TYPE_CHECKING

from ps.doctor.finding import WAIT_S, Finding, ok, problem, warning

if TYPE_CHECKING:
    from ps.transport.zmq import ZmqTransport

PINGS = 200
SLOW_US = 1000.0  # about ten times the round trip on an idle machine
HOST = "127.0.0.1"
SHM_READER_SCRIPT = """
import sys
from ps.transport.shm_region import map_peer_region
sys.exit(map_peer_region(int(sys.argv[1]), int(sys.argv[2]), bytes.fromhex(sys.argv[3])) is None)
"""


def check_data_plane() -> Iterator[Finding]:
    """Check the ZeroMQ round-trip time between two threads over loopback."""
    rtt_us = ping_us(PINGS)
    subject, detail = "data plane", "" if rtt_us is None else f"{rtt_us:.0f} us for a round trip over ZeroMQ on {HOST}"
    if rtt_us is None:
        remedy = f"check whether a firewall or sandbox blocks connections to {HOST}"
        yield problem(subject, f"{PINGS} round trips over ZeroMQ on {HOST} took more than {WAIT_S:g} s", remedy)
    elif rtt_us > SLOW_US:
        yield warning(subject, f"{detail}, expected at most {SLOW_US:g}", "check the CPU load with top")
    else:
        yield ok(subject, detail)


def ping_us(count: int, wait_s: float = WAIT_S) -> float | None:
    """Return the median of `count` round trips in microseconds, or None if they take more than `wait_s` in total."""
    from ps.transport.base import Message
    from ps.transport.zmq import ZmqTransport
    from ps.types import server_peer, worker_peer
    from ps.wire import JOB_BYTES

    job, server_id, rtts_s = secrets.token_bytes(JOB_BYTES), server_peer(0), []
    with closing(ZmqTransport(server_id, job)) as server:
        addresses = {server_id: server.listen(f"tcp://{HOST}:0")}
        with closing(ZmqTransport(worker_peer(0), job, addresses.get)) as worker:
            echo = Thread(target=_echo, args=(server, worker), daemon=True)
            echo.start()
            deadline = time.monotonic() + wait_s
            for _ in range(count):
                start = time.perf_counter()
                worker.send_nowait(server_id, Message(b"ping"))
                if worker.recv(deadline - time.monotonic()) is None:
                    return None
                rtts_s.append(time.perf_counter() - start)
        server.wake()
        echo.join(WAIT_S)
    return median(rtts_s) * 1e6


def _echo(server: ZmqTransport, worker: ZmqTransport) -> None:
    from ps.transport.base import Unreachable

    while not worker.is_closed:
        if (item := server.recv(WAIT_S)) is not None:
            with suppress(Unreachable):  # the sender has timed out and disconnected
                server.send_nowait(*item)


def check_shared_memory() -> Iterator[Finding]:
    """Check that a second process can map this process's shared memory, as peers on one host do."""
    from ps.transport.shm_region import SharedRegion

    subject = "shared memory"
    remedy = "optional: check that the container exposes /proc and that Python was built on Linux 5.3 or newer"
    try:
        region = SharedRegion()
    except OSError as error:
        yield warning(subject, f"unavailable ({error}): falling back to sockets at half the speed", remedy)
        return
    with closing(region):
        args = str(os.getpid()), str(region.fd), region.token.hex()
        try:
            result = subprocess.run(
                [sys.executable, "-c", SHM_READER_SCRIPT, *args], capture_output=True, timeout=WAIT_S, check=False
            )
        except subprocess.TimeoutExpired:
            detail = f"not checked: the test process took more than {WAIT_S:g} s"
            yield warning(subject, detail, "check the CPU load with top, then run psctl doctor again")
            return
    if result.returncode == 0:
        yield ok(subject, "available for zero-copy transfers between local processes")
    else:
        yield warning(subject, "not readable by other processes: falling back to sockets at half the speed", remedy)


def check_control_plane() -> Iterator[Finding]:
    """Start a temporary controller and check that it answers a gRPC status request."""
    from ps.config import RunConfig
    from ps.control.admin_client import fetch_status
    from ps.controller.rpc.service import ControlServer

    with closing(ControlServer(RunConfig())) as server:
        address = server.start()
        start = time.perf_counter()
        fetch_status(address, WAIT_S)
        elapsed_ms = (time.perf_counter() - start) * 1e3
    yield ok("control plane", f"a controller on {HOST} answered over gRPC in {elapsed_ms:.0f} ms")


def check_port(port: int) -> Finding:
    """Check that a controller could listen on `port`."""
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((HOST, port))
            listener.listen()
        except OSError as error:
            remedy = "unless your controller is already running there, start it with a different --port"
            return warning(f"port {port}", f"taken on {HOST} ({error.strerror})", remedy)
    return ok(f"port {port}", f"free on {HOST}, for psctl controller")
