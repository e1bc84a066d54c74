"""Tests for recommendations in scenarios with a known best configuration, and for the DDP cost model."""

from __future__ import annotations

import shlex

import pytest

from ps.config import RunConfig
from ps.errors import ConfigError
from ps.experiments.config_file import TCP_PAYLOAD_FRACTION, Link
from ps.predict.profile import Measured, ValidationRun
from ps.predict.recommend import advise, check_servers, ddp_s, format_advice, slowest_s
from tests.unit.predict.profiles import profile

HOSTS = 4
SERVER_CHOICES = ("colocated", "1")


def make_profiles(encode_cost: float = 0.0, compute_s: float = 0.1) -> dict[str, Measured]:
    """Return profiles for three codecs. `encode_cost` is the seconds per dense byte for int8 and onebit."""
    shares = {"none": 1.0, "int8": 0.25, "onebit": 1 / 28}
    return {
        name: profile(
            HOSTS,
            compute_s,
            compression=name,
            push_share=share,
            pull_share=share,
            costs={"encode_s_per_byte": 0.0 if name == "none" else encode_cost / share},
        )
        for name, share in shares.items()
    }


def test_slow_link_favors_local_steps_and_compression() -> None:
    advice = advise(make_profiles(compute_s=0.01), HOSTS, Link(rate_mbit=10), SERVER_CHOICES)
    assert str(advice.rated[0].setting) == "local:every=20, compression onebit, servers colocated"
    assert not advice.use_ddp


def test_compute_time_comes_from_uncompressed_profile() -> None:
    """Other profiles were measured at other times, so differences in their compute time are noise."""
    slower = {
        name: base.model_copy(update={"compute_s": [5.0]}) for name, base in make_profiles().items() if name != "none"
    }
    advice = advise(make_profiles() | slower, HOSTS, Link(rate_mbit=100), ["1"])
    assert all(item.predicted.clock_s < 5.0 for item in advice.rated)


def test_fast_link_with_slow_codecs_favors_no_compression() -> None:
    """1 MB takes 1 s to encode but only 1 ms to send."""
    advice = advise(make_profiles(encode_cost=1e-6, compute_s=0.01), HOSTS, Link(rate_mbit=10_000), ["1"])
    assert advice.rated[0].setting.compression == "none"
    for item in advice.rated:
        same = [other for other in advice.rated if other.setting.consistency == item.setting.consistency]
        assert same[0].setting.compression == "none", f"the fastest under {item.setting.consistency}"


def test_colocated_servers_spread_traffic() -> None:
    """Three workers exchange 1 MB each through one server's NIC, or a quarter of that through each of four NICs."""
    advice = advise({"none": make_profiles(compute_s=0.0)["none"]}, HOSTS, Link(rate_mbit=100), SERVER_CHOICES)
    clock_s = {str(item.setting): item.predicted.clock_s for item in advice.rated}
    single, colocated = (clock_s[f"bsp, compression none, servers {servers}"] for servers in ("1", "colocated"))
    rate = 100e6 / 8 * TCP_PAYLOAD_FRACTION
    assert single == pytest.approx(2 * 3 * 1e6 / rate, rel=0.02), "three of four workers use the server's NIC"
    assert colocated == pytest.approx(single / 4, rel=0.05)


def test_ddp_is_recommended_when_processing_costs_dominate() -> None:
    costs = {"apply_s_per_byte": 1e-6, "worker_message_s": 0.5}
    slow = {"none": profile(costs=costs, compute_s=0.01)}
    advice = advise(slow, HOSTS, Link(rate_mbit=10_000), SERVER_CHOICES)
    assert advice.use_ddp
    lines = format_advice(advice, HOSTS, ["train.py"], None)
    assert any(line.startswith("use DDP: ") for line in lines)
    # DDP is not recommended if its advantage is within the prediction error.
    inaccurate = {"none": slow["none"].model_copy(update={"check": ValidationRun(measured_s=1.0, predicted_s=2.0)})}
    assert not advise(inaccurate, HOSTS, Link(rate_mbit=10_000), SERVER_CHOICES).use_ddp


def test_ddp_step_time_matches_ring_all_reduce_formula() -> None:
    """2 (N - 1) / N * B / bandwidth + 2 (N - 1) * latency + compute."""
    expected = 2 * 3 / 4 * 1e6 / (100e6 / 8 * TCP_PAYLOAD_FRACTION) + 2 * 3 * 0.002 + 0.1
    assert ddp_s(profile(), 4, Link(rate_mbit=100, delay_ms=2.0)) == pytest.approx(expected)


def test_expected_slowest_compute_time() -> None:
    """With two workers whose steps take 1 or 3 seconds, the maximum is 3 with probability 3/4."""
    base = profile().model_copy(update={"compute_s": [3.0, 1.0]})
    assert slowest_s(base, 1) == pytest.approx(2.0)
    assert slowest_s(base, 2) == pytest.approx(2.5)


def test_printed_commands_are_complete_and_quoted() -> None:
    advice = advise(make_profiles(), HOSTS, Link(rate_mbit=100), ["2"], "adam:lr=0.001")
    lines = format_advice(advice, HOSTS, ["train.py", "--name", "a b"], "adam:lr=0.001")
    assert "not convergence" in lines[0]
    [run, *_] = [line.strip() for line in lines if line.startswith("   psctl run")]
    setting = advice.rated[0].setting
    assert shlex.split(run) == [
        "psctl", "run", "--servers", "2", "--workers", "4", "--consistency", setting.consistency,
        "--compression", setting.compression, "--optimizer", "adam:lr=0.001", "train.py", "--name", "a b",
    ]  # fmt: skip
    assert sum(line.startswith("   psctl controller --host ADDRESS ") for line in lines) == 3


@pytest.mark.parametrize(
    ("optimizer", "local"),
    [(None, "local:every=20,local_lr=0.1"), ("sgd:lr=0.5", "local:every=20,local_lr=0.5"), ("adam:lr=0.001", None)],
)
def test_gradient_only_script_gets_local_lr(optimizer: str | None, local: str | None) -> None:
    """Under `local`, pushing gradients requires a local learning rate, and none is equivalent to Adam."""
    gradient_only = {"none": make_profiles(compute_s=0.01)["none"].model_copy(update={"steps_itself": False})}
    advice = advise(gradient_only, HOSTS, Link(rate_mbit=10), ["1"], optimizer)
    runs = [item.setting.options(HOSTS, optimizer) for item in advice.rated]
    assert {run["consistency"] for run in runs if run["consistency"].startswith("local")} == (
        {local} if local else set()
    )
    for run in runs:
        cadence = RunConfig.check(run).model().cadence
        assert cadence.carries != "delta" or (cadence.local_lr and run["optimizer"] == "sgd:lr=1")


@pytest.mark.parametrize("servers", ["0", "5", "many", ""])
def test_invalid_server_count_is_rejected(servers: str) -> None:
    with pytest.raises(ConfigError, match="--servers: expected colocated, or 1 to 4"):
        check_servers([servers], HOSTS)
