"""Whoever is at work is waited for; where all wait for each other each one hears it soon, with who waits where."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import ps
from ps.sim.links import LinkFaults
from ps.types import Array
from tests.sim.helpers import Run, simulate

ONE: dict[str, Array] = {"w": np.ones(3, np.float32)}
Train = Callable[[ps.Client], Any]


def run(train: Train, **options: Any) -> Run:
    known: dict[str, Any] = {"seed": 1, "workers": 3, "faults": LinkFaults(), "timeout_s": 5.0, "resend_s": 1.0}
    return simulate(train, **(known | options))


def steps(client: ps.Client, count: int) -> None:
    for _ in range(count):
        client.pull()
        client.push(ONE)
        client.tick()


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=1", "quorum:n=3", "local:every=2,local_lr=0.1"])
@pytest.mark.parametrize("meets", [False, True])
def test_a_worker_that_evaluates_for_long_is_waited_for_and_named(
    consistency: str, meets: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def train(client: ps.Client) -> int:
        client.register(ONE)
        steps(client, 4)
        if client.rank == 0:
            client.spend(80.0)
        if meets:
            client.barrier()
        steps(client, 4)
        return client.clock

    with caplog.at_level(logging.WARNING, "ps"):
        assert run(train, consistency=consistency).results == [8, 8, 8]
    said = [record.getMessage() for record in caplog.records]
    assert said, "nobody has said a word for 80 s"
    assert all("still waiting" in text and "waiting for worker 0 (clock" in text for text in said), said


def test_a_short_timeout_names_whom_it_waits_for_as_a_long_one_does() -> None:
    def train(client: ps.Client) -> int:
        client.register(ONE)
        if client.rank == 0:
            client.spend(30.0)
        steps(client, 4)
        return client.clock

    assert run(train, consistency="bsp", timeout_s=1.0).results == [4, 4, 4]


def stuck(train: Train, **options: Any) -> list[tuple[float, str]]:
    """When each worker has failed, in virtual seconds, and with which words."""
    ends: dict[int, tuple[float, str]] = {}

    def caught(client: ps.Client) -> None:
        try:
            train(client)
        except ps.Error as error:
            ends[client.rank] = client.now, str(error)
            raise

    run(caught, fails=True, **({"timeout_s": 60.0} | options))
    return [ends[rank] for rank in sorted(ends)]


def test_unequal_batches_before_a_barrier_are_named_soon() -> None:
    def train(client: ps.Client) -> None:
        client.register(ONE)
        steps(client, 10 + 3 * client.rank)
        client.barrier()

    ends = stuck(train)
    assert len(ends) == 3 and max(at for at, _ in ends) < 20.0
    for _, text in ends:
        assert "all workers wait for each other" in text and "batches" in text, text
        assert "worker 0: barrier 1: waiting for worker" in text and "worker 1: pull of 'w' at clock" in text, text


def test_a_warm_start_that_the_first_worker_cannot_end_is_named_soon() -> None:
    def train(client: ps.Client) -> None:
        client.register(ONE)
        steps(client, 10)
        client.barrier()

    ends = stuck(train, consistency="downpour:warm_start=100")
    assert len(ends) == 3 and max(at for at, _ in ends) < 20.0
    assert all(
        "worker 1: pull of 'w' at clock 0: server" in text and "waiting for worker 0" in text for _, text in ends
    )


def test_a_timeout_that_is_given_stays_what_it_says() -> None:
    def train(client: ps.Client) -> float:
        client.register(ONE)
        began = client.now
        if client.rank:
            with pytest.raises(ps.DeadlineError, match=r"after 7 s: barrier 1: waiting for worker 0 \(clock 0"):
                client.barrier(timeout=7.0)
        else:
            client.spend(30.0)
        waited = client.now - began
        client.barrier()
        return waited

    np.testing.assert_allclose(run(train, workers=2).results, [30.0, 7.0], atol=0.1)


def test_the_last_deadline_names_who_is_missing_and_the_option() -> None:
    def train(client: ps.Client) -> None:
        client.register(ONE)
        if client.rank == 0:
            client.spend(1000.0)
        else:
            client.barrier()

    ends = stuck(train, workers=2, timeout_s=5.0)
    assert [round(at) for at, _ in ends] == [300]
    assert "after 300 s: barrier 1: waiting for worker 0 (clock 0" in ends[0][1] and "--timeout-s" in ends[0][1]
