"""Calls that a training loop leaves out: it trains as meant, or the call is named at the first sign."""

from __future__ import annotations

import logging
import threading

import numpy as np
import pytest

import ps
from tests.integration.helpers import run, vector

GATHERING = ["bsp", "quorum:n=1"]


@pytest.mark.parametrize("consistency", GATHERING)
@pytest.mark.parametrize("pushes", [2, 30])
def test_a_loop_that_never_ticks_ends_with_an_error_that_names_it(consistency: str, pushes: int) -> None:
    def train(client: ps.Client) -> None:
        client.register(vector())
        for _ in range(pushes):
            client.push(vector(1.0))

    with pytest.raises(ps.ConfigError, match=rf"pushed {pushes} times but never called client.tick\(\)"):
        run(7, train, workers=1, consistency=consistency)


@pytest.mark.parametrize("consistency", GATHERING)
def test_a_push_that_only_a_tick_could_make_room_for_names_it_instead_of_waiting(consistency: str) -> None:
    def train(client: ps.Client) -> float:
        client.register(vector())
        client.pull()
        began = client.now
        for _ in range(32):
            client.push(vector(1.0))
        with pytest.raises(ps.ConfigError, match=r"push: Too many pushes without client.tick\(\)"):
            client.push(vector(1.0))
        assert client.now - began < 1.0  # virtual seconds: no deadline has run out
        client.tick()  # and the worker goes on
        return float(client.pull()["w"][0])

    np.testing.assert_allclose(run(7, train, workers=1, consistency=consistency), [-0.1])


@pytest.mark.parametrize(
    "consistency", [*GATHERING, "ssp:staleness=1", "async", "downpour", "local:every=2,local_lr=0.1"]
)
def test_a_loop_that_pushes_and_pulls_without_a_tick_is_told_so_once(
    consistency: str, caplog: pytest.LogCaptureFixture
) -> None:
    def train(client: ps.Client) -> list[int]:
        client.register(vector())
        told = []
        for _ in range(4):
            client.pull()
            client.push(vector(1.0))
            told.append(sum("client.tick()" in record.getMessage() for record in caplog.records))
        client.tick()
        return told

    with caplog.at_level(logging.WARNING, "ps"):
        assert run(7, train, workers=1, consistency=consistency) == [[0, 1, 1, 1]]


@pytest.mark.parametrize("consistency", [*GATHERING, "ssp:staleness=1", "async", "local:every=2,local_lr=0.1"])
def test_a_loop_with_its_ticks_is_told_nothing(consistency: str, caplog: pytest.LogCaptureFixture) -> None:
    def train(client: ps.Client) -> None:
        client.register(vector())
        for _ in range(3):
            client.pull()
            client.push(vector(1.0))
            client.push(vector(1.0))  # two parts of one step
            client.tick()
            client.pull()
            client.push_pull(vector(1.0))

    with caplog.at_level(logging.WARNING, "ps"):
        run(7, train, workers=2, consistency=consistency)
    assert not caplog.records


@pytest.mark.parametrize("consistency", [*GATHERING, "async", "downpour:push_every=5,pull_every=5"])
def test_a_push_after_the_last_tick_counts(consistency: str) -> None:
    def train(client: ps.Client) -> None:
        client.register(vector())
        client.push_pull(vector(1.0))
        client.push(vector(1.0))

    with ps.LocalCluster(workers=1, consistency=consistency, optimizer="sgd:lr=0.1", seed=7) as cluster:
        cluster.run(train)
        np.testing.assert_allclose(cluster.pull()["w"], np.full(3, -0.2), rtol=1e-6)


@pytest.mark.parametrize(("consistency", "moved"), [("bsp", -0.3), ("async", -0.3), ("quorum:n=2", -0.1)])
def test_a_loop_without_pulls_trains_or_is_told_to_pull(
    consistency: str, moved: float, caplog: pytest.LogCaptureFixture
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
            run(7, train, consistency=consistency, optimizer="sgd:lr=0.1"), [moved, moved], rtol=1e-6
        )
    said = ["client.pull() before each gradient" in record.getMessage() for record in caplog.records]
    assert said == ([True, True] if consistency.startswith("quorum") else [])  # each worker once


def test_an_evaluation_in_a_thread_of_its_own_uses_the_client_of_the_loop() -> None:
    """In real time: calls of both threads meet anywhere."""

    def train(client: ps.Client) -> float:
        client.register({"w": np.zeros(200_000, np.float32)})
        over, failures = threading.Event(), list[BaseException]()

        def evaluate() -> None:
            try:
                while not over.is_set():
                    client.log(accuracy=float(client.pull()["w"][0]))
            except BaseException as error:
                failures.append(error)

        thread = threading.Thread(target=evaluate)
        thread.start()
        for _ in range(100):
            values = client.push_pull({"w": -np.ones(200_000, np.float32)})
        over.set()
        thread.join()
        assert not failures
        return float(values["w"][0])

    np.testing.assert_allclose(run(None, train, workers=1), [10.0], rtol=1e-4)
