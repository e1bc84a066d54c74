"""Client guarantees for barriers, stopping, learning rates, worker state and data sharding."""

from __future__ import annotations

import re
import threading
from typing import Any

import numpy as np
import pytest

import ps
from tests.integration.helpers import DEADLINE_S, make_cluster, run, vector

BSP, ASYNC = "bsp", "async"


# ---- clocks, barriers, stopping -------------------------------------------------------------------------------------


def test_push_pull_advances_the_clock(seed: int | None) -> None:
    def train(client: ps.Client) -> list[float]:
        client.register(vector())
        return [float(client.push_pull(vector(1.0))["w"][0]) for _ in range(3)] + [client.clock]

    assert run(seed, train, optimizer="sgd:lr=1") == [[-1, -2, -3, 3]] * 2


def test_barrier_waits_for_all(seed: int | None) -> None:
    arrived: list[int] = []

    def train(client: ps.Client) -> list[int]:
        seen = []
        for number in range(3):
            client.spend(0.01 * client.rank)
            arrived.append(client.rank)
            client.barrier()
            seen.append(len(arrived) - client.size * number)
            client.barrier()
        return seen

    assert run(seed, train, workers=3) == [[3, 3, 3]] * 3


def test_barrier_opens_when_a_worker_leaves_early(seed: int | None) -> None:
    def train(client: ps.Client) -> int:
        if client.rank == 2:
            return 0
        client.register(vector())
        client.push(vector(1.0))
        client.tick()
        client.barrier()
        return int(client.pull()["w"][0])

    assert run(seed, train, workers=3, optimizer="sgd:lr=2") == [-2, -2, 0]


def test_barrier_times_out_and_can_be_retried(seed: int | None) -> None:
    release = threading.Event()
    passed: list[int] = []

    def train(client: ps.Client) -> str:
        if client.rank == 1:
            if seed is None:
                assert release.wait(DEADLINE_S)
            else:
                client.spend(10.0)
            client.barrier()
            passed.append(1)
            client.barrier()
            return ""
        with pytest.raises(ps.DeadlineError) as raised:
            client.barrier(timeout=1.0)
        release.set()
        client.barrier()  # retries the same barrier
        client.barrier()
        assert passed == [1]
        return str(raised.value)

    text, _ = run(seed, train, resend_s=0.1)
    assert re.fullmatch(
        r"Timed out after 1 s: barrier 1: waiting for worker 1 \(clock 0, last seen \d\.\d s ago\)", text
    ), text


def test_stop_by_a_worker_reaches_all(seed: int | None) -> None:
    def train(client: ps.Client) -> int:
        client.register(vector())
        while not client.should_stop:
            client.push_pull(vector(1.0))
            if client.rank == 1 and client.clock == 3:
                client.stop("loss < 0.1")
        return client.clock

    with make_cluster(seed, workers=3) as local:
        clocks = local.run(train, timeout=DEADLINE_S)
        assert min(clocks) >= 3
        assert local.status()["stopped"] == "worker 1: loss < 0.1"


def test_should_stop_raises_when_another_worker_fails(seed: int | None) -> None:
    seen: list[BaseException] = []

    def train(client: ps.Client) -> None:
        try:
            client.barrier()  # let all workers join first, so that the failure reaches the loop
            if client.rank == 1:
                raise ZeroDivisionError("mine")
            while not client.should_stop:
                client.spend(0.01)
        except ps.StoppedError as error:
            seen.append(error)
            raise

    with make_cluster(seed, workers=2) as local, pytest.raises(ZeroDivisionError, match="mine"):
        local.run(train, timeout=DEADLINE_S)
    assert len(seen) == 1 and "worker 1 failed" in str(seen[0])


def test_worker_leaving_after_stop_does_not_block_others(seed: int | None) -> None:
    def train(client: ps.Client) -> int:
        client.register(vector())
        for _ in range(5 if client.rank else 2):
            client.push_pull(vector(1.0))
        client.stop("enough")
        while client.rank == 0 and not client.should_stop:
            client.spend(0.001)
        return client.clock

    assert run(seed, train, workers=3) == [2, 5, 5]


def test_log_shows_in_status(seed: int | None) -> None:
    def train(client: ps.Client) -> None:
        client.log(loss=np.float32(0.5), accuracy=1)
        client.log(loss=0.25 + client.rank, diverged=float("nan"))

    with make_cluster(seed) as local:
        local.run(train, timeout=DEADLINE_S)
        logged = [worker["logged"] for worker in local.status()["workers"]]
        assert logged == [{"loss": 0.25, "accuracy": 1.0}, {"loss": 1.25, "accuracy": 1.0}]


def test_log_accepts_many_metrics_and_drops_overlong_names(seed: int | None, caplog: pytest.LogCaptureFixture) -> None:
    many = {f"norm/{layer}": float(layer) for layer in range(600)}

    def train(client: ps.Client) -> None:
        for _ in range(2):
            client.log(loss=0.5, **{"n" * 10_000: 1.0}, **many)

    with make_cluster(seed, workers=1) as local:
        local.run(train, timeout=DEADLINE_S)
        assert local.status()["workers"][0]["logged"] == {"loss": 0.5, **many}
    (warning,) = (record.message for record in caplog.records if record.message.startswith("log: "))
    assert warning.endswith("has 10000. This metric is not logged.")


def test_nonfinite_log_gauge_tracks_latest_value(seed: int | None) -> None:
    def train(client: ps.Client) -> dict[str, float]:
        client.log(spike=float("inf"), loss=1.0, fine=1.0)
        client.log(spike=2.0, loss=float("nan"))
        client.log(fine=2.0)
        gauges = client.metrics.snapshot().gauges
        return {dict(labels)["metric"]: value for (name, labels), value in gauges.items() if name == "nonfinite_log"}

    assert run(seed, train, workers=1) == [{"spike": 0.0, "loss": 1.0}]


def test_set_lr_at_a_clock(seed: int | None) -> None:
    def train(client: ps.Client) -> list[float]:
        client.register(vector())
        client.pull()
        if client.rank == 0:
            client.set_lr(1.0, at_clock=2)
        client.barrier()
        values, rates = [], []
        for _ in range(4):
            client.push(vector(1.0))
            client.tick()
            values.append(float(client.pull()["w"][0]))
            rates.append(client.lr)
        assert rates == [0.25, 1.0, 1.0, 1.0]  # the rate of the commit that comes next
        return values

    assert run(seed, train, optimizer="sgd:lr=0.25") == [[-0.25, -0.5, -1.5, -2.5]] * 2


def test_registered_state_round_trips(seed: int | None) -> None:
    def train(client: ps.Client) -> None:
        rng = np.random.default_rng(client.rank)
        position = [3]
        bits = rng.bit_generator
        client.register_state("rng", lambda: bits.state, lambda state: setattr(bits, "state", state))
        client.register_state("position", lambda: position[0], lambda value: position.__setitem__(0, value))
        saved = client.state()
        drawn = rng.random(3)
        position[0] = 8
        client.load_state(saved)
        assert (rng.random(3) == drawn).all() and position == [3]
        with pytest.raises(ps.ConfigError, match="'rng' is already registered"):
            client.register_state("rng", dict, lambda _: None)
        with pytest.raises(
            ps.ConfigError, match=r"'momentum' is not registered; known: ps\.compression, ps\.health, rng, position"
        ):
            client.load_state({"position": 5, "momentum": 0})
        assert position == [3], "an unknown name must prevent all loading"

    run(seed, train)


def test_load_state_error_names_state_and_missing_key(seed: int | None) -> None:

    def train(client: ps.Client) -> None:
        moment = np.zeros(3)

        def load(state: dict[str, Any]) -> None:
            moment[:] = state["moment"]

        client.register_state("mine", lambda: {"moment": moment.copy()}, load)
        ps.data.leased(8, client, batch=2, epochs=1)
        for state, message in (
            ({"mine": {"moments": 1}}, "'mine': Missing key 'moment'. Pass a value returned by state()."),
            (
                {"mine": {"moment": np.ones(4)}},
                "'mine': Restoring failed with Value",
            ),
            ({"mine": None}, "'mine': Restoring failed with TypeError: "),
            ({"ps.data.data": {"done": []}}, "'ps.data.data': Missing key 'floor'. Pass a value returned by state()."),
        ):
            with pytest.raises(ps.ConfigError) as caught:
                client.load_state(state)
            assert str(caught.value).startswith(f"load_state: {message}")
        client.load_state({"mine": {"moment": np.full(3, 2.0)}})
        assert client.state()["mine"]["moment"].tolist() == [2.0] * 3

    run(seed, train)


def test_easgd_workers_see_local_values_and_readers_see_center(seed: int | None) -> None:
    def train(client: ps.Client) -> list[float]:
        client.register(vector(1.0))
        read = []
        for _ in range(4):
            read.append(float(client.pull()["w"][0]))
            client.push(vector(-8.0), weight=5.0)  # adds 4 at local_lr=0.5
            client.tick()
        return [*read, float(client.pull()["w"][0])]

    with make_cluster(seed, workers=1, consistency="easgd:alpha=0.25,every=2,local_lr=0.5", optimizer="add") as local:
        read = local.run(train)
        # First exchange: worker 9, center 1, so 8 / 4 = 2 moves. Second: 15 and 3, so 12 / 4 = 3 moves.
        assert read == [[1.0, 5.0, 7.0, 11.0, 12.0]]
        assert local.pull()["w"][0] == 6.0


def test_reader_sees_each_slice_in_one_version(seed: int | None) -> None:
    pulls = threading.Semaphore(0)

    def train(client: ps.Client) -> None:
        client.register({"a": np.zeros(30_000, np.float32), "b": np.zeros(30_000, np.float32)})
        while not client.should_stop:
            client.push({"a": np.ones(30_000, np.float32), "b": np.ones(30_000, np.float32)})
            client.tick()
            client.pull()
            pulls.release()

    with make_cluster(seed, servers=2, consistency=ASYNC, optimizer="sgd:lr=2") as local:
        local.start(train)
        last = 0.0
        for _ in range(5):
            assert pulls.acquire(timeout=DEADLINE_S)
            for value in local.pull().values():
                assert (value == value[0]).all() and value[0] == round(float(value[0]))
            current = float(local.pull(["a"])["a"][0])
            assert current <= last
            last = current
        local.stop("seen enough")
        local.results(timeout=DEADLINE_S)


# ---- data -----------------------------------------------------------------------------------------------------------


def test_shard_gives_every_example_once_per_epoch(seed: int | None) -> None:
    x = np.arange(103)

    def train(client: ps.Client) -> list[list[int]]:
        client.register(vector())
        batches = []
        for rows, doubled in ps.data.shard((x, 2 * x), client, batch=8, epochs=3):
            assert (doubled == 2 * rows).all()
            batches.append(rows.tolist())
            client.push_pull(vector(1.0), weight=len(rows))
        return batches

    per_worker = run(seed, train, workers=3)
    per_epoch = len(per_worker[0]) // 3
    assert {len(worker_batches) for worker_batches in per_worker} == {3 * per_epoch}
    orders = []
    for epoch in range(3):
        epoch_batches = [worker_batches[epoch * per_epoch : (epoch + 1) * per_epoch] for worker_batches in per_worker]
        orders.append([row for worker_batches in epoch_batches for batch in worker_batches for row in batch])
        assert sorted(orders[-1]) == x.tolist()
    assert orders[0] != orders[1] != orders[2]


def test_epoch_share_ends_epoch_early_and_counts_skipped_examples(seed: int | None) -> None:
    finished = threading.Semaphore(0)  # epochs that worker 0 has finished
    epochs, x = 3, np.arange(40)

    def train(client: ps.Client) -> int:
        client.register(vector())
        seen = 0
        for step, (rows,) in enumerate(ps.data.shard((x,), client, batch=5, epochs=epochs)):
            seen += len(rows)
            if client.rank == 1:  # the straggler
                if seed is not None:
                    client.spend(100.0)
                else:
                    assert finished.acquire(timeout=DEADLINE_S)
                    client.barrier()
            elif seed is None and step % 4 == 3:
                client.epoch_done(step // 4)  # report before the straggler continues; `shard` reports it again
                finished.release()
                client.barrier()
            client.push(vector(1.0), weight=len(rows))
            client.tick()
        return seen

    with make_cluster(seed, consistency=ASYNC, epoch_share=0.5) as local:
        fast_count, slow_count = local.run(train, timeout=DEADLINE_S)
        skipped = local.status()["skipped_examples"]
        assert fast_count == epochs * len(x) // 2
        assert slow_count + sum(skipped.values()) == fast_count and slow_count < fast_count
        assert set(skipped) <= set(range(epochs))


def test_shard_ends_when_the_job_is_stopped(seed: int | None) -> None:
    def train(client: ps.Client) -> int:
        client.register(vector())
        steps = 0
        for _ in ps.data.shard((np.arange(1000),), client, batch=1, epochs=100):
            client.push_pull(vector(1.0))
            steps += 1
            if steps == 3:
                client.stop("enough")
        return steps

    assert max(run(seed, train)) < 1000


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=3", "async", "downpour:push_every=2,pull_every=4"])
def test_pull_after_barrier_includes_all_pushes(seed: int | None, consistency: str) -> None:
    def train(client: ps.Client) -> list[float]:
        client.register(vector())
        for _ in range(8):
            client.pull()
            client.push(vector(1.0))
            client.tick()
        client.barrier()
        return client.pull()["w"].tolist()

    with make_cluster(seed, workers=2, consistency=consistency, optimizer="add") as local:
        last = local.run(train, timeout=DEADLINE_S)
        assert last == [local.pull()["w"].tolist()] * 2 == [[16.0] * len(vector()["w"])] * 2


def test_requesting_epochs_one_by_one_warns(caplog: pytest.LogCaptureFixture) -> None:
    def train(client: ps.Client) -> list[int]:
        client.register({"w": np.zeros(1)})
        steps = []
        for _ in range(2):
            start_clock = client.clock
            for _ in ps.data.shard((np.arange(12),), client, batch=4, epochs=1):
                client.tick()
            steps.append(client.clock - start_clock)
        return steps

    with ps.LocalCluster(seed=1) as cluster:
        assert cluster.run(train) == [[3, 0]]
    assert "Epochs count from the start of the job, so request all of them in one call" in caplog.text
