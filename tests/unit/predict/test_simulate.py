"""Tests of timing predictions against closed-form results."""

from __future__ import annotations

import csv
from pathlib import Path

import pytest

from ps.config import RunConfig
from ps.errors import ConfigError
from ps.experiments.config_file import TCP_PAYLOAD_FRACTION, Experiment, in_virtual_time, parse_experiment
from ps.predict.simulate import check_workers, predict, predict_experiment, prediction_table, write_csv
from ps.sim.network import Host, Network
from tests.unit.predict.profiles import profile

FILE = """
name = "linked"
script = "train.py"
world = "netlab"   # trailing comment
seeds = [1, 2]

[run]
workers = 4

[links]
rate_mbit = 100

[grid]
compression = ["none", "onebit"]

[tune]
metric = "val"
best = "min"
world = 'processes'
grid = { optimizer = ["sgd:lr=0.1", "sgd:lr=1"] }

[report]
metric = "loss"
best = "min"
"""


def experiment(folder: Path, text: str = FILE) -> Experiment:
    (folder / "train.py").write_text("")
    path = folder / "e.toml"
    return parse_experiment(path, in_virtual_time(path, text))


def test_step_time_is_bound_by_server_nic(tmp_path: Path) -> None:
    """Four workers push and pull 1 MB through one 100 Mbit/s NIC. With a single slice, nothing overlaps."""
    half = profile(push_share=0.5, pull_share=0.5, compression="onebit")
    [plain, compressed] = predict_experiment(experiment(tmp_path), tmp_path, [profile(), half], 5)
    wire_s = 4 * 1e6 * 8 / (100e6 * TCP_PAYLOAD_FRACTION)
    assert plain.arm == "none"
    assert plain.clock_s == pytest.approx(0.1 + 2 * wire_s, rel=0.01)
    assert compressed.clock_s == pytest.approx(0.1 + wire_s, rel=0.01)
    assert plain.step_bytes == pytest.approx(2e6, rel=0.01)
    assert plain.commits_per_s == pytest.approx(1 / plain.clock_s, rel=0.1)
    assert plain.staleness_max == 0


def test_processing_costs_add_up() -> None:
    """With one worker and free links, a step costs compute plus the message and byte costs at both ends."""
    costs = {"worker_message_s": 0.01, "server_message_s": 0.02, "apply_s_per_byte": 1e-7, "decode_s_per_byte": 3e-7}
    predicted = predict("one", RunConfig(), profile(costs={**costs, "encode_s_per_byte": 2e-7}), Network(), 5)
    assert predicted.clock_s == pytest.approx(0.1 + 2 * 0.01 + 0.02 + 1e6 * (1e-7 + 3e-7 + 2e-7), rel=1e-6)


def test_straggler_blocks_bsp_but_not_async() -> None:
    """The configured compute time replaces the measured one and is multiplied by the last worker's slowdown."""
    config = RunConfig(workers=3, compute_s=1.0, stragglers="persistent:factor=4", seed=1)
    predicted = predict("slow", config, profile(compute_s=50.0), Network(), 5)
    assert predicted.clock_s == pytest.approx(4.0)
    assert predicted.waited_for == 2
    free = predict("free", config.model_copy(update={"consistency": "async"}), profile(), Network(), 20)
    assert free.waited_for is None
    assert free.staleness_max > 0


def test_stragglers_scale_measured_compute_time(tmp_path: Path) -> None:
    """Only simulations that really train need an explicit compute_s for stragglers."""
    (tmp_path / "train.py").write_text("")
    text = FILE.replace("workers = 4", 'workers = 2\nstragglers = "persistent:factor=3"').replace(', "onebit"', "")
    parsed = parse_experiment(tmp_path / "e.toml", text.replace("rate_mbit = 100", ""))
    [predicted] = predict_experiment(parsed, tmp_path, [profile(compute_s=0.2)], 5)
    assert predicted.clock_s == pytest.approx(0.6)


def test_path_delay_is_sum_of_both_hosts() -> None:
    network = Network(worker=Host(delay_s=0.5), server=Host(delay_s=0.25))
    assert predict("far", RunConfig(), profile(), network, 5).clock_s == pytest.approx(0.1 + 2 * 0.75)


def test_arm_without_matching_profile_is_rejected(tmp_path: Path) -> None:
    message = r"onebit: No profile matches compression onebit \(profiled codecs: none\). Create one with psctl profile"
    with pytest.raises(ConfigError, match=message):
        predict_experiment(experiment(tmp_path), tmp_path, [profile()], 5)


def test_switching_to_virtual_changes_only_world(tmp_path: Path) -> None:
    parsed = experiment(tmp_path)
    assert (parsed.world, parsed.tune and parsed.tune.world) == ("virtual", "virtual")
    assert parsed.links.rate_mbit == 100
    inline = FILE.replace("world = 'processes'\n", "").replace("[tune]", 'tune.world = "processes"\n[tune.grid]')
    with pytest.raises(ConfigError):
        experiment(tmp_path, inline)


def test_baseline_arms_are_rejected(tmp_path: Path) -> None:
    text = FILE + '[[compare]]\nname = "ddp"\nlaunch = "ranks"\nargs = ["{compression}", "{optimizer}"]\n'
    parsed = parse_experiment(tmp_path / "e.toml", text)
    (tmp_path / "train.py").write_text("")
    with pytest.raises(ConfigError, match="ddp, none: launch: Only ps clusters can be predicted"):
        predict_experiment(parsed, tmp_path, [profile()], 5)
    with pytest.raises(ConfigError, match=r"launch: .ranks. cannot be simulated"):
        check_workers(experiment(tmp_path, text), tmp_path)


def test_many_workers_need_a_profile(tmp_path: Path) -> None:
    check_workers(experiment(tmp_path, FILE.replace("workers = 4", "workers = 64")), tmp_path)
    many = experiment(tmp_path, FILE.replace("workers = 4", "workers = 65"))
    with pytest.raises(ConfigError, match=r"none: workers: expected at most 64 to simulate training, got 65\. For"):
        check_workers(many, tmp_path)


def test_csv_matches_table(tmp_path: Path) -> None:
    predicted = [predict("one", RunConfig(workers=2), profile(), Network(), 3)]
    write_csv(predicted, tmp_path / "out.csv")
    with (tmp_path / "out.csv").open() as file:
        [row] = csv.DictReader(file)
    assert row["arm"] == "one"
    assert float(row["clock_s"]) == predicted[0].clock_s
    assert prediction_table(predicted).rows[0][:2] == ("one", "0.1")
    with pytest.raises(ConfigError, match="cannot be written"):
        write_csv(predicted, tmp_path / "no" / "out.csv")
