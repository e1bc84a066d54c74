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
from ps.compression.accuracy_loss import POINTS_LOST, accuracy_warnings
from ps.config.auto_compression import CANDIDATE
from ps.consistency import consistency
from ps.optim import optimizer
from ps.predict.recommend import COMPRESSIONS

RUNS = Path(__file__).parents[3] / "docs" / "benchmarks" / "data" / "codec_runs.csv"
NOISE_POINTS = 2
MOMENTUM, OUTER = "momentum:lr=0.1,decay=0.9", "nesterov:lr=0.7,decay=0.9"


def warnings_for(codec, rule, model):
    return accuracy_warnings([compressor(codec)], optimizer(rule), consistency(model))


def test_table_matches_stored_results():
    accuracies = defaultdict(dict)
    for row in csv.DictReader(RUNS.read_text("utf-8").splitlines()):
        if row["task"] == "grid":
            accuracies[row["codec"], row["consistency"], row["optimizer"]][row["seed"]] = float(row["accuracy"])
    expected = defaultdict(dict)
    for (codec, model, rule), by_seed in accuracies.items():
        points = round(mean(accuracies["none", model, rule][seed] - value for seed, value in by_seed.items()), 1)
        if points > NOISE_POINTS:
            expected[codec, model][rule] = points
    assert dict(expected) == POINTS_LOST


def test_auto_and_recommend_offer_only_codecs_without_a_warning():
    assert {CANDIDATE, *COMPRESSIONS}.isdisjoint(codec for codec, _ in POINTS_LOST)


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
    assert f"{rule_family} and {model_family}, it lost {POINTS_LOST[name, model_family][rule_family]} points" in warning


def test_diloco_warning_quotes_worst_inner_optimizer():
    [warning] = warnings_for("sign", OUTER, "local:every=10")
    assert f"DiLoCo, it lost {max(POINTS_LOST['sign', 'DiLoCo'].values())} points" in warning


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
