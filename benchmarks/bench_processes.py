"""Push and pull throughput between processes on one host, compared with raw shared memory and raw sockets.

This process is the only worker and uses one server process. GB/s counts both directions.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from tempfile import TemporaryDirectory

import numpy as np
import zmq

from benchmarks.harness import Bench, checksum
from ps import kernels
from ps.client.client import Client
from ps.cluster.join_cluster import join_worker, keep_freed_memory
from ps.config import RunConfig
from ps.controller.rpc.service import ControlServer
from ps.transport.key import Key, make_key, read_key
from ps.transport.shm_region import SharedRegion, map_peer_region
from ps.types import Array

SLICE_BYTES = 4 << 20
IN_FLIGHT = 4  # echo messages in flight; more would overflow the CPU cache and be slower
HEADER = bytes(60)
ZMQ_ECHO = """
import zmq
from ps.cluster.join_cluster import keep_freed_memory
keep_freed_memory()
socket = zmq.Context().socket(zmq.ROUTER)
print(socket.bind_to_random_port("tcp://127.0.0.1"), flush=True)
while len(frames := socket.recv_multipart(copy=False)) > 2:
    socket.send_multipart(frames, copy=False)
"""
ADDER = """
import sys
import numpy as np, zmq
from ps import kernels
from ps.transport.shm_region import SharedRegion, map_peer_region
peer_memory = map_peer_region(int(sys.argv[1]), int(sys.argv[2]), bytes.fromhex(sys.argv[3]))
size, slices, first = (int(argument) for argument in sys.argv[4:])
grads = peer_memory[first : first + 4 * size * slices].view(np.float32).reshape(slices, size)
region = SharedRegion()
values = [region.empty(size, "float32") for _ in range(slices)]
for value in values:
    value[:] = 0
socket = zmq.Context().socket(zmq.ROUTER)
port = socket.bind_to_random_port("tcp://127.0.0.1")
print(port, region.fd, region.token.hex(), region.offset_of(values[0]), flush=True)
while len(frames := socket.recv_multipart()) == 2 and frames[1]:
    number = frames[1][0]
    assert kernels.all_finite(grads[number])
    np.add(values[number], grads[number], out=values[number])
    socket.send_multipart(frames)
"""
TCP_ECHO = """
import socket
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
connection = server.accept()[0]
buffer = memoryview(bytearray(1 << 20))
while (n := connection.recv_into(buffer)) > 0:
    connection.sendall(buffer[:n])
"""


@contextmanager
def process(*argv: str, env: dict[str, str] | None = None) -> Iterator[subprocess.Popen[str]]:
    """Start a child process and make sure that it has exited when the context ends."""
    with subprocess.Popen(argv, env={**os.environ, **(env or {})}, stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
            child.wait(10.0)
        finally:
            child.kill()


@contextmanager
def cluster(consistency: str = "async", optimizer: str = "add", key: Key | None = None) -> Iterator[Client]:
    """Start a cluster with one server process and yield its client."""
    control = ControlServer(RunConfig.check({"consistency": consistency, "optimizer": optimizer}), key=key)
    variables = {"PS_CONTROLLER": control.start(), "PS_JOB": control.job.hex(), "PS_RANK": "0"}
    variables |= {} if key is None else {"PS_KEY": key.path}
    try:
        with process(sys.executable, "-m", "ps.launch.server", env=variables):
            os.environ.update(variables)
            try:
                client = join_worker()
            finally:
                for name in variables:
                    del os.environ[name]
            with client:
                yield client
    finally:
        control.close()


def push_pull(bench: Bench, size: int, steps: int, key: Key | None = None) -> None:
    """Time `steps` push/pull rounds of one parameter with `size` elements, using the `add` optimizer."""
    grads, out = {"w": np.ones(size, np.float32)}, {"w": np.empty(size, np.float32)}
    with cluster(key=key) as client:
        client.register({"w": np.zeros(size, np.float32)})
        client.pull(out=out)
        for _ in range(3):
            client.push_pull(grads, out=out)
        with bench.timed(bytes_moved=2 * out["w"].nbytes * steps):
            for _ in range(steps):
                client.push_pull(grads, out=out)
    bench.check(checksum(out["w"]))


def bench_push_pull_4mib(bench: Bench) -> None:
    push_pull(bench, bench.size(smoke=1 << 10, full=SLICE_BYTES // 4), steps=bench.size(smoke=2, full=50))


def bench_push_pull_64mb(bench: Bench) -> None:
    push_pull(bench, bench.size(smoke=1 << 10, full=16 << 20), steps=bench.size(smoke=2, full=8))


def bench_push_pull_64mb_encrypted(bench: Bench) -> None:
    with TemporaryDirectory() as folder:
        make_key(path := f"{folder}/key")
        key = read_key(path)
        push_pull(bench, bench.size(smoke=1 << 10, full=16 << 20), steps=bench.size(smoke=2, full=8), key=key)


def bench_push_pull_64mb_gil_contention(bench: Bench) -> None:
    """Measure push/pull while another thread of the worker competes for the GIL."""
    stop = threading.Event()

    def compute() -> None:
        x = np.ones(1000)
        while not stop.is_set():
            x = x * 0.5 + 1.0

    busy = threading.Thread(target=compute)
    busy.start()
    try:
        push_pull(bench, bench.size(smoke=1 << 10, full=16 << 20), steps=bench.size(smoke=2, full=8))
    finally:
        stop.set()
        busy.join()


def bench_push_pull_1000_small_params(bench: Bench) -> None:
    count, steps = bench.size(smoke=10, full=1000), bench.size(smoke=2, full=200)
    grads = {f"w{i}": np.ones(16, np.float32) for i in range(count)}
    with cluster() as client:
        client.register({name: 0 * grad for name, grad in grads.items()})
        out = client.pull()
        with bench.timed(events=count * steps):
            for _ in range(steps):
                client.push_pull(grads, out=out)
    bench.check(checksum(*out.values()))


def bench_pull_64_bytes(bench: Bench) -> None:
    """Issue small pulls sequentially, so that the latency is 1 / rate."""
    pulls = bench.size(smoke=2, full=1000)
    with cluster() as client:
        client.register({"w": np.zeros(16, np.float32)})
        out = client.pull()
        with bench.timed(events=pulls):
            for _ in range(pulls):
                client.pull(out=out)
    bench.check(checksum(out["w"]))


def bench_pyzmq_echo(bench: Bench) -> None:
    """Baseline: echo slice-sized frames through raw ZeroMQ sockets."""
    pyzmq_echo(bench, IN_FLIGHT)


def bench_pyzmq_echo_one_at_a_time(bench: Bench) -> None:
    """Baseline for a single-slice parameter: each frame returns before the next is sent."""
    pyzmq_echo(bench, 1)


def bench_bare_adder_4mib(bench: Bench) -> None:
    bare_adder(bench, 1, bench.size(smoke=2, full=100))


def bench_bare_adder_64mib(bench: Bench) -> None:
    bare_adder(bench, bench.size(smoke=2, full=16), bench.size(smoke=2, full=8))


def bare_adder(bench: Bench, slices: int, steps: int) -> None:
    """Baseline: a minimal shared-memory server without a protocol, a consistency model or other workers.

    Each gradient is checked, copied to shared memory, checked again and added, and the result is copied out.
    """
    size = bench.size(smoke=1 << 13, full=SLICE_BYTES // 4)
    grads, out, region = np.ones((slices, size), np.float32), np.empty((slices, size), np.float32), SharedRegion()
    copied = region.empty(slices * size, "float32").reshape(slices, size)
    args = str(os.getpid()), str(region.fd), region.token.hex(), str(size), str(slices), str(region.offset_of(copied))
    with closing(region), process(sys.executable, "-c", ADDER, *args) as child:
        assert child.stdout is not None
        port, fd, token, first = child.stdout.readline().split()
        peer_memory = map_peer_region(child.pid, int(fd), bytes.fromhex(token))
        assert peer_memory is not None
        values = peer_memory[int(first) : int(first) + out.nbytes].view(np.float32).reshape(slices, size)
        with zmq.Context() as context, context.socket(zmq.DEALER) as connection:
            connection.connect(f"tcp://127.0.0.1:{port}")

            def push_pull() -> None:
                for number in range(slices):
                    assert kernels.all_finite(grads[number])
                    np.copyto(copied[number], grads[number])  # like `push`, whose caller may reuse the array
                    connection.send(bytes([number]))
                for _ in range(slices):
                    (number,) = connection.recv()
                    np.copyto(out[number], values[number])

            push_pull()
            with bench.timed(bytes_moved=2 * out.nbytes * steps):
                for _ in range(steps):
                    push_pull()
            bench.check(checksum(out))
            connection.send(b"")


def bench_pyzmq_ping(bench: Bench) -> None:
    """Baseline: sequential 64-byte round trips through raw ZeroMQ sockets."""
    count = bench.size(smoke=2, full=1000)
    with process(sys.executable, "-c", ZMQ_ECHO) as child:
        assert child.stdout is not None
        with zmq.Context() as context, context.socket(zmq.DEALER) as connection:
            connection.connect(f"tcp://127.0.0.1:{int(child.stdout.readline())}")
            with bench.timed(events=count):
                for _ in range(count):
                    connection.send_multipart([HEADER, bytes(64)])
                    last = connection.recv_multipart()
            bench.check(checksum(last[-1]))
            connection.send(b"over")


def pyzmq_echo(bench: Bench, in_flight: int) -> None:
    """Time the echo of slice-sized messages with `in_flight` of them outstanding."""
    keep_freed_memory()
    size, count = bench.size(smoke=1 << 10, full=SLICE_BYTES), bench.size(smoke=2, full=64)
    with process(sys.executable, "-c", ZMQ_ECHO) as child:
        assert child.stdout is not None
        with zmq.Context() as context, context.socket(zmq.DEALER) as connection:
            connection.connect(f"tcp://127.0.0.1:{int(child.stdout.readline())}")
            payloads = [np.full(size, number, np.uint8) for number in range(in_flight)]

            def send(number: int) -> None:
                connection.send_multipart([HEADER, payloads[number % in_flight].data], copy=False)

            def receive() -> Array:
                return np.frombuffer(connection.recv_multipart(copy=False)[-1].buffer, np.uint8)

            _exchange(in_flight, in_flight, send, receive)
            with bench.timed(bytes_moved=2 * size * count):
                last = _exchange(count, in_flight, send, receive)
            bench.check(checksum(last))
            connection.send(b"over")


def bench_tcp_echo(bench: Bench) -> None:
    """Baseline: echo the same amount of data through a raw TCP socket."""
    size, count = bench.size(smoke=1 << 10, full=SLICE_BYTES), bench.size(smoke=2, full=64)
    with process(sys.executable, "-c", TCP_ECHO) as child:
        assert child.stdout is not None
        with socket.create_connection(("127.0.0.1", int(child.stdout.readline()))) as connection:
            sent, received = np.ones(size, np.uint8), np.zeros(size, np.uint8)

            def send() -> None:
                for _ in range(count):
                    connection.sendall(sent.data)

            sender = threading.Thread(target=send)
            with bench.timed(bytes_moved=2 * size * count):
                sender.start()
                for _ in range(count):
                    remaining = received.data
                    while len(remaining):
                        remaining = remaining[connection.recv_into(remaining) :]
            sender.join()
            bench.check(checksum(received))


def _exchange(count: int, window: int, send: Callable[[int], None], receive: Callable[[], Array]) -> Array:
    """Send `count` messages with at most `window` outstanding, and return the last reply."""
    for number in range(min(window, count)):
        send(number)
    for number in range(window, count):
        receive()
        send(number)
    for _ in range(min(window, count) - 1):
        receive()
    return receive()
