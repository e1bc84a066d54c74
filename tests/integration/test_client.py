"""Client guarantees for array ownership, dtypes, push results and interrupted calls."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import pytest

import ps
from tests.integration.helpers import (
    DEADLINE_S,
    Arrays,
    assert_equal,
    model,
    random_gradients,
    run,
    training_loop,
    vector,
)

BSP, ASYNC = "bsp", "async"
LOCAL = "local:every=2,local_lr=0.1"
DOWNPOUR = "downpour:push_every=2,pull_every=2,local_lr=0.1"


# ---- the caller's arrays --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seed", "consistency"), [(None, BSP), (None, LOCAL), *((7, name) for name in (BSP, LOCAL, DOWNPOUR, ASYNC))]
)  # threads are used only where arrival order does not matter
def test_arrays_may_be_overwritten_right_after_push(seed: int | None, consistency: str) -> None:
    def overwrite(client: ps.Client, grads: Arrays) -> None:
        for grad in grads.values():
            grad.fill(np.nan)

    options: dict[str, Any] = {"servers": 2, "consistency": consistency, "optimizer": "sgd:lr=1"}
    untouched, overwritten = run(seed, training_loop(6), **options), run(seed, training_loop(6, overwrite), **options)
    assert_equal(untouched[0], overwritten[0])
    assert np.isfinite(overwritten[0]["big"]).all()


def test_caller_owns_registered_and_pulled_arrays(seed: int | None) -> None:
    def train(client: ps.Client) -> float:
        initial = vector(1.0)
        returned = client.register(initial)
        returned["w"].fill(np.nan)
        assert (initial["w"] == 1).all()
        initial["w"].fill(np.nan)
        first = client.pull()
        first_w = first["w"]
        first["w"] += 100  # modifies only the caller's copy
        client.push(vector(1.0))
        client.tick()
        second = client.pull()
        second["w"].fill(-1)
        assert (first_w == 101).all()
        return float(client.pull()["w"][0])

    np.testing.assert_allclose(run(seed, train, optimizer="sgd:lr=0.5"), [0.5, 0.5])


@pytest.mark.parametrize("consistency", [BSP, ASYNC, "ssp:staleness=1", "quorum:n=2", LOCAL])
def test_register_returns_rank_0_values_in_one_transfer(consistency: str) -> None:

    def train(client: ps.Client) -> tuple[Arrays, Arrays, int]:
        initial = {"w": np.full(5, client.rank + 1.0, np.float16), "n": np.array([client.rank])}
        registered = client.register(initial)
        assert (initial["w"] == client.rank + 1).all(), "the input must not be modified"
        more = {"v": np.full((2, 3), client.rank + 7.0)}
        assert client.register(more, out=more)["v"] is more["v"]
        return registered, more, client.metrics.snapshot().total("pull_messages", direction="received")

    results = run(3, train, workers=3, consistency=consistency)
    for registered, more, pulled in results:
        assert_equal(registered, {"w": np.ones(5, np.float16), "n": np.array([0])})
        assert_equal(more, {"v": np.full((2, 3), 7.0)})
        assert pulled == 2, "expected one pull per register call"


@pytest.mark.parametrize("consistency", [BSP, ASYNC, LOCAL, "local:every=1,local_lr=0.1", DOWNPOUR])
@pytest.mark.parametrize("compression", ["none", "none:error_feedback=true"])
def test_push_without_copy_never_writes_the_callers_arrays(
    seed: int | None, consistency: str, compression: str
) -> None:
    def train(client: ps.Client) -> Arrays:
        grads = {name: np.full_like(value, 0.5) for name, value in model().items()}
        for grad in grads.values():
            grad.flags.writeable = False
        client.register(model())
        futures = []
        for _ in range(4):
            client.pull()
            futures.append(client.push(grads, copy=False))
            client.tick()
        client.barrier()
        client.pull()
        assert all((grad == 0.5).all() for grad in grads.values())
        return client.pull()

    options: dict[str, Any] = {"consistency": consistency, "push_compression": compression, "optimizer": "sgd:lr=0.1"}
    first, _ = run(seed, train, **options)
    assert np.isfinite(first["w"]).all() and (first["w"] < 1).all()


def test_push_without_copy_sends_the_array_itself() -> None:
    def train(client: ps.Client) -> float:
        client.register({"big": np.zeros(10_000, np.float32)})
        client.pull()
        grad = np.ones(10_000, np.float32)
        client.push({"big": grad}, copy=False)  # the server reads it later in virtual time
        grad.fill(3)
        client.tick()
        return float(client.pull()["big"][0])

    assert run(1, train, workers=1, optimizer="sgd:lr=1") == [-3]


def test_out_fills_and_returns_the_same_arrays(seed: int | None) -> None:
    def train(client: ps.Client) -> None:
        client.register({**model(), "scalar": np.array(2, np.float32), "empty": np.zeros((0, 4), np.float32)})
        out = {name: np.full_like(value, np.nan) for name, value in model().items()}
        pulled = client.pull(out=out)
        assert all(pulled[name] is array for name, array in out.items())
        assert_equal(out, model())
        assert pulled["scalar"].shape == () and pulled["scalar"] == 2 and pulled["empty"].shape == (0, 4)
        scalar = np.empty((), np.float32)
        assert client.pull(["scalar"], out={"scalar": scalar})["scalar"] is scalar and scalar == 2
        subset = client.pull(["b", "w"], out={"w": out["w"]})
        assert list(subset) == ["b", "w"] and subset["w"] is out["w"]
        assert client.pull([]) == {}
        grads = random_gradients(pulled, np.random.default_rng(0))
        assert client.push_pull(grads, out=out)["big"] is out["big"]

    run(seed, train)


# ---- dtypes ---------------------------------------------------------------------------------------------------------


def test_pull_returns_registered_dtype(seed: int | None) -> None:
    dtypes = [np.float16, ml_dtypes.bfloat16, np.float32, np.float64, np.int64, np.int8, np.uint16]
    values = {np.dtype(dtype).name: np.array([[1, 2], [3, 4]], dtype) for dtype in dtypes}
    values["big_endian"] = np.array([1, 2], ">f4")

    def train(client: ps.Client) -> Arrays:
        client.register(values)
        before = client.pull()
        assert all((before[name] == value).all() for name, value in values.items())
        client.push({name: np.ones_like(value) for name, value in values.items() if "int" not in name})
        client.tick()
        return client.pull()

    first, second = run(seed, train, optimizer="sgd:lr=0.5")
    assert_equal(first, second)
    for name, value in values.items():
        assert first[name].dtype == value.dtype.newbyteorder("=")
        step = 0 if "int" in name else 0.5
        assert (first[name].astype(np.float64) == value.astype(np.float64) - step).all(), name


def test_float64_keeps_precision_and_accepts_any_real_gradient(seed: int | None) -> None:
    def train(client: ps.Client) -> float:
        client.register({"w": np.array([1.0, 1.0])})
        grads = [np.array([2e-16, 0]), [1, 0], np.array([1, 0], np.int32), np.array([1, 0], ml_dtypes.bfloat16)]
        for grad in grads:
            client.push({"w": grad})  # type: ignore[dict-item]
            client.tick()
        return float(client.pull()["w"][0])

    expected = float(np.float64(1) - 2e-16 - 1 - 1 - 1)
    assert run(seed, train, optimizer="sgd:lr=1") == [expected, expected]


# ---- push results ---------------------------------------------------------------------------------------------------


def test_applied_result_includes_version(seed: int | None) -> None:
    def train(client: ps.Client) -> None:
        client.register(vector())
        client.pull()
        for version in (1, 2):
            future = client.push(vector(1.0))
            if client.rank == 0:
                with pytest.raises(
                    ps.ConfigError, match=r"commits the push of clock \d only when .* Call tick\(\) first"
                ):
                    future.result()
            client.tick()
            assert future.result(timeout=10.0) == {"'w'": ps.Applied(version)}
            assert future.is_done and future.verdicts() == {"'w'": ps.Applied(version)}

    run(seed, train)


def test_async_push_is_applied_without_tick(seed: int | None) -> None:
    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float32), "b": np.zeros(2, np.float32), "big": np.zeros(5000, np.float32)})
        future = client.push({"w": np.ones(3), "b": np.ones(2), "big": np.ones(5000)})
        assert future.result() == {"bundle of 2 ('w' ...)": ps.Applied(1), "'big'": ps.Applied(1)}

    run(seed, train, workers=1, consistency=ASYNC)


def test_result_is_gathered_while_round_is_open(seed: int | None) -> None:
    def train(client: ps.Client) -> dict[str, Any]:
        client.register(vector())
        client.pull()
        future = client.push(vector(1.0)) if client.rank == 0 else None
        client.barrier()  # waits for acknowledgments, which include Gathered
        seen = future.verdicts() if future else {}
        client.tick()
        client.pull()
        assert future is None or future.result() == {"'w'": ps.Applied(1)}
        return seen

    assert run(seed, train) == [{"'w'": ps.Gathered()}, {}]


def test_accumulated_pushes_are_reported_and_sent_together(seed: int | None) -> None:
    def train(client: ps.Client) -> float:
        client.register(vector())
        for _ in range(3):
            client.pull()
            future = client.push(vector(1.0))
            assert future.is_done and future.result() == {"": ps.Accumulated()}
            client.tick()
        client.barrier()
        return float(client.pull()["w"][0])

    options = {"consistency": "downpour:push_every=3,pull_every=3,local_lr=0.1", "optimizer": "sgd:lr=1"}
    assert run(seed, train, **options) == [-3, -3]


def test_late_push_is_refused_with_its_reason() -> None:
    def train(client: ps.Client) -> list[Any]:
        client.register(vector())
        client.pull()
        if client.rank == 2:
            client.spend(5.0)  # the other workers finish in the meantime
        verdicts = []
        for _ in range(2):
            future = client.push(vector(1.0))
            client.tick()
            client.pull()
            verdicts.append(future.result()["'w'"])
        return verdicts

    first, _, late = run(1, train, workers=3, consistency="quorum:n=2")
    assert first == [ps.Applied(1), ps.Applied(2)]
    assert late[0] == ps.Refused("late: version 2 was committed without it")


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf, 1e300])
def test_nonfinite_push_is_dropped_and_logged(seed: int | None, bad: float, caplog: pytest.LogCaptureFixture) -> None:
    def train(client: ps.Client) -> tuple[Any, float]:
        client.register(model())
        client.pull()
        grads = {name: np.ones(value.shape) for name, value in model().items()}  # float64: 1e300 is Inf in float32
        if client.rank == 1:
            grads["b"][2] = bad
        future = client.push(grads)
        client.tick()
        verdict = future.result(timeout=10.0)
        values = client.pull()
        client.push({name: np.zeros_like(value) for name, value in values.items()})  # later pushes still work
        client.tick()
        client.pull()
        assert client.metrics.snapshot().total("nonfinite_pushes") == client.rank
        return verdict, float(values["w"][0, 0])

    (applied, w), (refused, same_w) = run(seed, train, optimizer="sgd:lr=0.5")
    assert set(applied.values()) == {ps.Applied(1)}
    assert refused == {"": ps.Refused("NaN or Inf in b")}
    assert w == same_w == 0.5  # only worker 0 contributed
    assert [record.message for record in caplog.records] == ["worker 1: push at clock 0 dropped: NaN or Inf in b"]


def test_several_pushes_in_a_clock_add_up_with_their_weights(seed: int | None) -> None:
    def train(client: ps.Client) -> float:
        client.register(vector())
        client.push(vector(1.0), weight=3)
        client.push(vector(5.0), weight=1)
        client.push({})
        client.tick()
        client.tick()  # a clock without a push contributes nothing
        return float(client.pull()["w"][0])

    assert run(seed, train, optimizer="sgd:lr=1") == [-2, -2]


@pytest.mark.parametrize("consistency", [BSP, ASYNC, "ssp:staleness=2", LOCAL, DOWNPOUR, "quorum:n=1"])
def test_push_may_come_before_the_first_pull(seed: int | None, consistency: str) -> None:
    def train(client: ps.Client) -> float:
        client.register(vector(1.0))
        for _ in range(4):
            client.push(vector(1.0))
            client.tick()
        return float(client.pull()["w"][0])

    for value in run(seed, train, consistency=consistency, optimizer="sgd:lr=0.1"):
        assert value < 1


# ---- interrupted calls ----------------------------------------------------------------------------------------------


def test_interrupted_push_makes_client_unusable() -> None:
    """Sequence numbers were assigned to data that was never sent, so continuing would hang or corrupt the run."""
    size = 3 << 20

    def train(client: ps.Client) -> None:
        client.register({name: np.zeros(size, np.float32) for name in "ab"})
        client.pull()
        grads, gather, calls = {name: np.ones(size, np.float32) for name in "ab"}, client._worker.arrays.gather, [0]

        def interrupted(*args: Any, **options: Any) -> Any:
            calls[0] += 1
            if calls[0] == 3:
                raise KeyboardInterrupt
            return gather(*args, **options)

        client._worker.arrays.gather = interrupted  # type: ignore[method-assign]
        with pytest.raises(KeyboardInterrupt):
            client.push_pull(grads)
        client._worker.arrays.gather = gather  # type: ignore[method-assign]
        with pytest.raises(ps.PeerError) as caught:
            client.push_pull(grads, timeout=DEADLINE_S)
        raise caught.value

    with (
        ps.LocalCluster(workers=1, consistency=BSP) as local,
        pytest.raises(ps.PeerError, match=r"interrupted .* Close this client and restart the worker"),
    ):
        local.run(train, timeout=DEADLINE_S)


def test_close_completes_pending_pull_and_abandoned_pull_raises(seed: int | None) -> None:
    def train(client: ps.Client) -> tuple[float, str]:
        client.register(vector())
        client.pull()
        abandoned = client.pull_later()
        abandoned.end()
        client._pending = None
        assert not abandoned.is_done
        with pytest.raises(ps.ConfigError) as caught:
            abandoned.result()
        pending = client.push_pull_later(vector(1.0))
        client.close()
        assert pending.is_done
        return float(pending.result()["w"][0]), str(caught.value)

    for value, message in run(seed, train, optimizer="sgd:lr=0.5", consistency=BSP):
        assert value == -0.5 and "This pull was canceled" in message


def test_undecodable_pull_reply_is_requested_again(seed: int | None) -> None:
    size = 1 << 16

    def train(client: ps.Client) -> float:
        client.register(vector(size=size))
        client.pull()
        original, broken = client._worker.arrays.update_view, [1]

        def fail_once(*args: Any) -> Any:
            if broken:
                broken.pop()
                raise ps.FrameError("a broken frame")
            return original(*args)

        client._worker.arrays.update_view = fail_once  # type: ignore[method-assign, assignment]
        pull = client.push_pull_later(vector(1.0, size))
        with pytest.raises(ps.FrameError, match="a broken frame"):
            pull.result()
        assert not pull.is_done
        return float(pull.result()["w"][0])

    options: dict[str, Any] = {"optimizer": "sgd:lr=0.5", "consistency": BSP}
    options["pull_compression"] = "onebit:rotate=false"  # encodes a constant exactly
    assert run(seed, train, **options) == [-0.5, -0.5]


def test_unmatched_parameter_rule_warns_once(capsys: pytest.CaptureFixture[str]) -> None:
    rules = ({"match": "*.bais", "frozen": True}, {"match": "*.w", "frozen": True})

    def train(client: ps.Client) -> None:
        client.register({"a.bias": np.zeros(2, np.float32), "a.w": np.zeros(2, np.float32)})

    with ps.LocalCluster(workers=2, parameters=rules, seed=1) as cluster:
        cluster.run(train)
    warnings = [line for line in capsys.readouterr().err.splitlines() if "No parameter registered" in line]
    assert len(warnings) == 1 and "matches '*.bais'. " in warnings[0]
