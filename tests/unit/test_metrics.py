"""Metric updates, histogram accuracy, and merging and serialization of snapshots."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable
from threading import Thread

import msgpack
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.errors import FrameError
from ps.metrics import (
    METRICS,
    PENDING_VALUES_MAX,
    Histogram,
    Label,
    Metrics,
    MetricsSnapshot,
    Span,
    bucket_of,
    merge,
    series,
    value_of,
)
from ps.types import Array

LABELS: st.SearchStrategy[Label] = st.integers(0, 3) | st.sampled_from(["a", "b"])
DYADIC = st.integers(0, 1 << 20).map(lambda n: n / 1024)  # their sums are exact in any order


@st.composite
def snapshots(draw: st.DrawFn) -> MetricsSnapshot:
    metrics = Metrics(series_max=3, spans_max=2)
    for _ in range(draw(st.integers(0, 12))):
        match draw(st.sampled_from(["counter", "gauge", "histogram", "span"])):
            case "counter":
                metrics.count("refused_pushes", draw(st.integers(0, 1 << 40)), reason=draw(LABELS))
            case "gauge":
                metrics.gauge("clock", draw(DYADIC), worker=draw(LABELS))
            case "histogram":
                metrics.observe("gate_wait", draw(DYADIC), waited_for=draw(LABELS))
            case "span":
                metrics.span("step", draw(DYADIC), draw(DYADIC), worker=draw(LABELS))
    return metrics.snapshot()


def histogram_of(values: Array | list[float]) -> Histogram:
    metrics = Metrics()
    for value in values:
        metrics.observe("staleness", value)
    return metrics.snapshot().histograms[series("staleness")]


# Histograms


@pytest.mark.parametrize("p", [0, 0.1, 1, 10, 50, 90, 99, 99.9, 100])
@pytest.mark.parametrize("kind", ["exponential", "lognormal", "large integers", "integers and halves"])
def test_percentile_is_within_10_percent_of_numpys(kind: str, p: float) -> None:
    rng = np.random.default_rng(1)
    values_N = {
        "exponential": rng.exponential(0.01, 1009),
        "lognormal": rng.lognormal(0, 4, 1009),
        "large integers": rng.integers(0, 10_000, 1009),
        "integers and halves": rng.integers(0, 200, 1009) / 2,
    }[kind]
    expected = np.percentile(values_N, p, method="inverted_cdf")
    assert histogram_of(values_N).percentile(p) == pytest.approx(expected, rel=0.1, abs=0.0)


@given(st.lists(st.integers(0, 63), min_size=1, max_size=50), st.integers(0, 100))
def test_percentile_of_small_integers_is_exact(values: list[int], p: int) -> None:
    rank = max(1, -(-p * len(values) // 100))
    assert histogram_of([float(value) for value in values]).percentile(p) == sorted(values)[rank - 1]


@given(st.floats(1e-9, 1e18))
def test_bucket_value_is_within_5_percent(value: float) -> None:
    assert value_of(bucket_of(value)) == pytest.approx(value, rel=0.05, abs=0.0)


@given(st.floats(0, allow_infinity=False))
def test_percentile_stays_between_min_and_max(value: float) -> None:
    assert histogram_of([value, value]).percentile(10) == value


def test_bucket_count_is_bounded_and_small_integers_are_exact() -> None:
    assert [bucket_of(value) for value in range(64)] == list(range(64))
    assert bucket_of(0.5) >= 64
    assert bucket_of(5e-324) == 64
    assert bucket_of(1e308) == 64 + 652


def test_histogram_tracks_count_sum_min_and_max() -> None:
    histogram = histogram_of([0.25, 3.0, 3.0, 100.0])
    assert (histogram.n, histogram.sum, histogram.min, histogram.max) == (4, 106.25, 0.25, 100.0)
    assert dict(histogram.buckets)[3] == 2


@pytest.mark.parametrize("value", [-1.0, math.inf, math.nan])
def test_histogram_rejects_negative_and_nonfinite_values(value: float) -> None:
    with pytest.raises(AssertionError, match="finite number >= 0"):
        histogram_of([value])


# Updates


def test_counters_add_and_gauges_keep_the_last_by_label() -> None:
    metrics = Metrics()
    for rank in (0, 1, 0):
        metrics.count("push_bytes", 10 + rank, direction="sent")
        metrics.gauge("clock", 5.0 - rank, worker=rank)
    metrics.count("push_bytes", direction="received")
    metrics.count("applies")
    snapshot = metrics.snapshot()
    assert snapshot.counters == {
        series("push_bytes", direction="sent"): 31,
        series("push_bytes", direction="received"): 1,
        series("applies"): 1,
    }
    assert snapshot.gauges == {series("clock", worker=0): 5.0, series("clock", worker="1"): 4.0}
    assert snapshot.total("push_bytes") == 32
    assert snapshot.total("push_bytes", direction="sent") == 31
    assert snapshot.total("resends") == 0


def test_numpy_scalars_are_converted_to_builtins() -> None:
    metrics = Metrics()
    for _ in range(3):
        metrics.count("applies", np.uint8(200))  # type: ignore[arg-type]
        metrics.observe("staleness", np.int64(7))  # type: ignore[arg-type]
        metrics.gauge("clock", np.float32(0.5), worker=0)  # type: ignore[arg-type]
    plain = metrics.snapshot().to_dict()
    assert plain["counters"] == [["applies", {}, 600]]
    assert msgpack.unpackb(msgpack.packb(plain)) == plain


@pytest.mark.parametrize(
    ("update", "message"),
    [
        (lambda metrics: metrics.count("nonsense"), "one of METRICS, got 'nonsense'"),
        (lambda metrics: metrics.count("staleness"), "staleness: expected to be used as a histogram, got counter"),
        (lambda metrics: metrics.observe("applies", 1.0), "applies: expected to be used as a counter, got histogram"),
        (lambda metrics: metrics.span("clock", 0.0, 1.0), "clock: expected to be used as a gauge, got span"),
        (lambda metrics: metrics.count("push_bytes", color=1), r"push_bytes: expected labels among \('direction',\)"),
        (lambda metrics: metrics.span("step", 0.0, 1.0, color=1), r"step: expected labels among \('worker',\)"),
    ],
)
def test_undeclared_metric_or_label_fails_assertion(update: Callable[[Metrics], None], message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        update(Metrics())


def test_snapshot_during_observer_updates_loses_nothing() -> None:
    metrics, read = Metrics(), []
    observe = metrics.observer("staleness")
    thread = Thread(target=lambda: read.extend(metrics.snapshot() for _ in range(3_000)))
    thread.start()
    for _ in range(3_000):
        observe([1] * PENDING_VALUES_MAX)
    thread.join()
    assert len(read) == 3_000
    histogram = metrics.snapshot().histograms[series("staleness")]
    assert (histogram.n, histogram.sum, repr(histogram.max)) == (
        3_000 * PENDING_VALUES_MAX,
        3_000 * PENDING_VALUES_MAX,
        "1.0",
    )


def test_labels_beyond_the_bound_fold_into_other() -> None:
    metrics = Metrics(series_max=2)
    for number in range(1000):
        metrics.count("refused_pushes", reason=f"reason {number}")
    metrics.count("refused_pushes", 5, reason="reason 1")
    metrics.count("push_bytes", direction="sent")  # the limit is per metric
    assert metrics.snapshot().counters == {
        series("refused_pushes", reason="reason 0"): 1,
        series("refused_pushes", reason="reason 1"): 6,
        series("refused_pushes", reason="other"): 998,
        series("push_bytes", direction="sent"): 1,
    }


def test_span_buffer_drops_and_counts_oldest() -> None:
    metrics = Metrics(spans_max=2)
    for start in range(5):
        metrics.span("step", start, start + 0.5, worker=1)
    snapshot = metrics.snapshot()
    assert snapshot.spans == tuple(Span(s, s + 0.5, "step", (("worker", "1"),)) for s in (3.0, 4.0))
    assert snapshot.spans_dropped == 3


def test_snapshot_is_unaffected_by_later_updates() -> None:
    metrics = Metrics()
    metrics.observe("staleness", 1)
    metrics.count("applies")
    before, plain = metrics.snapshot(), metrics.snapshot().to_dict()
    metrics.observe("staleness", 1)
    metrics.count("applies")
    metrics.count("resends")
    assert before.to_dict() == plain


def test_concurrent_updates_are_not_lost() -> None:
    metrics = Metrics()
    threads, updates = 4, 3000

    def write(rank: int) -> None:
        for number in range(updates):
            metrics.count("refused_pushes", reason=number % 50)
            metrics.observe("gate_wait", number, waited_for=rank)

    writers = [Thread(target=write, args=(rank,)) for rank in range(threads)]
    for writer in writers:
        writer.start()
    while any(writer.is_alive() for writer in writers):
        for histogram in metrics.snapshot().histograms.values():
            assert histogram.n == sum(count for _, count in histogram.buckets)
            assert histogram.sum == histogram.n * (histogram.n - 1) / 2  # 0 + 1 + 2 + ...: updates are atomic
    for writer in writers:
        writer.join()
    snapshot = metrics.snapshot()
    assert snapshot.total("refused_pushes") == threads * updates
    assert [histogram.n for histogram in snapshot.histograms.values()] == [updates] * threads


# Snapshots


@given(snapshots())
def test_snapshot_round_trips_through_json_and_msgpack(snapshot: MetricsSnapshot) -> None:
    plain = snapshot.to_dict()
    assert MetricsSnapshot.from_dict(json.loads(json.dumps(plain))) == snapshot
    assert MetricsSnapshot.from_dict(msgpack.unpackb(msgpack.packb(plain))) == snapshot


@given(snapshots(), snapshots(), snapshots())
def test_merge_is_associative_and_commutative(a: MetricsSnapshot, b: MetricsSnapshot, c: MetricsSnapshot) -> None:
    assert merge([merge([a, b]), c]) == merge([a, merge([b, c])]) == merge([a, b, c]) == merge([c, a, b])
    assert merge([a, MetricsSnapshot()]) == merge([a])


@given(st.lists(st.lists(DYADIC, min_size=1), min_size=1, max_size=4))
def test_merged_histogram_equals_histogram_of_all_values(sources: list[list[float]]) -> None:
    separate = [MetricsSnapshot(histograms={series("staleness"): histogram_of(source)}) for source in sources]
    together = histogram_of([value for source in sources for value in source])
    assert merge(separate).histograms[series("staleness")] == together


@given(st.lists(snapshots(), max_size=4))
def test_merge_adds_counters_keeps_the_largest_gauge_and_all_spans(sources: list[MetricsSnapshot]) -> None:
    merged = merge(sources)
    assert merged.counters == dict(sum((Counter(source.counters) for source in sources), Counter())) | {
        key: 0 for key, n in merged.counters.items() if n == 0
    }
    assert merged.gauges == {
        key: max(source.gauges[key] for source in sources if key in source.gauges)
        for source in sources
        for key in source.gauges
    }
    assert Counter(merged.spans) == Counter(span for source in sources for span in source.spans)
    assert [span.start for span in merged.spans] == sorted(span.start for span in merged.spans)
    assert merged.spans_dropped == sum(source.spans_dropped for source in sources)


def test_merge_propagates_nan_gauge() -> None:
    sources = [MetricsSnapshot(gauges={series("clock"): value}) for value in (1.0, math.nan, 2.0)]
    for order in (sources, sources[::-1]):
        assert math.isnan(merge(order).gauges[series("clock")])


@pytest.mark.parametrize(
    "change",
    [
        {"counters": None},
        {"counters": [["applies", {}]]},
        {"counters": [["applies", ["reason"], 1]]},
        {"counters": [[7, {}, 1]]},
        {"counters": [["applies", {}, "many"]]},
        {"counters": [["applies", {}, math.inf]]},
        {"gauges": [["clock", {"name": "twice"}, 1.0]]},
        {"histograms": [["staleness", {}, [1, 2.0, 2.0, 2.0, [[2, 3]]]]]},
        {"histograms": [["staleness", {}, [0, 0.0, 0.0, 0.0, []]]]},
        {"histograms": [["staleness", {}, [1, 2.0, 2.0, 2.0, [[100_000, 1]]]]]},
        {"histograms": [["staleness", {}, [1, 2.0, 3.0, 2.0, [[2, 1]]]]]},
        {"spans": [["step", {}, 1.0]]},
        {"spans_dropped": None},
    ],
    ids=str,
)
def test_malformed_snapshot_raises_frame_error(change: dict[str, object]) -> None:
    with pytest.raises(FrameError, match="metrics: Received a malformed snapshot"):
        MetricsSnapshot.from_dict(MetricsSnapshot().to_dict() | change)


def test_every_metric_has_unit_and_help() -> None:
    for name, metric in METRICS.items():
        assert name.isidentifier(), name
        assert metric.unit, name
        assert metric.help.endswith("."), name
