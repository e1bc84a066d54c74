"""`LocalCluster` results, failures, inspection and reproducibility, with threads and in the simulator."""

from __future__ import annotations

import asyncio
import threading
import traceback
from typing import Any

import numpy as np
import pytest

import ps
from tests.integration.helpers import (
    DEADLINE_S,
    assert_equal,
    make_cluster,
    model,
    run,
    train_until_stopped,
    training_loop,
)

MODELS = ["bsp", "ssp:staleness=1", "async"]


# ---- results and failures -------------------------------------------------------------------------------------------


def test_results_come_in_rank_order(seed: int | None) -> None:
    def train(client: ps.Client) -> tuple[int, int]:
        client.spend(0.01 * (client.size - client.rank))  # the highest rank finishes first
        return client.rank, client.size

    assert run(seed, train, servers=2, workers=4) == [(0, 4), (1, 4), (2, 4), (3, 4)]


@pytest.mark.parametrize("model_name", ["bsp", "async"])
def test_all_workers_end_with_the_same_values(seed: int | None, model_name: str) -> None:
    first, *others = run(seed, training_loop(10), servers=2, workers=3, consistency=model_name)
    for other in others:
        assert_equal(first, other)
    assert not np.array_equal(first["big"], model()["big"])


def test_worker_exception_propagates_and_stops_others(seed: int | None) -> None:
    others: list[BaseException] = []

    def broken_loss() -> None:
        raise ZeroDivisionError("no examples in batch 7")

    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float32)})
        client.barrier()
        if client.rank == 1:
            broken_loss()
        try:
            client.push({"w": np.ones(3, np.float32)})
            client.tick()
            client.pull()  # waits for worker 1, which never comes
        except ps.Error as error:
            others.append(error)
            raise

    with make_cluster(seed, workers=3) as local:
        with pytest.raises(ZeroDivisionError, match="no examples in batch 7") as raised:
            local.run(train, timeout=DEADLINE_S)
        text = "".join(traceback.format_exception(raised.value))
        assert "broken_loss" in text and "raised in worker 1 at clock 0" in text
        assert [type(error) for error in others] == [ps.StoppedError, ps.StoppedError]
        for error in others:
            assert "worker 1 failed" in str(error) and "ZeroDivisionError: no examples in batch 7" in str(error)
        assert "ZeroDivisionError" in local.status()["stopped"]


def test_sys_exit_in_train_does_not_leave_the_others_waiting(seed: int | None) -> None:
    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float32)})
        if client.rank == 0:
            raise SystemExit(3)
        client.tick()
        client.pull()

    with pytest.raises(SystemExit):
        run(seed, train)


def test_long_non_ascii_failure_message_is_reported(seed: int | None) -> None:
    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float32)})
        if client.rank == 0:
            raise ValueError("損失" * 20_000 + "\udc80")
        client.tick()
        client.pull()

    with make_cluster(seed) as local:
        with pytest.raises(ValueError, match="損失"):
            local.run(train, timeout=DEADLINE_S)
        assert "損失" in local.status()["stopped"]


def test_earliest_failure_is_raised() -> None:
    def train(client: ps.Client) -> None:
        client.spend(0.1 * (2 - client.rank))
        raise ValueError(client.rank)

    with pytest.raises(ValueError, match="1"):
        run(1, train)


# ---- start, inspect, stop -------------------------------------------------------------------------------------------


def test_start_status_pull_stop_results(seed: int | None) -> None:
    at_three = threading.Event()

    def train(client: ps.Client) -> int:
        client.register({"w": np.zeros(3, np.float32)})
        while not client.should_stop:
            client.push({"w": np.ones(3, np.float32)})
            client.log(loss=1.5, step=client.clock)
            client.tick()
            client.pull()
            if client.clock >= 3:
                at_three.set()
        return client.clock

    with make_cluster(seed, optimizer="sgd:lr=1") as local:
        local.start(train)
        assert at_three.wait(DEADLINE_S)
        status = local.status()
        assert [worker["state"] for worker in status["workers"]] == ["running", "running"]
        assert status["stopped"] is None and status["servers"][0]["version"] >= 3
        values = local.pull()["w"]
        assert values[0] <= -3 and (values == values[0]).all()  # all elements come from one version
        html = local._repr_html_()
        assert "loss=1.5" in html and "running" in html and "worker 1" in html and "server 0" in html
        local.stop("enough")
        clocks = local.results(timeout=DEADLINE_S)
        assert min(clocks) >= 3 and local.status()["stopped"] == "enough"
        assert local.pull(["w"])["w"][0] <= values[0]
        assert {peer for peer, _ in local.metrics()} == {"server:0", "worker:0", "worker:1"}


def test_pull_right_after_start_waits_for_the_values(seed: int | None) -> None:
    with make_cluster(seed) as local:
        local.start(training_loop(2))
        assert local.pull(["w"])["w"].shape == (3, 4)
        local.results(timeout=DEADLINE_S)


def test_repeated_pulls_reuse_one_reader() -> None:
    with make_cluster(None) as local:
        local.run(training_loop(1))
        for _ in range(3):
            local.pull()
        backend: Any = local._backend
        assert len(backend.controller.core.readers) == 1


def test_pull_without_registration_raises(seed: int | None) -> None:
    with make_cluster(seed) as local:
        local.run(lambda client: None, timeout=DEADLINE_S)
        with pytest.raises(ps.StoppedError, match=r"no worker has registered parameters.*all workers are done"):
            local.pull()


def test_inspection_does_not_change_seeded_run() -> None:
    halfway, resume = threading.Event(), threading.Event()

    def pause(client: ps.Client, _: Any) -> None:
        if client.clock == 5 and client.rank == 0:
            halfway.set()
            assert resume.wait(DEADLINE_S)

    def checksum(inspect: bool) -> str:
        halfway.clear()
        resume.clear()
        with make_cluster(3, consistency="async", workers=3) as local:
            local.start(training_loop(10, pause))
            assert halfway.wait(DEADLINE_S)
            if inspect:
                inspector = threading.Thread(target=lambda: (local.pull(), local.status(), local.pull(["b"])))
                inspector.start()
                resume.set()
                inspector.join(DEADLINE_S)
            resume.set()
            local.results(timeout=DEADLINE_S)
            return local.checksum()

    assert checksum(inspect=True) == checksum(inspect=False)


def test_stop_before_start_ends_the_run(seed: int | None) -> None:
    with make_cluster(seed) as local:
        local.stop("changed my mind")
        with pytest.raises(ps.StoppedError, match="changed my mind"):
            local.run(train_until_stopped, timeout=DEADLINE_S)


def test_html_repr_before_run_and_after_failure(seed: int | None) -> None:
    def train(client: ps.Client) -> None:
        client.log(**{"<script>": 1.0})
        raise ValueError("<b>")

    with make_cluster(seed) as local:
        assert "not started" in local._repr_html_()
        with pytest.raises(ValueError, match="<b>"):
            local.run(train, timeout=DEADLINE_S)
        html = local._repr_html_()
        assert "failed at clock 0" in html and "Traceback" not in html
        assert "<script>" not in html and "&lt;script&gt;=1" in html


def test_one_cluster_runs_one_job(seed: int | None) -> None:
    with make_cluster(seed) as local:
        assert local.run(lambda client: client.rank, timeout=DEADLINE_S) == [0, 1]
        with pytest.raises(ps.ConfigError, match=r"can run only one job. Create a new cluster"):
            local.run(lambda client: client.rank)
        assert local.results() == [0, 1]


def test_works_inside_a_running_event_loop(seed: int | None) -> None:
    async def main() -> list[Any]:
        return run(seed, training_loop(3))

    first, second = asyncio.run(main())
    assert_equal(first, second)


def test_two_clusters_run_concurrently(seed: int | None) -> None:
    with make_cluster(seed) as local, make_cluster(seed, consistency="async", servers=2) as other:
        local.start(training_loop(8))
        other.start(training_loop(8))
        assert_equal(*other.results(timeout=DEADLINE_S))
        assert_equal(*local.results(timeout=DEADLINE_S))
        assert local.checksum() != other.checksum()


# ---- reproducibility ------------------------------------------------------------------------------------------------


def checksum(seed: int | None, **options: Any) -> str:
    with make_cluster(
        seed, **{"servers": 2, "workers": 3, "optimizer": "momentum:lr=0.1,decay=0.9", **options}
    ) as local:
        local.run(training_loop(12), timeout=DEADLINE_S)
        return local.checksum()


@pytest.mark.parametrize("model_name", MODELS)
def test_same_seed_same_run(model_name: str) -> None:
    assert checksum(5, consistency=model_name) == checksum(5, consistency=model_name)


def test_async_result_depends_on_seed() -> None:
    assert checksum(5, consistency="async") != checksum(6, consistency="async")


def test_bsp_result_is_independent_of_seed_and_backend() -> None:
    assert len({checksum(seed) for seed in (None, 5, 6)}) == 1
