"""Tests for span recording and `psctl trace`."""

from __future__ import annotations

import json
from collections import Counter
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

import ps
from ps.cli.main import main
from ps.experiments.trace_export import chrome_trace, latency_table
from ps.metrics import Metrics, MetricsSnapshot

CLOCKS, COMPUTE_S = 5, 0.25
SLICES = {"a": np.zeros(2048, np.float32), "b": np.zeros(4096, np.float32)}  # one slice each


def train(client: ps.Client) -> None:
    client.register(SLICES)
    for _ in range(CLOCKS):
        values = client.pull()
        client.spend(COMPUTE_S)
        client.push({name: np.ones_like(value) for name, value in values.items()})
        client.tick()


def collect_metrics(trace: bool) -> dict[str, MetricsSnapshot]:
    with ps.LocalCluster(servers=2, workers=2, optimizer="sgd:lr=0.1", seed=3, trace=trace) as cluster:
        cluster.run(train)
        return dict(cluster.metrics())


def test_spans_are_recorded_only_when_tracing() -> None:
    plain, traced = collect_metrics(trace=False), collect_metrics(trace=True)
    assert not any(snapshot.spans for snapshot in plain.values())
    for peer, snapshot in traced.items():
        names = Counter(span.name for span in snapshot.spans)
        if peer.startswith("server:"):
            assert names == {"apply": snapshot.total("applies")} == {"apply": CLOCKS}
            continue
        assert (names["step"], names["push"], names["encode"]) == (CLOCKS, CLOCKS, CLOCKS * len(SLICES))
        assert names["pull"] == snapshot.total("pull_messages", direction="received")
        sent = sum(int(dict(span.labels)["bytes"]) for span in snapshot.spans if span.name == "wire")
        initial = sum(value.nbytes for value in SLICES.values()) if peer == "worker:0" else 0
        assert sent == snapshot.total("push_bytes", direction="sent") + initial
        blocked = [span.end - span.start for span in snapshot.spans if span.name == "blocked"]
        assert sum(blocked) == pytest.approx(
            sum(histogram.sum for (name, _), histogram in snapshot.histograms.items() if name == "wait"), abs=0.1
        )
        steps = [span for span in snapshot.spans if span.name == "step"]
        assert all(span.end - span.start >= COMPUTE_S for span in steps)
        assert all(left.end <= right.start for left, right in pairwise(steps))


def test_trace_has_process_per_peer_and_separates_overlapping_spans() -> None:
    worker, server = Metrics(), Metrics()
    worker.span("push", 10.5, 10.75)
    worker.span("step", 10.0, 11.0)
    worker.span("wire", 10.5, 10.8, to="server:0", bytes=8)
    worker.span("wire", 10.6, 10.7, to="server:1", bytes=8)
    worker.span("wire", 10.9, 11.0, to="server:1", bytes=8)
    server.span("apply", 10.25, 10.5, slice=3, bytes=64)
    document = chrome_trace({"worker:0": worker.snapshot(), "server:0": server.snapshot()})
    events = document["traceEvents"]
    assert {event["args"]["name"]: event["pid"] for event in events if event["name"] == "process_name"} == {
        "server:0": 0,
        "worker:0": 1,
    }
    rows = {(event["pid"], event["tid"]): event["args"]["name"] for event in events if event["name"] == "thread_name"}
    spans = [
        (rows[event["pid"], event["tid"]], event["name"], event["ts"], event["dur"], event["args"])
        for event in events
        if event["ph"] == "X"
    ]
    assert [(row, name) for row, name, *_ in spans] == [
        ("apply", "apply"), ("loop", "step"), ("loop", "push"), ("wire", "wire"), ("wire", "wire"), ("wire 2", "wire"),
    ]  # fmt: skip
    assert spans[0][2:] == (250_000, 250_000, {"slice": "3", "bytes": "64"})  # exact in floating point
    assert [start for _, _, start, *_ in spans[1:]] == pytest.approx([0, 500_000, 500_000, 900_000, 600_000])
    assert spans[1][3] == pytest.approx(1e6)


def test_latencies_are_grouped_by_message_size() -> None:
    metrics = Metrics()
    for seconds in (0.00005, 0.0005, 0.002):
        metrics.span("wire", 1.0, 1.0 + seconds, to="server:0", bytes=100)
    metrics.span("wire", 1.0, 3.0, to="server:0", bytes=1 << 20)
    metrics.span("apply", 1.0, 1.5, slice=0, bytes=(64 << 10) - 1)
    metrics.span("step", 1.0, 9.0)
    assert latency_table({"worker:0": metrics.snapshot()}).rows == (
        ("apply", "under 64 KiB", "1", "500", "500", "500", "0", "0", "0", "0", "1"),
        ("wire", "under 4 KiB", "3", "0.5", "1.85", "2", "1", "1", "1", "0", "0"),
        ("wire", "1 MiB or more", "1", "2e+03", "2e+03", "2e+03", "0", "0", "0", "0", "1"),
    )


def psctl(*argv: str) -> int:
    with pytest.raises(SystemExit) as raised:
        main(list(argv))
    return int(raised.value.code or 0)


def test_trace_command_writes_json_and_prints_latencies(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    peers = {peer: snapshot.to_dict() for peer, snapshot in collect_metrics(trace=True).items()}
    (tmp_path / "outcome.json").write_text(json.dumps({"exit_code": 0, "peers": peers}))
    out = tmp_path / "t.json"
    assert psctl("trace", str(tmp_path), "-o", str(out)) == 0
    document = json.loads(out.read_text())
    assert Counter(event["name"] for event in document["traceEvents"])["step"] == 2 * CLOCKS
    assert document["otherData"] == {"spans_dropped": {}}
    assert "| encode | under 64 KiB | 20 |" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "No outcome.json or peers.json found. Pass the folder of a traced run or sweep cell."),
        ('{"peers": {"worker:0": 3}}', "Cannot read the recorded metrics: "),
        ("{", "Cannot read the recorded metrics: "),
        ('{"peers": {}}', "The run was not traced. Rerun with trace = true (psctl run --trace true)"),
    ],
)
def test_invalid_input_gives_one_line_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str | None, message: str
) -> None:
    if text is not None:
        (tmp_path / "peers.json").write_text(text)
    assert psctl("trace", str(tmp_path)) == 2
    error = capsys.readouterr().err
    assert error.startswith(f"psctl trace: {tmp_path}") and message in error and error.count("\n") == 1
