"""Simulated step times match the analytic formulas for message sizes and bandwidths."""

from __future__ import annotations

import numpy as np
import pytest

import ps
from ps.errors import ConfigError
from ps.sim.network import Host, Network
from ps.types import Array

SLICE_BYTES = 64 << 10  # small arrays on slow NICs, because only the ratio matters
SLICES = 8  # divisible by every server count used here
NBYTES = SLICES * SLICE_BYTES  # 4n bytes for n float32 parameters
CLOCKS = 4


def step_s(network: Network, workers: int, servers: int, consistency: str = "bsp", slices: int = SLICES) -> float:
    """Return the duration of a dense step with no compute time."""
    size = NBYTES // 4 // slices
    times: dict[int, list[float]] = {}

    def train(client: ps.Client) -> None:
        client.register({f"w{i}": np.zeros(size, np.float32) for i in range(slices)})
        grads: dict[str, Array] = {f"w{i}": np.ones(size, np.float32) for i in range(slices)}
        client.pull()
        client.barrier()
        times[client.rank] = [client._worker.driver.now()]
        for _ in range(CLOCKS):
            client.push_pull(grads)
            times[client.rank].append(client._worker.driver.now())

    with ps.LocalCluster(
        servers, workers, consistency=consistency, seed=1, network=network, timeout_s=1e6, resend_s=1e6
    ) as cluster:
        cluster.run(train)
    return (max(row[-1] for row in times.values()) - max(row[0] for row in times.values())) / CLOCKS


@pytest.mark.parametrize(("workers", "servers"), [(1, 1), (4, 1), (4, 2), (4, 8), (3, 8)])
@pytest.mark.parametrize("rates", [(1e6, 1e6), (1e6, 4e6), (2e6, 1e6)])
def test_dense_step_is_bound_by_busiest_nic(workers: int, servers: int, rates: tuple[float, float]) -> None:
    worker, server = rates
    network = Network(worker=Host(rate=worker), server=Host(rate=server))
    bound = max(NBYTES / worker, NBYTES * workers / (servers * server))
    # With one slice per server, the download cannot start until the upload is complete.
    assert step_s(network, workers, servers, slices=servers) == pytest.approx(2 * bound, rel=0.02)
    # With more slices, the two directions overlap, but the NIC bandwidth is still a limit.
    assert bound < step_s(network, workers, servers) < 2 * bound * 1.02


def test_throughput_scales_with_servers_until_worker_nic_saturates() -> None:
    workers, rate = 4, 1e6
    network = Network(worker=Host(rate=rate), server=Host(rate=rate))
    throughput = {servers: 1 / step_s(network, workers, servers, slices=servers) for servers in (1, 2, 4, 8)}
    for servers, measured in throughput.items():
        assert measured / throughput[1] == pytest.approx(min(servers, workers), rel=0.02), f"{servers} servers"


def test_colocated_traffic_matches_bigdl_formula() -> None:
    """With server i on worker i's host, each host sends and receives 2 * 4n * (P - 1) / P bytes."""
    hosts, rate = 4, 1e6
    placement = {f"{kind}:{i}": f"host {i}" for kind in ("worker", "server") for i in range(hosts)}
    network = Network(hosts={f"host {i}": Host(rate=rate) for i in range(hosts)}, place=placement)
    expected = 2 * NBYTES * (hosts - 1) / hosts / rate
    assert step_s(network, hosts, hosts, slices=hosts) == pytest.approx(expected, rel=0.02)


def test_slow_server_serializes_updates() -> None:
    cost, workers, servers = 1e-6, 4, 2
    expected = NBYTES / servers * workers * cost
    assert step_s(Network(apply_s_per_byte=cost), workers, servers) == pytest.approx(expected, rel=0.02)
    fast = Host(rate=1e9)  # pushes also queue when each is committed separately
    assert step_s(Network(fast, fast, apply_s_per_byte=cost), workers, servers, "async") == pytest.approx(
        expected, rel=0.02
    )


def test_encoding_and_per_message_costs_add_to_step_time() -> None:
    assert step_s(Network(encode_s_per_byte=1e-6), 2, 1) == pytest.approx(NBYTES * 1e-6, rel=0.02)
    busy = Network(server_message_s=0.1)  # the server handles one message per worker, sequentially
    assert step_s(busy, 8, 1) == pytest.approx(8 * 0.1, rel=0.02)
    slow = Network(worker_message_s=0.1)  # one send and one receive
    assert step_s(slow, 1, 1) == pytest.approx(2 * 0.1, rel=0.02)


def test_latency_counts_once_per_direction() -> None:
    network = Network(worker=Host(delay_s=0.02), server=Host(delay_s=0.03))
    assert step_s(network, 2, 2) == pytest.approx(2 * 0.05, rel=0.02)


def test_network_model_is_deterministic_and_requires_seed() -> None:
    network = Network(worker=Host(rate=1e5), server=Host(rate=3e5), apply_s_per_byte=1e-7)

    def train(client: ps.Client) -> float:
        client.register({"w": np.full(5000, 0.5, np.float32)})
        for _ in range(5):
            client.push({"w": client.pull()["w"] * (1 + client.rank)})
            client.tick()
        return client._worker.driver.now()

    seen = set()
    for _ in range(2):
        with ps.LocalCluster(2, 3, consistency="async", seed=5, network=network) as cluster:
            seen.add((*cluster.run(train), cluster.checksum()))
    assert len(seen) == 1
    with pytest.raises(ConfigError, match="network: LocalCluster supports this option only in the simulator"):
        ps.LocalCluster(network=network)
    with pytest.raises(ConfigError, match=r"network: expected a ps\.sim\.network\.Network or None, got 'fast'"):
        ps.LocalCluster(network="fast", seed=1)  # type: ignore[arg-type]
