"""Validation and serialization of `RunConfig`."""

from __future__ import annotations

import json
import math
import re
from typing import Any

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.compression.slice_codecs import Codecs
from ps.config import RunConfig
from ps.consistency.ssp import StaleSynchronous
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.optim.sgd import Sgd

positive = st.floats(min_value=1e-9, allow_nan=False)  # includes infinity

configs = st.builds(
    RunConfig,
    servers=st.integers(1, 4096),
    workers=st.integers(1, 1 << 20),
    consistency=st.sampled_from(["bsp", "ssp:staleness=3", "quorum:n=2"]),
    optimizer=st.sampled_from(["sgd:lr=0.1", "staleness:kind=sqrt+adam:lr=1e-3"]),
    clip_norm=st.none() | positive,
    clip_value=st.none() | positive,
    compression=st.sampled_from(["none", "none:error_feedback=true", "onebit:group=64"]),
    on_worker_loss=st.sampled_from(["wait", "drop"]),
    epoch_share=st.floats(min_value=1e-6, max_value=1),
    seed=st.none() | st.integers(0, 2**63 - 1),
    timeout_s=positive,
    resend_s=positive,
    lease_s=positive,
    restart_s=positive,
    inflight_clocks=st.integers(1, 100),
)


@given(configs)
def test_config_round_trips_through_json(config: RunConfig) -> None:
    sent = config.model_dump_json()
    assert RunConfig.model_validate_json(sent) == config
    assert json.loads(sent)["timeout_s"] in (config.timeout_s, "Infinity")


def test_infinite_lease_round_trips() -> None:
    restored = RunConfig.model_validate_json(RunConfig().model_dump_json())
    assert restored.lease_s == math.inf and restored == RunConfig()


def test_config_is_immutable() -> None:
    with pytest.raises(pydantic.ValidationError):
        RunConfig().workers = 5  # type: ignore[misc]


def test_config_builds_plugins_from_specs() -> None:
    config = RunConfig.check({"consistency": "ssp:staleness=3", "optimizer": "sgd:lr=0.5", "on_worker_loss": "wait"})
    assert config.model() == StaleSynchronous(staleness=3)
    assert config.rule() == Sgd(lr=0.5)
    assert config.rates().factor(7) == 1.0
    assert config.keep_versions and not RunConfig().keep_versions


@pytest.mark.parametrize(
    ("options", "push", "pull"),
    [
        ({}, "none", "none"),
        ({"compression": "onebit"}, "onebit", "onebit"),
        ({"compression": "onebit", "pull_compression": "int8"}, "onebit", "int8"),
        ({"compression": "dgc"}, "dgc", "none"),
        ({"compression": "int8", "optimizer": "dcasgd:lam=1+sgd:lr=1"}, "int8", "none"),
        ({"optimizer": "onebit_adam:lr=1,warmup=7"}, "onebit:warmup=7", "onebit:warmup=7"),
        ({"optimizer": "onebit_adam:lr=1,warmup=7", "compression": "none"}, "none", "none"),
    ],
)
def test_codec_selection_for_both_directions(options: dict[str, Any], push: str, pull: str) -> None:
    assert RunConfig.check(options).codecs() == Codecs(push, pull)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"worker": 2}, "worker: expected one of checkpoint_dir, checkpoint_every, checkpoint_keep,"),
        ({"workers": 0}, "workers: expected greater than or equal to 1, got 0"),
        ({"workers": 2.5}, "workers: expected a valid integer, got a number with a fractional part, got 2.5"),
        ({"servers": "many"}, "servers: expected a valid integer, unable to parse string as an integer, got 'many'"),
        ({"inflight_clocks": 0}, "inflight_clocks: expected greater than or equal to 1, got 0"),
        ({"timeout_s": 0}, "timeout_s: expected greater than 0, got 0"),
        ({"lease_s": float("nan")}, "lease_s: expected greater than 0, got nan"),
        ({"epoch_share": 1.5}, "epoch_share: expected less than or equal to 1, got 1.5"),
        ({"clip_norm": -1}, "clip_norm: expected greater than 0, got -1"),
        ({"on_worker_loss": "retry"}, "on_worker_loss: expected 'wait' or 'drop', got 'retry'"),
        ({"seed": "x"}, "seed: expected a valid integer"),
        (
            {"workers": 0, "servers": 0},
            "servers: expected greater than or equal to 1, got 0; workers: expected greater",
        ),
        ({"consistency": "sssp"}, "consistency: expected one of async, async_local, bsp,"),
        (
            {"consistency": "easgd:alpha=0.2", "optimizer": "sgd:lr=0.1"},
            "optimizer: An optimizer other than add (sgd) cannot be combined with elastic averaging (easgd:alpha=0.2)",
        ),
        ({"consistency": "ssp"}, "consistency: ssp: staleness: expected a value, got none"),
        ({"consistency": "quorum:n=0"}, "consistency: quorum: n: expected greater than or equal to 1, got '0'"),
        ({"consistency": "ps.keyspace:Options"}, "consistency: expected a subclass of ps.consistency.Consistency"),
        ({"optimizer": "sgd"}, "optimizer: sgd: lr: expected a value, got none"),
        ({"optimizer": "sdg:lr=1"}, "optimizer: expected one of adagrad, adam,"),
        ({"optimizer": "staleness:kind=sqrt"}, "ends with the wrapper 'staleness'"),
        ({"optimizer": "sgd:lr=0.1+adam:lr=0.1"}, "'sgd' is an optimizer"),
        ({"optimizer": "dcasgd:lam=1+add"}, "cannot wrap Add"),
        ({"compression": "onebits"}, "compression: expected one of bf16, dgc, fp16, int8, none, onebit,"),
        ({"push_compression": "topk:ratio=2"}, "compression: topk: ratio: expected less than or equal to 1, got '2'"),
        (
            {"compression": "dgc", "optimizer": "momentum:lr=1,decay=0.9"},
            "compression: Push compression (dgc) cannot be combined with an optimizer that the codec does not "
            "support (momentum: ",
        ),
        (
            {"compression": "dgc", "consistency": "local:every=2,local_lr=0.1"},
            "(dgc) cannot be combined with a consistency model whose pushes the codec cannot encode",
        ),
        (
            {"optimizer": "onebit_adam:lr=1", "consistency": "async"},
            "counts commits as clocks (onebit_adam) cannot be combined with asynchronous",
        ),
        ({"compression": "none", "pull_compression": "auto"}, "pull_compression: expected a codec, got 'auto'"),
        (
            {"pull_compression": "dgc"},
            "pull_compression: Pull compression (dgc) cannot be combined with a push-only codec (it ",
        ),
        (
            {"pull_compression": "int8", "optimizer": "dcasgd:lam=1+sgd:lr=1"},
            "pull_compression: Pull compression (int8) cannot be combined with delay compensation",
        ),
        ({"schedule": "cosinus"}, "schedule: expected one of constant, cosine, inverse_sqrt, step or package"),
        ({"schedule": "cosine"}, "schedule: cosine: clocks: expected a value, got none"),
    ],
)
def test_invalid_option_is_rejected(options: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(text)):
        RunConfig.check(options)


def test_unknown_json_field_is_rejected() -> None:
    sent = json.loads(RunConfig().model_dump_json()) | {"new_knob": 1}
    with pytest.raises(pydantic.ValidationError, match="new_knob"):
        RunConfig.model_validate_json(json.dumps(sent))


def test_abstract_consistency_model_is_rejected() -> None:
    with pytest.raises(ConfigError, match="expected a class that defines commit, gate"):
        RunConfig.check({"consistency": "ps.consistency.base:Consistency"})


def test_parameter_rules_override_script_options() -> None:
    rules = [
        {"match": "*", "push_compression": "int8", "lr_scale": 0.5},
        {"match": "*.bias", "push_compression": "none", "weight_decay": 0.0},
    ]
    config = RunConfig.check({"parameters": rules, "compression": "onebit"})
    requested = Options(lr_scale=3.0, weight_decay=0.1)
    assert config.options_of("l1.weight", requested) == Options(0.5, 0.1, "int8")
    assert config.options_of("l1.bias", requested) == Options(0.5, 0.0, "none")
    assert RunConfig.model_validate_json(config.model_dump_json()) == config


@pytest.mark.parametrize(
    ("rule", "text"),
    [
        ({"push_compression": "int8"}, "parameters.0.match: expected a value, got none"),
        ({"match": "*", "rate": 1}, "parameters.0.rate: extra inputs are not permitted"),
        ({"match": "*", "push_compression": "onebyte"}, "compression: expected one of bf16,"),
        (
            {"match": "*", "pull_compression": "dgc"},
            "parameters: pull_compression: Pull compression (dgc) cannot be combined with a push-only codec",
        ),
    ],
)
def test_invalid_parameter_rule_is_rejected(rule: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(text)):
        RunConfig.check({"parameters": [rule]})


def test_unmatched_pattern_produces_warning() -> None:
    rules = ({"match": "*.bais"}, {"match": "a*"}, {"match": "layers[0].w"})
    warning = RunConfig.check({"parameters": rules}).without_effect(["a.bias", "b.w", "layers[0].w"])
    assert warning.startswith("parameters: No parameter registered so far matches '*.bais', 'layers[0].w'. ")
    assert "Registered names include a.bias, " in warning
    assert RunConfig.check({"parameters": rules[1:2]}).without_effect(["a.bias"]) == ""


@pytest.mark.parametrize(
    ("consistency", "optimizer"),
    [
        ("bsp", "sgd:lr=0.1"),
        ("downpour", "sgd:lr=0.1"),
        ("local", "sgd:lr=1"),  # applies the whole pseudo-gradient
        ("async_local", "sgd:lr=1"),
        ("easgd:alpha=0.2", "add"),
    ],
)
def test_default_optimizer_depends_on_consistency_model(consistency: str, optimizer: str) -> None:
    config = RunConfig.check({"consistency": consistency})
    assert config.rule() == RunConfig.check({"consistency": consistency, "optimizer": optimizer}).rule()
    assert config.optimizer_in_words.startswith(optimizer)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"consistency": "async"}, "a consistency model other than bsp (async)"),
        ({"compression": "onebit"}, "pull compression (--compression onebit)"),
        ({"compression": "auto"}, "pull compression (--compression auto)"),
        ({"pull_compression": "int8"}, "pull compression (--pull-compression int8)"),
        ({"optimizer": "onebit_adam:lr=1"}, "pull compression (--optimizer onebit_adam:lr=1)"),
        ({"parts": 2, "workers": 4}, "pipeline parallelism (--pipeline-stages 2)"),
        ({"clip_norm": 1.0}, "gradient norm clipping (--clip-norm 1.0)"),
    ],
)
def test_factor_broadcast_conflicts_are_rejected(options: dict[str, Any], text: str) -> None:
    RunConfig.check(options)
    with pytest.raises(ConfigError, match=f"^factors: .* cannot be combined with {re.escape(text)}"):
        RunConfig.check({**options, "factors": "workers"})
