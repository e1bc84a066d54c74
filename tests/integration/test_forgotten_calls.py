"""A training loop that omits a call either trains correctly or gets an early diagnostic."""

from __future__ import annotations

import logging
import threading

import numpy as np
import pytest

import ps
from tests.integration.helpers import run, vector

SYNCHRONOUS = ["bsp", "quorum:n=1"]


@pytest.mark.parametrize("consistency", SYNCHRONOUS)
@pytest.mark.parametrize("pushes", [2, 30])
def test_loop_without_tick_raises(consistency: str, pushes: int) -> None:
    def train(client: ps.Client) -> None:
        client.register(vector())
        for _ in range(pushes):
            client.push(vector(1.0))

    with pytest.raises(ps.ConfigError, match=rf"pushed {pushes} times but never called client.tick\(\)"):
        run(7, train, workers=1, consistency=consistency)


@pytest.mark.parametrize("consistency", SYNCHRONOUS)
def test_push_that_needs_tick_raises_instead_of_blocking(consistency: str) -> None:
    def train(client: ps.Client) -> float:
        client.register(vector())
        client.pull()
        start_s = client.now
        for _ in range(32):
            client.push(vector(1.0))
        with pytest.raises(ps.ConfigError, match=r"push: Too many pushes without client.tick\(\)"):
            client.push(vector(1.0))
        assert client.now - start_s < 1.0  # no timeout has elapsed
        client.tick()  # the worker is still usable
        return float(client.pull()["w"][0])

    np.testing.assert_allclose(run(7, train, workers=1, consistency=consistency), [-0.1])


@pytest.mark.parametrize(
    "consistency", [*SYNCHRONOUS, "ssp:staleness=1", "async", "downpour", "local:every=2,local_lr=0.1"]
)
def test_push_and_pull_without_tick_warns_once(consistency: str, caplog: pytest.LogCaptureFixture) -> None:
    def train(client: ps.Client) -> list[int]:
        client.register(vector())
        warning_counts = []
        for _ in range(4):
            client.pull()
            client.push(vector(1.0))
            warning_counts.append(sum("client.tick()" in record.getMessage() for record in caplog.records))
        client.tick()
        return warning_counts

    with caplog.at_level(logging.WARNING, "ps"):
        assert run(7, train, workers=1, consistency=consistency) == [[0, 1, 1, 1]]


@pytest.mark.parametrize("consistency", [*SYNCHRONOUS, "ssp:staleness=1", "async", "local:every=2,local_lr=0.1"])
def test_correct_loop_does_not_warn(consistency: str, caplog: pytest.LogCaptureFixture) -> None:
    def train(client: ps.Client) -> None:
        client.register(vector())
        for _ in range(3):
            client.pull()
            client.push(vector(1.0))
            client.push(vector(1.0))  # two pushes in one step
            client.tick()
            client.pull()
            client.push_pull(vector(1.0))

    with caplog.at_level(logging.WARNING, "ps"):
        run(7, train, workers=2, consistency=consistency)
    assert not caplog.records


@pytest.mark.parametrize("consistency", [*SYNCHRONOUS, "async", "downpour:push_every=5,pull_every=5"])
def test_push_after_last_tick_is_applied(consistency: str) -> None:
    def train(client: ps.Client) -> None:
        client.register(vector())
        client.push_pull(vector(1.0))
        client.push(vector(1.0))

    with ps.LocalCluster(workers=1, consistency=consistency, optimizer="sgd:lr=0.1", seed=7) as cluster:
        cluster.run(train)
        np.testing.assert_allclose(cluster.pull()["w"], np.full(3, -0.2), rtol=1e-6)


@pytest.mark.parametrize(("consistency", "expected"), [("bsp", -0.3), ("async", -0.3), ("quorum:n=2", -0.1)])
def test_loop_without_pulls_trains_or_warns(
    consistency: str, expected: float, caplog: pytest.LogCaptureFixture
) -> None:
    def train(client: ps.Client) -> float:
        client.register(vector())
        client.barrier()
        for _ in range(3):
            client.push(vector(1.0))
            client.tick()
        client.barrier()
        return float(client.pull()["w"][0])

    with caplog.at_level(logging.WARNING, "ps"):
        np.testing.assert_allclose(
            run(7, train, consistency=consistency, optimizer="sgd:lr=0.1"), [expected, expected], rtol=1e-6
        )
    warned = ["client.pull() before each gradient" in record.getMessage() for record in caplog.records]
    assert warned == ([True, True] if consistency.startswith("quorum") else [])  # one warning per worker


def test_evaluation_thread_can_share_client() -> None:
    """Uses real threads, so that calls interleave arbitrarily."""

    def train(client: ps.Client) -> float:
        client.register({"w": np.zeros(200_000, np.float32)})
        finished, failures = threading.Event(), list[BaseException]()

        def evaluate() -> None:
            try:
                while not finished.is_set():
                    client.log(accuracy=float(client.pull()["w"][0]))
            except BaseException as error:
                failures.append(error)

        thread = threading.Thread(target=evaluate)
        thread.start()
        for _ in range(100):
            values = client.push_pull({"w": -np.ones(200_000, np.float32)})
        finished.set()
        thread.join()
        assert not failures
        return float(values["w"][0])

    np.testing.assert_allclose(run(None, train, workers=1), [10.0], rtol=1e-4)
