"""Tests for metric sinks: round trips through each backend, and isolation of failing or slow sinks."""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import pytest

from ps.errors import ConfigError
from ps.launch.job import sink_fanout
from ps.launch.job.sink_fanout import SinkFanout
from ps.launch.options import RunOptions
from ps.launch.run import run_cluster
from ps.launch.sinks import SINKS, Sink, Started, create_sinks
from ps.launch.sinks.mlflow import METRICS_MAX
from ps.launch.sinks.queued import QueuedSink, SinkCall
from ps.launch.stop_rules import RUN_RANK, MetricReport
from tests.integration.launch.fake_controller import CHECKOUT

START_TIME = 1_700_000_000.0
REPORTS = [
    MetricReport(0.5, 0, 1, "loss", 0.75),
    MetricReport(0.5, 0, 1, "loss", 0.5),  # twice in one clock
    MetricReport(0.75, 1, 3, "loss", 0.25),
    MetricReport(1.0, 0, 2, "loss", 0.125),  # a clock that another worker has passed
    MetricReport(1.0, RUN_RANK, 2, "ps/staleness_mean", 1.5),
]
OUTCOME = {"reason": "all workers are done", "exit_code": 0, "seconds": 2.0, "clocks": [2, 3], "restarts": {}}


@pytest.fixture(autouse=True)
def long_flush_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the flush timeout, because the libraries start subprocesses, which is slow under load."""
    monkeypatch.setattr(sink_fanout, "CLOSE_S", 60.0)


def run_sinks(
    sinks: Mapping[str, Sink], folder: Path | None, reports: Iterable[MetricReport] = REPORTS, code: int = 0
) -> list[str]:
    """Send a complete run through `sinks` and return the warnings."""
    warnings: list[str] = []
    fanout = SinkFanout(sinks, warnings.append)
    fanout.start(Started("now-abc", folder, "train.py", ("--fast",), {"workers": 2, "seed": None}, START_TIME))
    fanout.submitted("other.py", ["--slow"], "host")
    fanout.logged(list(reports))
    fanout.end(**{**OUTCOME, "exit_code": code})
    return warnings


class RecordingSink(Sink):
    """A sink that records its calls and invokes `on_call` with each method's name."""

    def __init__(self, on_call: Callable[[str], None] = lambda _: None) -> None:
        self.on_call, self.calls = on_call, list[str]()
        self.reports: list[MetricReport] = []

    def start(self, run: Started) -> None:
        self._record("start")

    def submitted(self, script: str, args: tuple[str, ...], by: str) -> None:
        self._record("submitted")

    def logged(self, reports: Iterable[MetricReport]) -> None:
        self._record("logged")
        self.reports += reports

    def end(self, outcome: Mapping[str, Any]) -> None:
        self._record("end")

    def _record(self, call: str) -> None:
        self.calls.append(call)
        self.on_call(call)


# ---- round trips ----------------------------------------------------------------------------------------------------


def test_jsonl(tmp_path: Path) -> None:
    assert run_sinks(create_sinks("jsonl"), tmp_path) == []
    first, second, *rows, last = (json.loads(line) for line in (tmp_path / "run.jsonl").read_text().splitlines())
    assert first["event"] == "start" and first["config"] == {"workers": 2, "seed": None} and first["args"] == ["--fast"]
    assert second == {"event": "submitted", "script": "other.py", "args": ["--slow"], "by": "host"}
    actual = [(row["time"], row["rank"], row["clock"], row["name"], row["value"]) for row in rows]
    assert actual == [(t, None if rank == RUN_RANK else rank, *rest) for t, rank, *rest in REPORTS]
    assert last == {"event": "end", **OUTCOME}


def test_tensorboard_has_a_run_for_each_worker(tmp_path: Path) -> None:
    event_accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    assert run_sinks(create_sinks("tensorboard"), tmp_path) == []
    assert {path.name for path in (tmp_path / "tensorboard").iterdir()} == {"run", "worker_0", "worker_1"}

    def read(name: str, folder: Path = tmp_path) -> Any:
        return event_accumulator.EventAccumulator(str(folder / "tensorboard" / name)).Reload()

    for rank, name in ((0, "worker_0"), (1, "worker_1"), (RUN_RANK, "run")):
        events = read(name)
        actual = [(e.wall_time, e.step, tag, e.value) for tag in events.Tags()["scalars"] for e in events.Scalars(tag)]
        assert actual == [
            (START_TIME + t, clock, tag, value) for t, report_rank, clock, tag, value in REPORTS if report_rank == rank
        ]
    (config,), (outcome,) = (read("run").Tensors(tag) for tag in ("config", "outcome"))
    assert json.loads(config.tensor_proto.string_val[0]) == {"workers": 2, "seed": None}
    assert json.loads(outcome.tensor_proto.string_val[0]) == OUTCOME

    live = create_sinks("tensorboard")["tensorboard"]
    live.start(Started("now-abc", tmp_path / "live", "", (), {}, START_TIME))
    live.logged(REPORTS)
    assert [e.value for e in read("worker_1", tmp_path / "live").Scalars("loss")] == [0.25], (
        "values must be visible during the run"
    )
    live.end(OUTCOME)


@pytest.fixture
def mlflow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return the mlflow module, configured with a temporary file store."""
    module = pytest.importorskip("mlflow")
    for name, value in {
        "MLFLOW_TRACKING_URI": f"file:{tmp_path / 'mlruns'}",
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("MLFLOW_EXPERIMENT_NAME", raising=False)
    return module


def test_mlflow_file_store_round_trip(tmp_path: Path, mlflow: Any) -> None:
    many = [MetricReport(2.0, 0, clock, "odd#name", float(clock)) for clock in range(METRICS_MAX)]
    assert run_sinks(create_sinks("mlflow"), tmp_path, [*REPORTS, *many], code=1) == []
    client = mlflow.MlflowClient()
    (run,) = client.search_runs([client.get_experiment_by_name("ps").experiment_id])
    assert (run.info.run_name, run.info.status, run.data.tags["reason"]) == ("now-abc", "FAILED", OUTCOME["reason"])
    assert run.data.params == {"workers": "2", "seed": "None", "script": "train.py", "args": "['--fast']"}
    for name in ("loss/worker_0", "loss/worker_1", "ps/staleness_mean"):
        rows = [(m.step, m.value, m.timestamp) for m in client.get_metric_history(run.info.run_id, name)]
        plain, _, rank = name.partition("/worker_")
        expected = [r for r in REPORTS if r.name == plain and r.rank == (int(rank) if rank else RUN_RANK)]
        assert sorted(rows) == sorted((r.clock, r.value, round(1000 * (START_TIME + r.seconds))) for r in expected)
    history = client.get_metric_history(run.info.run_id, "odd_name/worker_0")
    assert sorted(m.value for m in history) == [float(clock) for clock in range(METRICS_MAX)]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a..b/.c", "a..b/_c/worker_{rank}"),
        ("../../loss", "_/_/loss/worker_{rank}"),
        ("..loss", "_loss/worker_{rank}"),
        ("/a//./b/", "_/a/_/_/b/_/worker_{rank}"),
        ("", "_/worker_{rank}"),
        ("p95:ms\n%", "p95_ms__/worker_{rank}"),
        ("größe", "größe/worker_{rank}"),
        ("n" * 300, None),
        ("ö" * 300, None),
        ("long/" * 60 + "..", None),
    ],
)
def test_mlflow_metric_names_are_sanitized(name: str, expected: str | None, tmp_path: Path, mlflow: Any) -> None:
    reports = [MetricReport(0.5, rank, 1, metric, float(rank)) for rank in (0, 1) for metric in (name, "x" + name)]
    assert run_sinks(create_sinks("mlflow"), tmp_path, reports) == []
    client = mlflow.MlflowClient()
    (run,) = client.search_runs([client.get_experiment_by_name("ps").experiment_id])
    assert len(run.data.metrics) == 4, "sanitized names must stay distinct"
    for metric_name, value in run.data.metrics.items():
        assert metric_name.endswith(f"/worker_{value:.0f}")
    if expected is not None:
        assert run.data.metrics.items() >= {expected.format(rank=0): 0.0, expected.format(rank=1): 1.0}.items()


def test_wandb_offline_writes_run_and_leaves_no_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pb = pytest.importorskip("wandb.proto.wandb_internal_pb2")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_SILENT", "true")
    for name in ("CONFIG", "CACHE", "DATA"):
        monkeypatch.setenv(f"WANDB_{name}_DIR", str(tmp_path / name))
    before = children()
    assert run_sinks(create_sinks("wandb"), tmp_path) == []
    (path,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    records = [pb.Record.FromString(raw) for raw in wandb_records(path.read_bytes())]
    history = [
        {"/".join(item.nested_key) or item.key: json.loads(item.value_json) for item in record.history.item}
        for record in records
        if record.WhichOneof("record_type") == "history"
    ]
    assert [{k: v for k, v in row.items() if not k.startswith("_")} for row in history] == [
        {name if rank == RUN_RANK else f"{name}/worker_{rank}": value, "clock": clock}
        for _, rank, clock, name, value in REPORTS
    ]
    summary = {item.key: json.loads(item.value_json) for r in records for item in r.summary.update}
    assert summary["reason"] == OUTCOME["reason"] and summary["clocks"] == [2, 3]
    config = {item.key: json.loads(item.value_json) for r in records for item in r.run.config.update}
    assert config["workers"] == 2 and config["args"] == ["--fast"]
    assert children() == before


def children() -> set[str]:
    """Return the pids of this process's children."""
    return {pid for path in Path("/proc/self/task").glob("*/children") for pid in path.read_text().split()}


def wandb_records(raw: bytes) -> Iterable[bytes]:
    """Yield the records of a .wandb file: a 7-byte header followed by LevelDB's log format (32 KiB blocks)."""
    offset, record = 7, b""
    while offset + 7 <= len(raw):
        if (left := -offset % 32768) and left < 7:  # a header does not fit
            offset += left
            continue
        length, kind = int.from_bytes(raw[offset + 4 : offset + 6], "little"), raw[offset + 6]
        record += raw[offset + 7 : offset + 7 + length]
        offset += 7 + length
        if kind in (1, 4):  # FULL or LAST fragment
            yield record
            record = b""


# ---- failures -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("call", ["start", "logged", "end"])
@pytest.mark.parametrize("error", [RuntimeError("no\nluck"), SystemExit(3), KeyError()])
def test_failing_sink_warns_once_and_others_continue(call: str, error: BaseException) -> None:
    def on_call(method: str) -> None:
        if method == call:
            raise error

    bad, good = RecordingSink(on_call), RecordingSink()
    message = {RuntimeError: "no", SystemExit: "3", KeyError: "KeyError"}[type(error)]
    assert run_sinks({"bad": bad, "good": good}, None) == [
        f"--log-to bad: {message}. The run continues without this sink."
    ]
    calls = ["start", "submitted", "logged", "end"]
    assert good.calls == calls and good.reports == REPORTS
    assert bad.calls == calls[: calls.index(call) + 1]


def test_blocked_sink_does_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sink_fanout, "CLOSE_S", 0.0)  # a timeout warning for the good sink is acceptable
    unblock, ended, good_ended = threading.Event(), threading.Event(), threading.Event()

    def on_call(call: str) -> None:
        unblock.wait()
        if call == "end":
            ended.set()

    def on_good_call(call: str) -> None:
        if call == "end":
            good_ended.set()

    bad, good = RecordingSink(on_call), RecordingSink(on_good_call)
    try:
        warnings = run_sinks({"bad": bad, "good": good}, None)
        assert warnings[0] == "--log-to bad: Flushing timed out; 5 values may be missing."
        assert good_ended.wait(20), "the good sink must finish while the other is blocked"
        assert good.reports == REPORTS and bad.calls in ([], ["start"])
    finally:
        unblock.set()
    assert ended.wait(20), "the unblocked sink must receive the remaining calls"


def make_log_call(report: MetricReport) -> SinkCall:
    return lambda sink: sink.logged([report])


def test_full_queue_drops_and_counts_values() -> None:
    unblock = threading.Event()

    def on_call(_: str) -> None:
        unblock.wait()

    sink = RecordingSink(on_call)
    queue = QueuedSink("slow", sink, values_max=3)
    for report in REPORTS:
        queue.put(make_log_call(report), 1)
    queue.put(lambda sink: sink.end(OUTCOME), last=True)
    (warning,) = queue.take_warnings()
    assert warning.startswith("--log-to slow: The sink is too slow, ")
    unblock.set()
    queue.close(time.monotonic() + 20)
    assert queue.take_warnings() == ["--log-to slow: 2 values were dropped."]
    assert sink.reports == REPORTS[:3] and sink.calls[-1] == "end"


def test_full_disk_disables_only_jsonl(tmp_path: Path) -> None:
    (tmp_path / "run.jsonl").symlink_to("/dev/full")
    good = RecordingSink()
    assert run_sinks({**create_sinks("jsonl"), "good": good}, tmp_path) == [
        "--log-to jsonl: [Errno 28] No space left on device. The run continues without this sink."
    ]
    assert good.reports == REPORTS


def test_missing_log_directory_warns_only_for_tensorboard() -> None:
    (warning,) = run_sinks(create_sinks("jsonl,tensorboard"), None)
    assert warning.startswith("--log-to tensorboard: The run has no log directory. ")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("json", "expected a comma-separated list of jsonl, tensorboard, wandb, mlflow, got 'json'"),
        ("", "expected a comma-separated list of jsonl, tensorboard, wandb, mlflow, got ''"),
        ("jsonl, jsonl", "expected each name once, got 'jsonl' twice"),
    ],
)
def test_invalid_sink_list_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=f"^--log-to: {message}$"):
        create_sinks(text)


@pytest.mark.parametrize("name", [name for name, kind in SINKS.items() if kind.package])
def test_missing_package_fails_before_launch(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, SINKS[name].package, None)
    script = str(CHECKOUT / "examples" / "digits.py")
    assert run_cluster(RunOptions(script=script, log_dir=str(tmp_path / "logs"), log_to=f"jsonl,{name}")) == 2
    assert capsys.readouterr().err == (
        f"psctl run: --log-to: {name} needs the package {SINKS[name].package}, which is not installed; run pip "
        f"install 'paramserver[{name}]'\n"
    )
    assert not (tmp_path / "logs").exists()


def test_plain_directory_does_not_count_as_installed_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """wandb creates a `wandb/` directory wherever it runs."""
    (tmp_path / "wandb").mkdir()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    monkeypatch.delitem(sys.modules, "wandb", raising=False)
    with pytest.raises(ConfigError, match="wandb needs the package wandb, which is not installed"):
        create_sinks("wandb")
