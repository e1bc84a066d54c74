"""Tests for fitting costs and for reading and writing profile files."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from pathlib import Path
from random import Random
from statistics import fmean

import pytest

from ps.config import RunConfig
from ps.errors import ConfigError
from ps.keyspace import Parameter
from ps.metrics import Metrics, MetricsSnapshot, Span
from ps.predict.fit_cost_model import (
    MeasuredStep,
    Sample,
    fit_costs,
    measure,
    server_seconds,
    steps_from_spans,
    traffic_fractions,
)
from ps.predict.profile import Measured, ValidationRun, read_profile, write_profile
from ps.predict.recommend import slowest_s
from ps.sim.network import Network
from tests.unit.predict.profiles import profile

TRUE_COSTS = Network(
    encode_s_per_byte=3e-9,
    decode_s_per_byte=2e-9,
    apply_s_per_byte=5e-9,
    worker_message_s=3e-4,
    server_message_s=2e-4,
)
SHARE = 0.25  # compressed size as a fraction of the dense size


def sample(shape: tuple[int, ...], compute_s: float) -> Sample:
    """Return the measurements of a run with TRUE_COSTS: simulated step times and analytic server CPU time."""
    empty = Sample([Parameter("w", shape, "float32")], [], [], SHARE, SHARE)
    encode_s = TRUE_COSTS.encode_s_per_byte * SHARE * empty.nbytes
    step_s = empty.predicted_s(TRUE_COSTS, compute_s)
    # one message with push, tick and pull
    server_s = TRUE_COSTS.server_message_s + TRUE_COSTS.apply_s_per_byte * empty.nbytes
    return replace(empty, steps=[MeasuredStep(step_s, compute_s, encode_s, 0, 0)] * 5, server_s=[server_s] * 3)


def profile_from_sample(script: Path, run: Sample, monkeypatch: pytest.MonkeyPatch, **options: str) -> Measured:
    """Profile a script, substituting `run` for the real measurements."""
    script.write_text("")
    monkeypatch.setattr("ps.predict.fit_cost_model.observe", lambda *_: run)
    return measure(str(script), (), options, bare=sample((1,), 0.0), with_check=False)


def test_fit_recovers_true_costs() -> None:
    actual = fit_costs(sample((1,), 0.0), sample((1000, 400), 0.05)).on(Network())
    # The tolerance allows for the four bytes that even the empty workload transfers.
    assert actual.worker_message_s == pytest.approx(TRUE_COSTS.worker_message_s, rel=1e-3)
    assert actual.server_message_s == pytest.approx(TRUE_COSTS.server_message_s, rel=1e-3)
    assert actual.encode_s_per_byte == pytest.approx(TRUE_COSTS.encode_s_per_byte, rel=1e-6)
    assert actual.apply_s_per_byte == pytest.approx(TRUE_COSTS.apply_s_per_byte, rel=1e-3)
    assert actual.decode_s_per_byte == pytest.approx(TRUE_COSTS.decode_s_per_byte, rel=1e-3)


def test_rare_slow_step_keeps_its_frequency(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """400 steps of 10 ms and one of 200 ms."""
    run, compute_S = sample((1000, 400), 0.01), [0.01] * 200 + [0.2] + [0.01] * 200
    template = run.steps[0]
    steps = [template._replace(seconds=s + template.encode_s + template.rest_s, compute_s=s) for s in compute_S]
    actual = profile_from_sample(tmp_path / "train.py", replace(run, steps=steps), monkeypatch)
    assert actual.mean_compute_s == pytest.approx((400 * 0.01 + 0.2) / 401)
    slow = 1 - (400 / 401) ** 8  # probability that at least one of 8 workers is slow
    assert slowest_s(actual, 8) == pytest.approx(0.01 + 0.19 * slow)
    workload, rng = actual.steps(RunConfig()), Random(1)
    assert fmean(workload.compute_s(0, rng) for _ in range(20_000)) == pytest.approx(actual.mean_compute_s, rel=0.03)


def test_plugins_in_script_folder_are_importable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "measured_plug.py").write_text("from ps.optim.sgd import Sgd as Mine\n")
    profile_from_sample(
        tmp_path / "train.py", sample((1000, 400), 0.01), monkeypatch, optimizer="measured_plug:Mine:lr=0.1"
    )


def test_steps_without_push_or_pull_are_rejected() -> None:
    def step(pushed: int, pulled: int) -> MeasuredStep:
        return MeasuredStep(1.0, 0.5, 0.1, pushed, pulled)

    assert traffic_fractions("train.py", [step(20, 50), step(30, 50)], 100) == (0.25, 0.5)
    for missing, bad_step in (("push", step(0, 8)), ("pull", step(8, 0)), ("push", step(0, 0))):
        with pytest.raises(ConfigError, match=rf"^train.py: Profiling needs .*, but no {missing} was recorded\.$"):
            traffic_fractions("train.py", [bad_step], 8)


def test_spans_are_attributed_to_steps() -> None:
    """Overlapping waits count once, a step with dropped spans is skipped, and a pull counts where it starts."""
    spans = [
        Span(0.0, 1.0, "step", ()),
        Span(1.0, 2.0, "step", ()),
        Span(0.9, 1.0, "blocked", ()),
        Span(0.9, 1.1, "pull", (("bytes", "4000"),)),
        Span(1.0, 1.2, "blocked", ()),
        Span(1.5, 1.9, "push", ()),
        Span(1.55, 1.6, "encode", (("bytes", "100"), ("slice", "0"))),
        Span(1.6, 1.65, "encode", (("bytes", "25"), ("slice", "1"))),
        Span(1.7, 1.95, "blocked", ()),
        Span(1.7, 1.9, "pull", (("bytes", "60"),)),
        Span(1.7, 1.95, "pull", (("bytes", "70"),)),
    ]
    [actual] = steps_from_spans(spans)
    assert actual == pytest.approx((1.0, 1.0 - 0.2 - 0.45, 0.1, 125, 130))


def test_server_cpu_time_is_per_clock() -> None:
    """A clock updates two slices. The first interval is skipped because it includes startup."""

    def snapshot(applies: int, cpu_s: float) -> MetricsSnapshot:
        metrics = Metrics()
        metrics.count("applies", applies)
        metrics.gauge("cpu", cpu_s)
        metrics.gauge("slices", 2)
        return metrics.snapshot()

    history = [snapshot(0, 0.4), snapshot(2, 1.0), snapshot(22, 1.5), snapshot(22, 1.6), snapshot(42, 2.0)]
    assert list(server_seconds(history)) == pytest.approx([0.05, 0.04])


def test_config_adopts_script_optimizer() -> None:
    """Local steps are exempt, and an explicitly configured optimizer must match the script's."""
    original = profile(optimizer="adam:lr=0.001")
    assert original.completed(RunConfig()).optimizer == "adam:lr=0.001"
    assert original.completed(RunConfig(consistency="local:every=4")).optimizer is None
    with pytest.raises(ConfigError, match=r"optimizer: The script uses adam:lr=0\.001, but the run sets"):
        original.completed(RunConfig(optimizer="sgd:lr=0.1"))
    assert profile().completed(RunConfig()).optimizer is None


def test_profile_round_trips_through_file(tmp_path: Path) -> None:
    original = profile(costs={"apply_s_per_byte": 1e-9}, check=ValidationRun(measured_s=2.0, predicted_s=1.5))
    write_profile(original, tmp_path / "p.json")
    assert read_profile(tmp_path / "p.json") == original
    assert original.nbytes == 1_000_000
    assert original.check is not None
    assert original.check.error == 0.25


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "The profile is not valid JSON"),
        ("[]", "The file is not a JSON object"),
        ("{}", "version: expected 3, got None. Regenerate it"),
        ('{"version": 1}', "version: expected 3, got 1. Regenerate it"),
        ('{"version": 3, "script": "a"}', "codec: "),
        ("\xff", "The profile is not valid JSON"),
        (None, "Cannot read the profile: No such file"),
    ],
)
def test_invalid_file_gives_one_line_error(tmp_path: Path, text: str | None, message: str) -> None:
    path = tmp_path / "p.json"
    if text is not None:
        path.write_bytes(text.encode("latin-1"))
    with pytest.raises(ConfigError) as error:
        read_profile(path)
    assert str(error.value).startswith(f"{path}: {message}")
    assert "\n" not in str(error.value)


def test_invalid_parameter_dtype_is_rejected(tmp_path: Path) -> None:
    data = profile().model_dump()
    data["parameters"][0]["dtype"] = "float33"
    (tmp_path / "p.json").write_text(json.dumps(data))
    with pytest.raises(ConfigError, match=r"p.json: parameter 'w0': expected dtype float16, .* got float33"):
        read_profile(tmp_path / "p.json")


@pytest.mark.parametrize(("field", "value"), [("push_share", 0.0), ("compute_s", []), ("compute_s", [-1.0]), ("x", 1)])
def test_invalid_field_is_rejected(tmp_path: Path, field: str, value: object) -> None:
    data = profile().model_dump() | {field: value}
    (tmp_path / "p.json").write_text(json.dumps(data))
    with pytest.raises(ConfigError, match=f"p.json: {field}"):
        read_profile(tmp_path / "p.json")
    assert isinstance(profile(), Measured)
