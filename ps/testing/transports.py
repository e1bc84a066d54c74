"""The conformance checks for transports, for use in tests: `check_transport(lambda: MemoryNetwork().open)`.

The checks require only what the `Transport` interface guarantees. Since a transport may accept a message and deliver it
later:

- OutboxFull must be raised within `SLACK_BYTES` of the queue limit, and may persist after the reader has caught up.
- Unreachable must be raised eventually after a peer is gone, and messages accepted until then must be released.
- A message may be released at any time after delivery, possibly only while its sender is receiving.

The checks therefore wait or retry up to a deadline, and never measure time. Peers named "server:..." are opened first
and only reply; the other peers initiate.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import numpy as np

from ps.testing.transport_helpers import (
    DEADLINE_S,
    SERVER,
    SLACK_BYTES,
    WORKER,
    OpenNetwork,
    ReleaseCounter,
    attempts,
    bytes_of,
    number_of,
    numbered_message,
    open_peers,
    payload,
    receive,
    receive_numbers,
    receive_or_none,
    send,
    send_error,
    send_numbers,
    send_until_unreachable,
    try_send,
)
from ps.transport.base import Transport
from ps.types import Array

Check = Callable[[OpenNetwork], None]


def check_transport(open_network: OpenNetwork) -> None:
    """Check that a transport satisfies the `Transport` contract.

    Args:
        open_network: Creates a new network and returns a function that opens peers on it. Called once per check.

    Raises:
        AssertionError: A check failed. Later checks are not run.
    """
    for check in CHECKS.values():
        check(open_network)


# Ordering, at-most-once delivery and payload integrity


def order_of_several_senders(open_network: OpenNetwork) -> None:
    senders, count = 4, 500
    with open_peers(open_network) as open_peer, ThreadPoolExecutor(senders) as pool:
        server = open_peer(SERVER)
        workers = [open_peer(f"worker:{rank}") for rank in range(senders)]
        sent = [pool.submit(send_numbers, worker, SERVER, range(count)) for worker in workers]
        received = receive_numbers(server, senders * count)
        for future in sent:
            future.result(DEADLINE_S)
        assert received == {worker.address: list(range(count)) for worker in workers}
        assert server.recv(0.0) is None, "A message was delivered twice."


def order_within_a_priority(open_network: OpenNetwork) -> None:
    """Check that each message arrives once and in order within its priority, and that none overtakes priority 0."""
    priorities = [number * 7 % 4 for number in range(60)]
    with open_peers(open_network) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        for number, priority in enumerate(priorities):
            message = numbered_message(number, [np.zeros(1 << 18, np.uint8)])
            message.priority = priority
            send(worker, SERVER, message)
        received = receive_numbers(server, len(priorities))[WORKER]
        assert sorted(received) == list(range(len(priorities)))
        for priority in set(priorities):
            same_priority = [number for number in received if priorities[number] == priority]
            assert same_priority == sorted(same_priority), f"expected priority {priority} in order, got {same_priority}"
        for position, number in enumerate(received):
            if priorities[number] == 0:
                later = [other for other in received[:position] if other > number]
                assert not later, f"expected nothing to overtake message {number}, got {later} before it"


def order_of_threads_that_share_a_sender(open_network: OpenNetwork) -> None:
    threads, count = 4, 500
    with open_peers(open_network) as open_peer, ThreadPoolExecutor(threads) as pool:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        ranges = [range(first, first + count) for first in range(0, threads * count, count)]
        sent = [pool.submit(send_numbers, worker, SERVER, numbers) for numbers in ranges]
        received = receive_numbers(server, threads * count)[WORKER]
        for future in sent:
            future.result(DEADLINE_S)
        for numbers in ranges:
            assert [number for number in received if number in numbers] == list(numbers)


def many_small_messages(open_network: OpenNetwork) -> None:
    count = 5000  # per sender; several times the queue limit
    with open_peers(open_network, queued_bytes_max=1 << 12) as open_peer, ThreadPoolExecutor(2) as pool:
        server = open_peer(SERVER)
        workers = [open_peer("worker:0"), open_peer("worker:1")]
        sent = [pool.submit(send_numbers, worker, SERVER, range(count)) for worker in workers]
        received = receive_numbers(server, 2 * count)
        for future in sent:
            future.result(DEADLINE_S)
        assert received == {worker.address: list(range(count)) for worker in workers}


def both_directions(open_network: OpenNetwork) -> None:
    with open_peers(open_network) as open_peer:
        server = open_peer(SERVER)
        workers = [open_peer("worker:0"), open_peer("worker:1")]
        for number in range(200):
            for worker in workers:
                send(worker, SERVER, numbered_message(number))
            for _ in workers:
                sender, request = receive(server)
                send(server, sender, request)
            for worker in workers:
                sender, reply = receive(worker)
                assert (sender, number_of(reply)) == (SERVER, number)


def message_without_buffers(open_network: OpenNetwork) -> None:
    check_round_trip(open_network, [])


def empty_buffers(open_network: OpenNetwork) -> None:
    check_round_trip(open_network, [np.zeros(0, np.float32), np.arange(5), np.zeros((3, 0)), np.zeros(0, np.uint8)])


def buffers_of_all_kinds(open_network: OpenNetwork) -> None:
    dtypes = (np.float16, np.float32, np.float64, np.int8, np.uint32, np.int64, np.bool_)
    check_round_trip(open_network, [np.arange(60).astype(dtype).reshape(3, 4, 5) for dtype in dtypes])


def read_only_buffers(open_network: OpenNetwork) -> None:
    buffers: list[Array] = [np.arange(1000, dtype=np.float32), np.frombuffer(b"immutable", np.uint8)]
    for buffer in buffers:
        buffer.flags.writeable = False
    check_round_trip(open_network, buffers)


def many_buffers(open_network: OpenNetwork) -> None:
    check_round_trip(open_network, [np.full(size % 7, size, np.int32) for size in range(1000)])


def big_buffer(open_network: OpenNetwork) -> None:
    check_round_trip(open_network, [np.arange(8 << 20, dtype=np.int64)])  # 64 MiB


def large_buffers_among_small_ones(open_network: OpenNetwork) -> None:
    check_round_trip(open_network, [np.arange(size, dtype=np.float32) for size in (3, 1 << 20, 0, 70_000, 5, 16_384)])


def held_messages_stay_whole(open_network: OpenNetwork) -> None:
    """Check that a received message stays intact until released, even after more traffic or the sender's exit."""
    with open_peers(open_network) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        held = []
        for number in range(20):
            send(worker, SERVER, numbered_message(number, [payload(number)]))
            held.append(receive(server)[1])
        worker.close()
        for number, message in enumerate(held):
            assert bytes_of(message.buffers) == [payload(number).tobytes()]
            message.release()


# Back-pressure


def outbox_full_leaves_the_message(open_network: OpenNetwork) -> None:
    """Check that a message refused by a full queue stays intact and is accepted once the reader catches up."""
    queued_bytes_max = 1 << 20
    with open_peers(open_network, queued_bytes_max) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        releases = ReleaseCounter()
        accepted = 0
        while try_send(worker, SERVER, refused := releases.message()):
            accepted += 1
            assert accepted * refused.nbytes <= queued_bytes_max + SLACK_BYTES, "A full queue must raise OutboxFull."
        assert releases.times[accepted] == 0, "The transport must not release a message that it refuses."
        assert receive_numbers(server, accepted) == {WORKER: list(range(accepted))}
        send(worker, SERVER, refused)
        message = receive(server)[1]
        assert (number_of(message), bytes_of(message.buffers)) == (accepted, [payload(accepted).tobytes()])
        message.release()
        releases.assert_each_released_once(worker)


def outbox_counts_buffers_of_any_size(open_network: OpenNetwork) -> None:
    """Check that many small buffers count toward the queue limit just like one large buffer."""
    with open_peers(open_network, queued_bytes_max=4 << 20) as open_peer:
        _, worker = open_peer(SERVER), open_peer(WORKER)
        buffers, sent = [np.zeros(50_000, np.uint8)] * 15, 0
        while try_send(worker, SERVER, numbered_message(sent, buffers)):
            sent += 1
            assert sent * 15 * 50_000 <= (4 << 20) + SLACK_BYTES, "A full queue must raise OutboxFull."


def oversize_message(open_network: OpenNetwork) -> None:
    """Check that a message larger than the queue limit is accepted when the queue is empty."""
    with open_peers(open_network, queued_bytes_max=1 << 10) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        for number in range(3):
            send(worker, SERVER, numbered_message(number, [payload(number)]))
            message = receive(server)[1]
            assert (number_of(message), bytes_of(message.buffers)) == (number, [payload(number).tobytes()])
            message.release()


def slow_reader(open_network: OpenNetwork) -> None:
    """Check that back-pressure from a slow reader neither loses nor reorders messages."""
    count = 300
    with open_peers(open_network, queued_bytes_max=1 << 18) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        received = []
        for number in range(count):
            message = numbered_message(number, [payload(number)])
            for _ in attempts("the message is accepted"):
                if try_send(worker, SERVER, message):
                    break
                if arrived := server.recv(0.0):
                    received.append(number_of(arrived[1]))
                    arrived[1].release()
        rest = receive_numbers(server, count - len(received)).get(WORKER, [])
        assert received + rest == list(range(count))


# Release


def released_once_after_reading(open_network: OpenNetwork) -> None:
    releases = ReleaseCounter()
    with open_peers(open_network) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        for _ in range(50):
            send(worker, SERVER, releases.message())
        for _ in range(50):
            message = receive(server)[1]
            message.release()
            message.release()  # does nothing
        releases.assert_each_released_once(worker)
    releases.assert_each_released_once()  # closing releases nothing again


def released_once_after_close(open_network: OpenNetwork) -> None:
    """Check that consumed, held and unread messages are each released exactly once after both ends close."""
    releases = ReleaseCounter()
    with open_peers(open_network) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        for _ in range(50):
            send(worker, SERVER, releases.message())
        receive(server)[1].release()
        held = receive(server)[1]
        server.close()
        worker.close()
        assert bytes_of(held.buffers) == [payload(1).tobytes()]
        held.release()
        releases.assert_each_released_once()


# Disconnects and restarts


def closed_peer_is_unreachable(open_network: OpenNetwork) -> None:
    """Check that sending to a closed peer eventually raises, and that undelivered messages are released."""
    releases = ReleaseCounter()
    with open_peers(open_network) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        send(worker, SERVER, releases.message())
        receive(server)[1].release()
        send(worker, SERVER, releases.message())
        server.close()
        send_until_unreachable(worker, releases)
        worker.close()
        releases.assert_each_released_once()


def absent_peer_is_unreachable(open_network: OpenNetwork) -> None:
    releases = ReleaseCounter()
    with open_peers(open_network) as open_peer:
        worker = open_peer(WORKER)
        send_until_unreachable(worker, releases)
        worker.close()
        releases.assert_each_released_once()


def restarted_server_is_reachable(open_network: OpenNetwork) -> None:
    with open_peers(open_network) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        for restarts in range(4):
            check_reaches(worker, server, restarts)
            server.close()
            server = open_peer(SERVER)


def restarted_worker_reaches_the_server(open_network: OpenNetwork) -> None:
    with open_peers(open_network) as open_peer:
        server = open_peer(SERVER)
        for restarts in range(4):
            worker = open_peer(WORKER)
            check_reaches(worker, server, restarts)
            worker.close()


def close_wakes_recv(open_network: OpenNetwork) -> None:
    with open_peers(open_network) as open_peer, ThreadPoolExecutor(1) as pool:
        for _ in range(20):
            server, about_to_wait = open_peer(SERVER), Event()
            waiting = pool.submit(receive_or_none, server, about_to_wait)
            assert about_to_wait.wait(DEADLINE_S)
            server.close()
            assert waiting.result(DEADLINE_S) is None
            assert server.recv(10 * DEADLINE_S) is None, "recv must return None immediately after close."
            server.close()  # does nothing


def recv_times_out(open_network: OpenNetwork) -> None:
    with open_peers(open_network) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        assert server.recv(0.0) is None
        assert server.recv(0.01) is None
        send(worker, SERVER, numbered_message(7))
        assert number_of(receive(server)[1]) == 7
        assert server.recv(0.01) is None


# Shared assertions


def check_round_trip(open_network: OpenNetwork, buffers: list[Array]) -> None:
    """Check, twice in a row, that a message arrives with the same bytes and buffer boundaries."""
    with open_peers(open_network) as open_peer:
        server, worker = open_peer(SERVER), open_peer(WORKER)
        expected = bytes_of(buffers)
        for number in range(2):
            send(worker, SERVER, numbered_message(number, buffers))
            sender, message = receive(server)
            assert (sender, number_of(message)) == (WORKER, number)
            assert bytes_of(message.buffers) == expected
            message.release()


def check_reaches(worker: Transport, server: Transport, restarts: int) -> None:
    """Check that messages arrive again after a restart: possibly with losses, but in order and without duplicates.

    Messages sent before the restart may be interleaved with them.
    """
    first = restarts << 24
    received: list[int] = []
    for number, _ in enumerate(attempts("messages arrive"), first):
        send_error(worker, SERVER, numbered_message(number))
        arrived = server.recv(0.0)
        if arrived is not None and number_of(arrived[1]) >= first:
            received.append(number_of(arrived[1]))
        if len(received) == 3:  # proves a working connection, not just one queued message
            break
    assert received == sorted(set(received)), f"expected increasing numbers, got {received}"


CHECKS: dict[str, Check] = {
    check.__name__: check
    for check in (
        order_of_several_senders,
        order_within_a_priority,
        order_of_threads_that_share_a_sender,
        many_small_messages,
        both_directions,
        message_without_buffers,
        empty_buffers,
        buffers_of_all_kinds,
        read_only_buffers,
        many_buffers,
        big_buffer,
        large_buffers_among_small_ones,
        held_messages_stay_whole,
        outbox_full_leaves_the_message,
        outbox_counts_buffers_of_any_size,
        oversize_message,
        slow_reader,
        released_once_after_reading,
        released_once_after_close,
        closed_peer_is_unreachable,
        absent_peer_is_unreachable,
        restarted_server_is_reachable,
        restarted_worker_reaches_the_server,
        close_wakes_recv,
        recv_times_out,
    )
}
