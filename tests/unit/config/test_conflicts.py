"""The table of feature conflicts."""

from __future__ import annotations

from typing import Any

import pytest

from ps.compression.slice_codecs import Codecs
from ps.config import RunConfig, conflict_features, wrong_pull, wrong_push, wrong_sharing, wrong_split
from ps.config.conflicts import CONFLICTS, Conflict, check_conflicts
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.launch.options import RunOptions

NESTEROV = "nesterov:lr=0.7,decay=0.9"
DILOCO = {"consistency": "local", "optimizer": NESTEROV}
ENABLED_BY: dict[conflict_features.Feature, dict[str, Any]] = {
    conflict_features.PIPELINE: {"parts": 2, "workers": 2},
    conflict_features.UNEVEN_WORKERS: {"workers": 3},
    conflict_features.WORKER_RANGE: {"workers_max": 4},
    conflict_features.SERVER_RANGE: {"server_machines": 1},
    conflict_features.FACTOR_BROADCAST: {"factors": "workers"},
    conflict_features.REPLICATION: {"replicas": 2},
    conflict_features.CLIP_NORM: {"clip_norm": 1},
    conflict_features.CLIP_VALUE: {"clip_value": 1},
    conflict_features.EPOCH_SHARE: {"epoch_share": 0.5},
    conflict_features.CHECKPOINT_RETENTION: {"checkpoint_keep": 5, "checkpoint_dir": "."},
    conflict_features.CHECKPOINT_INTERVAL: {"checkpoint_every": "1min", "checkpoint_dir": "."},
    conflict_features.REQUIRED_RESUME: {"resume": "must", "checkpoint_dir": "."},
    conflict_features.NO_CHECKPOINT_DIR: {"checkpoint_dir": None},
    conflict_features.SHORTENED_STEPS: {"stragglers": "pareto", "compute_s": 1},
    conflict_features.REAL_COMPUTE_TIME: {"compute_s": None},
    conflict_features.NOT_BSP: {"consistency": "async"},
    conflict_features.NOT_PLAIN_BSP: {"consistency": "async"},
    conflict_features.QUORUM: {"consistency": "quorum:n=1"},
    conflict_features.ELASTIC_AVERAGING: {"consistency": "easgd:alpha=0.1"},
    conflict_features.IRREGULAR_COMMITS: {"consistency": "async"},
    conflict_features.ACCUMULATED_PUSHES: {"consistency": "local"},
    conflict_features.WORKER_SIDE_UPDATES: {"consistency": "local"},
    conflict_features.GRADIENT_OPTIMIZER: {"optimizer": "sgd:lr=1"},
    conflict_features.PER_CLOCK_OPTIMIZER: {"optimizer": "onebit_adam:lr=1"},
    conflict_features.DELAY_COMPENSATION: {"optimizer": "dcasgd:lam=1+sgd:lr=1"},
    conflict_features.DENSE_OPTIMIZER: {"optimizer": "adam:lr=1"},
    conflict_features.PUSH_CODEC: {"push_compression": "dgc"},
    conflict_features.PULL_CODEC: {"pull_compression": "topk"},
    conflict_features.PULL_CODEC_OR_AUTO: {"compression": "auto"},
    conflict_features.REJECTED_OPTIMIZER: {"optimizer": NESTEROV},
    conflict_features.UNSUPPORTED_PAYLOAD: {"consistency": "local"},
    conflict_features.PUSH_ONLY_CODEC: {"pull_compression": "qsgd"},
    conflict_features.UNSTABLE_PUSHES: {**DILOCO, "push_compression": "topk"},
    conflict_features.UNSTABLE_PULLS: DILOCO,
    conflict_features.DOWNPOUR: {"consistency": "downpour"},
    conflict_features.MOMENTUM_CODEC: {"push_compression": "dgc"},
    conflict_features.SERVER_OPTIMIZER: {"optimizer": "sgd:lr=1"},
    conflict_features.LR_SCHEDULE: {"schedule": "cosine:clocks=9"},
    conflict_features.OPTIMIZER_RULES: {"parameters": [{"match": "w", "lr_scale": 2}]},
}


def enable(*features: conflict_features.Feature) -> None:
    options = {name: value for feature in features if feature.detect for name, value in ENABLED_BY[feature].items()}
    config = RunConfig.check(options)
    check_conflicts({feature: True for feature in features if not feature.detect}, config.settings())


@pytest.mark.parametrize("row", CONFLICTS, ids=lambda row: f"{row.first.label} + {row.second.label}")
def test_every_conflict_can_be_triggered(row: Conflict) -> None:
    enable(row.first)
    with pytest.raises(ConfigError) as raised:
        enable(row.first, row.second)
    message = str(raised.value)
    assert message.startswith(row.first.option) and message.endswith(f"{row.reason} {row.remedy}")
    assert row.first.label[1:] in message and f"cannot be combined with {row.second.label}" in message


@pytest.mark.parametrize(
    "options",
    [
        *({**DILOCO, "compression": codec} for codec in ("topk", "threshold", "powersgd")),
        *({"consistency": model, "compression": "topk"} for model in ("local", "async_local", "easgd:alpha=0.45")),
        {"consistency": "async_local", "optimizer": "delayed_nesterov:lr=0.7,period=2", "compression": "powersgd"},
        {**DILOCO, "pull_compression": "topk:ratio=0.1"},
        {**DILOCO, "parameters": [{"match": "w", "push_compression": "topk"}]},
        {**DILOCO, "parameters": [{"match": "w", "pull_compression": "topk"}]},
    ],
)
def test_divergent_codec_is_rejected_unless_loading_a_stored_run(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="training diverges"):
        RunConfig.check(options)
    RunConfig.check(options, allow_divergent=True).codecs()


def test_divergent_choice_of_the_script_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"^parameter 'w': push_compression: .* training diverges"):
        RunConfig.check(DILOCO).options_of("w", Options(push_compression="topk"))
    config = RunConfig.check({"consistency": "local", "compression": "powersgd"})
    with pytest.raises(ConfigError, match="training diverges"):
        config.with_optimizer(NESTEROV)


@pytest.mark.parametrize(
    ("codec", "compresses_pulls"),
    [("topk:ratio=0.1", False), ("topk:error_feedback=false", False), ("topk:ratio=0.25", True), ("int8", True)],
)
def test_diloco_compresses_pulls_only_if_stable(codec: str, compresses_pulls: bool) -> None:
    expected = Codecs(codec, codec if compresses_pulls else "none")
    assert RunConfig.check({**DILOCO, "compression": codec}).codecs() == expected


def test_query_functions_report_conflicts() -> None:
    config = RunConfig(optimizer=NESTEROV)
    options, model, optimizer = config.model_dump(), config.model(), config.rule()
    assert wrong_split(options | {"parts": 2, "workers": 2}, model) == wrong_sharing(options, model, Codecs()) == ""
    assert "multiple" in wrong_split(options | {"parts": 2}, model)
    assert "--clip-norm" in wrong_sharing(options | {"clip_norm": 1}, model, Codecs())
    assert wrong_push("int8", optimizer, model) is None and wrong_pull("int8", optimizer) is None
    assert wrong_push("dgc", optimizer, model) and wrong_pull("dgc", optimizer)


def test_launcher_options_are_checked_against_the_table() -> None:
    pipeline = {"parts": 2, "workers": 2}
    dropping = {**pipeline, "on_worker_loss": "drop"}
    RunOptions(__file__, config=pipeline, max_restarts=1).check()
    RunOptions(__file__, config=dropping).check()
    with pytest.raises(ConfigError, match=r"^--on-worker-loss: .* cannot be combined with pipeline parallelism"):
        RunOptions(__file__, config=dropping, max_restarts=1).check()
    with pytest.raises(ConfigError, match=r"^--record: Recording cannot be combined with shard replication"):
        RunOptions(__file__, config={"replicas": 2}, record="recording").check()
