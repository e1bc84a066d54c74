"""Bandwidth and latency emulation, with the scheduler driven by a simulated clock."""

from __future__ import annotations

import fcntl
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol

import numpy as np
import pytest

from ps.errors import OutboxFull
from ps.transport import shaped
from ps.transport.base import Message, Unreachable
from ps.transport.emulated_nics import EmulatedHost, EmulatedNics, Topology, reservation_table_path
from ps.transport.memory import MemoryNetwork
from ps.transport.shaped import TURN_S, FlowScheduler, ShapedFlow, ShapedTransport
from ps.transport.zmq_framing import wire_bytes
from ps.types import PeerId

RATE = 1e6  # bytes per second
KB = 1000


class Hosts:
    """Emulated hosts h0, h1, ..., each with one peer of the same name.

    `arrivals` collects (time, sender, receiver, message).
    """

    def __init__(self, folder: Path, rates: list[float | None], delay_s: float = 0.0) -> None:
        hosts = {f"h{i}": EmulatedHost(rate=rate, delay_s=delay_s) for i, rate in enumerate(rates)}
        Topology(hosts=hosts, place={name: name for name in hosts}).write(folder / "links.json")
        self.nics = {host: EmulatedNics(folder / "links.json") for host in hosts}
        self.schedulers = {host: FlowScheduler(nics, host) for host, nics in self.nics.items()}
        self.flows: dict[tuple[str, str], ShapedFlow] = {}
        self.arrivals: list[tuple[float, str, str, Message]] = []

    def send(self, sender: str, to: str, nbytes: int, now: float = 0.0, priority: int = 0) -> Message:
        """Queue a message whose size on the wire is exactly `nbytes`."""
        message = Message(bytes(nbytes - wire_bytes(Message(b""))))
        message.header = message.header[: len(message.header) - (wire_bytes(message) - nbytes)]
        assert wire_bytes(message) == nbytes
        message.priority = priority
        flow = self.flows.setdefault((sender, to), self.schedulers[sender].new_flow(PeerId(to), to))
        self.schedulers[sender].put(flow, message, now)
        return message

    def run(self, poll_time: Callable[[float], float] = lambda time: time) -> None:
        """Run until idle. `poll_time` maps an event's due time to the time at which the sender processes it."""
        while True:
            host = min(self.schedulers, key=lambda name: self.schedulers[name].next_due)
            due = self.schedulers[host].next_due
            if due == float("inf"):
                return
            now = poll_time(due)
            self.arrivals += [(now, host, str(to), message) for to, message in self.schedulers[host].pop_arrived(now)]

    def last_arrival(self, to: str) -> float:
        return max(time for time, _, receiver, _ in self.arrivals if receiver == to)


class MakeHosts(Protocol):
    def __call__(self, rates: list[float | None], delay_s: float = 0.0) -> Hosts: ...


@pytest.fixture
def make_hosts(tmp_path: Path) -> Iterator[MakeHosts]:
    with ExitStack() as closing:

        def make(rates: list[float | None], delay_s: float = 0.0) -> Hosts:
            hosts = Hosts(tmp_path, rates, delay_s)
            for nics in hosts.nics.values():
                closing.callback(nics.close)
            return hosts

        yield make


@pytest.mark.parametrize("senders", [1, 2, 5])
def test_inbound_traffic_is_limited_by_receiver_bandwidth(make_hosts: MakeHosts, senders: int) -> None:
    hosts = make_hosts([RATE, *[10 * RATE] * senders])
    for number in range(8):
        for sender in range(1, senders + 1):
            hosts.send(f"h{sender}", "h0", (number + 1) * 10 * KB)
    hosts.run()
    assert len(hosts.arrivals) == 8 * senders
    assert hosts.last_arrival("h0") == pytest.approx(senders * 360 * KB / RATE, rel=1e-12)


def test_outbound_flows_share_sender_bandwidth_equally(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE, None, None, None])
    for to in ("h1", "h2", "h3"):
        hosts.send("h0", to, 100 * KB)
    hosts.run()
    assert max(map(hosts.last_arrival, ("h1", "h2", "h3"))) == pytest.approx(0.3, rel=1e-12)
    assert min(map(hosts.last_arrival, ("h1", "h2", "h3"))) > 0.3 - 3 * TURN_S, "equal flows must finish together"


def test_latency_overlaps_across_messages(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE, RATE], delay_s=0.25)
    for _ in range(4):
        hosts.send("h0", "h1", 100 * KB)
    hosts.run()
    assert [time for time, *_ in hosts.arrivals] == pytest.approx([0.6, 0.7, 0.8, 0.9], rel=1e-12)


def test_nic_is_full_duplex(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE, RATE])
    hosts.send("h0", "h1", 500 * KB)
    hosts.send("h1", "h0", 500 * KB)
    hosts.run()
    assert [time for time, *_ in hosts.arrivals] == pytest.approx([0.5, 0.5], rel=1e-12)


def test_disjoint_host_pairs_do_not_interfere(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE] * 4)
    hosts.send("h0", "h1", 500 * KB)
    hosts.send("h2", "h3", 300 * KB)
    hosts.run()
    assert (hosts.last_arrival("h1"), hosts.last_arrival("h3")) == pytest.approx((0.5, 0.3), rel=1e-12)


def test_flow_follows_priority_without_preemption(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE, RATE])
    sent = [hosts.send("h0", "h1", 100 * KB, 0.0, 9)]
    hosts.schedulers["h0"].pop_arrived(0.0)  # start transmitting the first message
    sent += [hosts.send("h0", "h1", 100 * KB, 0.0, priority) for priority in (2, 2, 1, 0)]
    hosts.run()
    assert [id(message) for *_, message in hosts.arrivals] == [id(sent[index]) for index in (0, 4, 3, 1, 2)]


def test_flow_preserves_order_for_mixed_sizes(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE, RATE, RATE], delay_s=0.01)
    sent = [hosts.send("h0", "h1", nbytes) for nbytes in (90 * KB, 100, 20 * KB, 50, 4000)]
    hosts.send("h2", "h1", 60 * KB)
    hosts.run()
    assert [message for _, sender, _, message in hosts.arrivals if sender == "h0"] == sent


def test_small_message_waits_at_most_one_turn(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE, RATE, RATE])
    hosts.send("h0", "h1", 900 * KB)
    small = hosts.send("h2", "h1", 100)
    hosts.run()
    (time,) = [time for time, _, _, message in hosts.arrivals if message is small]
    assert time <= TURN_S + 100 / RATE
    assert hosts.last_arrival("h1") == pytest.approx(0.9001, rel=1e-12)


def test_slow_sender_does_not_block_receiver_nic(make_hosts: MakeHosts) -> None:
    """h0 is limited by its own NIC, so h2 gets the rest of h1's bandwidth."""
    hosts = make_hosts([RATE, 100 * RATE, 100 * RATE])
    hosts.send("h0", "h1", 500 * KB)
    other = hosts.send("h2", "h1", 500 * KB)
    hosts.run()
    (time,) = [time for time, _, _, message in hosts.arrivals if message is other]
    assert time == pytest.approx(500 * KB / (100 * RATE), rel=0.02)


def test_late_polling_neither_loses_nor_exceeds_bandwidth(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE, RATE])
    for _ in range(10):
        hosts.send("h0", "h1", 30 * KB)
    hosts.run(poll_time=lambda due: due + 0.02)  # always four turns late
    assert 0.3 <= hosts.last_arrival("h1") <= 0.3 + 0.02
    for number, (time, *_) in enumerate(hosts.arrivals, start=1):
        assert time >= number * 30 * KB / RATE


def test_idle_nic_accumulates_no_burst_credit(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE, RATE])
    hosts.send("h0", "h1", 10 * KB)
    hosts.run()
    hosts.send("h0", "h1", 10 * KB, now=5.0)
    hosts.send("h0", "h1", 10 * KB, now=5.0)
    hosts.run()
    assert [time for time, *_ in hosts.arrivals] == pytest.approx([0.01, 5.01, 5.02], rel=1e-12)


def test_unlimited_bandwidth_adds_only_latency(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([None, None], delay_s=0.5)
    hosts.send("h0", "h1", 500 * KB, now=2.0)
    hosts.run()
    assert hosts.last_arrival("h1") == 3.0


def test_discarding_releases_undelivered_messages(make_hosts: MakeHosts) -> None:
    hosts = make_hosts([RATE, RATE], delay_s=1.0)
    released: list[int] = []
    for number in range(4):
        hosts.send("h0", "h1", 10 * KB).on_release = lambda number=number: released.append(number)
    hosts.schedulers["h0"].pop_arrived(0.015)  # the first message is propagating and the second is being transmitted
    hosts.schedulers["h0"].discard_all()
    assert sorted(released) == [0, 1, 2, 3]


def test_reservation_holds_the_file_lock(
    make_hosts: MakeHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nics = make_hosts([RATE, RATE]).nics["h0"]
    was_locked: list[bool] = []

    def rate(host: str) -> float:
        with reservation_table_path(tmp_path / "links.json").open("rb") as other:
            try:
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                was_locked.append(True)
            else:
                was_locked.append(False)
        return RATE

    monkeypatch.setattr(nics, "_rate", rate)
    nics.reserve("h0", "h1", KB, 0.0)
    assert was_locked == [True, True]
    nics.rate("h0", "h1")
    assert was_locked[2:] == [False, False], "the lock must be released"


# Tests of the transport wrapper. The `slow` link is too slow to deliver anything during a test.


@pytest.fixture
def slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[ShapedTransport, MemoryNetwork]]:
    monkeypatch.setattr(shaped, "FLUSH_S", 0.0)
    placement = {"worker:0": "h1", "server:0": "h2", "server:1": "h1"}
    Topology(hosts=dict.fromkeys(("h1", "h2"), EmulatedHost(rate=1e-3)), place=placement).write(tmp_path / "links.json")
    network = MemoryNetwork()
    transport = ShapedTransport(network.open(PeerId("worker:0")), EmulatedNics(tmp_path / "links.json"), "h1", 1 << 20)
    yield transport, network
    transport.close()


@pytest.mark.parametrize("address", ["server:1", "reader:aa"])
def test_same_host_and_unplaced_peers_are_not_shaped(slow: tuple[ShapedTransport, MemoryNetwork], address: str) -> None:
    transport, network = slow
    peer = network.open(PeerId(address))
    transport.send_nowait(PeerId(address), message := Message(b"x", [np.zeros(1 << 20, np.uint8)]))
    assert peer.recv(0.0) == ("worker:0", message)


def test_queued_message_count_is_limited(slow: tuple[ShapedTransport, MemoryNetwork]) -> None:
    transport, network = slow
    network.open(PeerId("server:0"))
    for _ in range(shaped.UNSENT_MAX):
        transport.send_nowait(PeerId("server:0"), Message(b"x"))
    with pytest.raises(OutboxFull, match=r"server:0 is full \(limit: 1000 messages"):
        transport.send_nowait(PeerId("server:0"), Message(b"x"))


def test_byte_limit_admits_one_oversize_message_and_close_releases_it(
    slow: tuple[ShapedTransport, MemoryNetwork],
) -> None:
    transport, network = slow
    network.open(PeerId("server:0"))
    released: list[str] = []
    large = Message(b"x", [np.zeros(3 << 20, np.uint8)], lambda: released.append("large"))
    transport.send_nowait(PeerId("server:0"), large)
    with pytest.raises(OutboxFull):
        transport.send_nowait(PeerId("server:0"), Message(b"x"))
    assert released == []
    transport.close()
    assert released == ["large"]
    with pytest.raises(Unreachable, match="worker:0 cannot send because its transport is closed"):
        transport.send_nowait(PeerId("server:0"), Message(b"x"))


def test_inner_transport_error_is_raised_by_every_later_send(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def failing_send(to: PeerId, message: Message) -> None:
        raise OSError(24, "too many open files")

    placement = {"worker:0": "h1", "server:0": "h2"}
    Topology(hosts=dict.fromkeys(("h1", "h2"), EmulatedHost()), place=placement).write(tmp_path / "links.json")
    inner = MemoryNetwork().open(PeerId("worker:0"))
    monkeypatch.setattr(inner, "send_nowait", failing_send)
    transport = ShapedTransport(inner, EmulatedNics(tmp_path / "links.json"), "h1", 1 << 20)
    transport.send_nowait(PeerId("server:0"), Message(b"x"))
    assert transport._thread is not None
    transport._thread.join(10.0)
    for _ in range(2):
        with pytest.raises(OSError, match="too many open files"):
            transport.send_nowait(PeerId("server:0"), Message(b"x"))
    transport.close()
