"""The start-up warning for codecs that lose accuracy, and its agreement with the stored benchmark results."""

from __future__ import annotations

import csv
from collections import defaultdict
from pathlib import Path
from statistics import mean

import numpy as np
import pytest

import ps
from ps.compression import compressor
from ps.compression.accuracy_loss import COSTS, accuracy_warnings
from ps.config.auto_compression import CANDIDATE
from ps.consistency import consistency
from ps.optim import optimizer
from ps.predict.recommend import COMPRESSIONS

RUNS = Path(__file__).parents[3] / "docs" / "benchmarks" / "data" / "codec_runs.csv"
NOISE = 2  # points of accuracy, or percent of loss
MOMENTUM, OUTER = "momentum:lr=0.1,decay=0.9", "nesterov:lr=0.7,decay=0.9"


def warnings_for(codec, rule, model):
    return accuracy_warnings([compressor(codec)], optimizer(rule), consistency(model))


def stored_costs():
    """Return the costs above the noise of all stored runs of ps, each against the baseline of the same seeds."""
    results, costs = defaultdict(dict), {}
    for row in csv.DictReader(RUNS.read_text("utf-8").splitlines()):
        if row["codec"] != "DDP PowerSGD":
            results[row["codec"], row["consistency"], row["optimizer"], row["task"], row["steps"]][row["seed"]] = row
    for (codec, model, rule, task, steps), rows in results.items():
        field = "loss" if task == "transformer" else "accuracy"
        value = mean(float(row[field]) for row in rows.values())
        baseline = mean(float(results["none", model, rule, task, steps][seed][field]) for seed in rows)
        cost = round(100 * (value / baseline - 1) if field == "loss" else baseline - value, 1)
        if cost > NOISE:
            costs.setdefault((codec, model), {}).setdefault(rule, {})[task] = cost
    return costs


def test_table_matches_stored_results():
    assert stored_costs() == COSTS


def test_averaged_gradients_are_judged_by_the_worst_optimizer():
    assert warnings_for("sign", "average", "bsp") == warnings_for("sign", MOMENTUM, "bsp") != set()


def test_auto_and_recommend_offer_only_codecs_without_a_warning():
    assert {CANDIDATE, *COMPRESSIONS}.isdisjoint(codec for codec, _ in COSTS)


@pytest.mark.parametrize(
    ("codec", "rule", "model", "measured"),
    [
        ("topk:ratio=0.001", "nesterov:lr=0.1,decay=0.9", "quorum:n=1", ("topk", "bsp", "momentum")),
        ("onebit:group=64", f"staleness+{MOMENTUM}", "ssp:staleness=1", ("onebit:rotate=false", "ssp", "momentum")),
        ("sign", "adam:lr=0.1", "async", ("sign", "async", "adamw")),
    ],
)
def test_warning_quotes_most_similar_measurement(codec, rule, model, measured):
    name, model_family, rule_family = measured
    [warning] = warnings_for(codec, rule, model)
    assert warning.startswith(f"warning: {name} ") and "Use onebit" in warning
    points = COSTS[name, model_family][rule_family]["grid"]
    assert f"{rule_family} and {model_family}, it cost {points} points" in warning


@pytest.mark.parametrize(
    ("codec", "rule", "task", "phrase"),
    [
        ("powersgd", "adamw:lr=0.1", "transformer", "% more validation loss on a transformer"),
        ("topk", "adamw:lr=0.1", "transformer", "% more validation loss on a transformer"),
        ("topk", MOMENTUM, "cnn", " points of accuracy on a CNN"),
    ],
)
def test_warning_quotes_the_cost_on_other_models(codec, rule, task, phrase):
    [warning] = warnings_for(codec, rule, "bsp")
    assert f"{COSTS[codec, 'bsp'][rule.partition(':')[0]][task]}{phrase}" in warning


def test_diloco_warning_quotes_worst_inner_optimizer():
    [warning] = warnings_for("sign", OUTER, "local:every=10")
    worst = max(costs["grid"] for costs in COSTS["sign", "DiLoCo"].values())
    assert f"DiLoCo, it cost {worst} points" in warning


@pytest.mark.parametrize(
    ("codec", "rule", "model"),
    [
        ("onebit", MOMENTUM, "bsp"),
        ("onebit", OUTER, "local"),
        ("sign", "sgd:lr=0.1", "bsp"),
        ("sign", "momentum:lr=0.1,decay=0", "bsp"),
        ("sign", "sgd:lr=1", "local"),
    ],
)
def test_accurate_or_unmeasured_combination_has_no_warning(codec, rule, model):
    assert not warnings_for(codec, rule, model)


def printed_warnings(capsys, size, options, **run):
    def train(client):
        for name in "vw":
            client.register({name: np.zeros(size, np.float32)}, {name: options}, optimizer=MOMENTUM)

    with ps.LocalCluster(workers=2, seed=1, **run) as cluster:
        cluster.run(train)
    return [line.split()[2] for line in capsys.readouterr().err.splitlines() if line.startswith("ps: warning: ")]


def test_each_codec_is_reported_once_for_the_scripts_optimizer(capsys):
    assert printed_warnings(capsys, 4096, ps.Options(push_compression="topk"), compression="sign") == ["sign", "topk"]


def test_codec_that_encodes_nothing_is_not_reported(capsys):
    assert printed_warnings(capsys, 8, ps.Options(), compression="sign") == []


def test_clipped_outlier_does_not_stay_in_the_residual():
    target = np.random.default_rng(0).normal(size=(32, 64)).astype(np.float32)

    def train(client):
        w = client.register({"w": np.zeros_like(target)})["w"]
        for clock in range(150):
            grad = w - target
            grad[3, 5] += 1e20 * (clock == 20)
            w = client.push_pull({"w": grad})["w"]

    with ps.LocalCluster(workers=2, seed=1, compression="onebit", optimizer="sgd:lr=0.1", clip_value=1) as cluster:
        cluster.run(train)
        np.testing.assert_allclose(cluster.pull()["w"], target, atol=0.05)
