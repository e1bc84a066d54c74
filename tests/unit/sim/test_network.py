"""The simulator's cost model: NIC bandwidth sharing, per-connection ordering and serial CPUs."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from ps.errors import ConfigError
from ps.sim.event_queue import Timeline
from ps.sim.network import Card, Host, Lane, Network, Processor, Wires
from ps.types import CONTROLLER, PeerId

W0, W1, W2, S0, S1 = (PeerId(name) for name in ("worker:0", "worker:1", "worker:2", "server:0", "server:1"))


class RecordingTimeline(Timeline):
    """A timeline that records when named events complete."""

    def __init__(self) -> None:
        super().__init__()
        self.times: dict[str, float] = {}

    def recorder(self, name: str) -> Callable[[], None]:
        return lambda: self.times.__setitem__(name, self.now)

    def end(self) -> dict[str, float]:
        while not self.is_empty:
            self.step()
        return self.times


def arrival_times(network: Network, *messages: tuple[float, PeerId, PeerId, int]) -> list[float]:
    """Return the arrival time of each message, given as (send time, sender, receiver, bytes)."""
    run = RecordingTimeline()
    wires = Wires(network, run)
    for number, (time, sender, to, nbytes) in enumerate(messages):
        run.at(time, lambda n=number, s=sender, t=to, b=nbytes: wires.carry(s, t, b, run.recorder(str(n))))  # type: ignore[misc]
    times = run.end()
    return [times[str(number)] for number in range(len(messages))]


def reference_finish_times(rate: float, jobs: list[tuple[float, int, float]], step: float) -> list[float]:
    """Return the finish time of each (start, connection, bytes) job by simulating fair sharing in small time steps."""
    remaining, finish, now = [nbytes for _, _, nbytes in jobs], [0.0] * len(jobs), 0.0
    while any(nbytes > 0 for nbytes in remaining):
        head: dict[int, int] = {}
        for index, (time, connection, _) in enumerate(jobs):
            if time <= now and remaining[index] > 0:
                head.setdefault(connection, index)
        for index in head.values():
            remaining[index] -= rate * step / len(head)
            finish[index] = now + step
        now += step
    return finish


def test_lone_message_takes_size_over_bottleneck_bandwidth_plus_delays() -> None:
    network = Network(worker=Host(rate=100.0, delay_s=0.25), server=Host(rate=1000.0, delay_s=0.5), frame_bytes=50)
    assert arrival_times(network, (1.0, W0, S0, 450)) == pytest.approx([1 + 5 + 0.75])
    assert arrival_times(network, (0.0, S0, W0, 450)) == pytest.approx([5 + 0.75])


def test_senders_share_receiver_nic_and_directions_are_independent() -> None:
    network = Network(worker=Host(rate=100.0), server=Host(rate=100.0))
    three = [(0.0, worker, S0, 100) for worker in (W0, W1, W2)]
    assert arrival_times(network, *three, (0.0, S0, W0, 100)) == pytest.approx([3, 3, 3, 1])


def test_connection_is_ordered_and_gets_one_bandwidth_share() -> None:
    network = Network(worker=Host(rate=100.0))
    times = arrival_times(network, (0.0, W0, S0, 100), (0.0, W0, S0, 10), (0.0, W0, S1, 100))
    assert times == pytest.approx([2.0, 2.1, 2.0])  # the last ten bytes get the full bandwidth


def test_short_message_overtakes_long_one_on_another_connection() -> None:
    times = arrival_times(Network(worker=Host(rate=100.0)), (0.0, W0, S0, 1000), (1.0, W0, S1, 10))
    assert times == pytest.approx([10.1, 1.2])


def test_colocated_peers_share_nic_and_use_loopback() -> None:
    placement = {"worker:0": "a", "server:0": "a", "worker:1": "a"}
    network = Network(hosts={"a": Host(rate=100.0, delay_s=1.0, loopback=1000.0)}, place=placement)
    times = arrival_times(network, (0.0, W0, S0, 500), (0.0, W0, S1, 100), (0.0, W1, S1, 100))
    assert times == pytest.approx([0.5, 3.0, 3.0])
    free = Network(hosts={"a": Host(rate=100.0, delay_s=1.0)}, place=placement)
    assert arrival_times(free, (0.0, W0, S0, 500)) == [0.0]


def test_controller_and_readers_use_no_bandwidth() -> None:
    network = Network(worker=Host(rate=1.0, delay_s=0.5), server=Host(rate=1.0, delay_s=0.25))
    reader = PeerId("reader:1")
    assert arrival_times(network, (0.0, W0, CONTROLLER, 999), (0.0, S0, reader, 999)) == [0.5, 0.25]


@pytest.mark.parametrize("seed", range(5))
def test_nic_sharing_matches_time_stepped_reference(seed: int) -> None:
    random = np.random.default_rng(seed)
    jobs = sorted(
        (float(random.uniform(0, 3)), int(random.integers(4)), float(random.uniform(1, 50))) for _ in range(12)
    )
    run = RecordingTimeline()
    nic, lanes = Card(100.0, run), [Lane() for _ in range(4)]
    for number, (time, connection, nbytes) in enumerate(jobs):
        run.at(time, lambda n=number, c=connection, b=nbytes: nic.add(lanes[c], b, run.recorder(str(n))))  # type: ignore[misc]
    times = run.end()
    assert [times[str(n)] for n in range(len(jobs))] == pytest.approx(
        reference_finish_times(100.0, jobs, 1e-4), abs=2e-3
    )


def test_connection_sends_by_priority_without_preemption() -> None:
    run = RecordingTimeline()
    nic, lane, other = Card(10.0, run), Lane(), Lane()
    for name, priority in {"first": 9, "late": 2, "later": 2, "soon": 1, "urgent": 0}.items():
        nic.add(lane, 10.0, run.recorder(name), priority)
    nic.add(other, 20.0, run.recorder("other"), 5)  # gets half the bandwidth regardless of the other queue
    assert run.end() == pytest.approx(
        {"first": 2.0, "urgent": 4.0, "other": 4.0, "soon": 5.0, "late": 6.0, "later": 7.0}
    )


def test_processor_runs_tasks_serially_with_continuations_first() -> None:
    run = RecordingTimeline()
    processor = Processor(run)

    def take() -> None:
        run.recorder("taken")()
        processor.do_first(2.0, run.recorder("applied"))

    run.at(1.0, lambda: processor.do(0.5, take))
    run.at(1.1, lambda: processor.do(1.0, run.recorder("next")))
    run.at(9.0, lambda: processor.do(0.0, run.recorder("free")))
    assert run.end() == pytest.approx({"taken": 1.5, "applied": 3.5, "next": 4.5, "free": 9.0})


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Host(rate=0.0), "host: rate: expected bytes per second > 0, got 0.0"),
        (lambda: Host(delay_s=-1.0), "host: delay_s: expected a finite number >= 0, got -1.0"),
        (lambda: Network(apply_s_per_byte=-1e-9), "network: apply_s_per_byte: expected a finite number >= 0"),
        (lambda: Network(frame_bytes=-1), "network: frame_bytes: expected a finite number >= 0"),
        (lambda: Network(place={"worker:0": "a"}), r"worker:0: expected one of its hosts \(none\), got 'a'"),
        (lambda: Network(place={"reader:0": "a"}), "expected a peer such as worker:0 or server:0, got 'reader:0'"),
    ],
)
def test_invalid_option_error_names_field(make: Callable[[], object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make()
