"""Export of metrics in the Prometheus text format, named `ps_NAME_UNIT` and labeled by `process`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    SummaryMetricFamily,
)
from prometheus_client.registry import Collector

from ps.metrics import METRICS, Histogram, MetricsSnapshot, Series, value_of

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
PROCESS = "process"
MONOTONIC_GAUGES = ("cpu",)  # monotonic gauges, exported as counters
UNITS = ("seconds", "bytes", "commits")  # units that are appended to metric names
BOUNDS = (0.0, 1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 50.0, 100.0, 1000.0, 10000.0)  # bucket limits, in commits

Value = TypeVar("Value")


def render_metrics(families: Iterable[Metric]) -> bytes:
    """Serialize metric families as the body of a scrape response."""
    registry = CollectorRegistry()
    registry.register(_StaticCollector(families))
    return generate_latest(registry)


class _StaticCollector(Collector):
    def __init__(self, families: Iterable[Metric]) -> None:
        self._families = list(families)

    def collect(self) -> Iterable[Metric]:
        return self._families


def prometheus_name(name: str) -> str:
    """Return a metric's Prometheus name, without the `_total` suffix of counter samples."""
    unit = METRICS[name].unit
    return f"ps_{name}_{unit}" if unit in UNITS and METRICS[name].kind != "counter" else f"ps_{name}"


def metric_families(by_process: Mapping[str, MetricsSnapshot]) -> Iterator[Metric]:
    """Convert snapshots, keyed by process name, to Prometheus metric families. Trace spans are not exported."""
    counters = _group_by_name({process: snapshot.counters for process, snapshot in by_process.items()})
    gauges = _group_by_name({process: snapshot.gauges for process, snapshot in by_process.items()})
    histograms = _group_by_name({process: snapshot.histograms for process, snapshot in by_process.items()})
    for name, metric in METRICS.items():
        name_and_help = prometheus_name(name), metric.help
        labels = [PROCESS, *metric.labels]
        if name in counters:
            counter = CounterMetricFamily(*name_and_help, labels=labels)
            for series_labels, count in counters[name]:
                counter.add_metric(_label_values(series_labels, labels), count)
            yield counter
        elif name in gauges:
            gauge = (CounterMetricFamily if name in MONOTONIC_GAUGES else GaugeMetricFamily)(
                *name_and_help, labels=labels
            )
            for series_labels, value in gauges[name]:
                gauge.add_metric(_label_values(series_labels, labels), value)
            yield gauge
        elif name in histograms and metric.unit == "commits":
            histogram = HistogramMetricFamily(*name_and_help, labels=labels)
            for series_labels, row in histograms[name]:
                histogram.add_metric(_label_values(series_labels, labels), _buckets(row), row.sum)
            yield histogram
        elif name in histograms:  # durations per worker or pair, where buckets would create too many series
            summary = SummaryMetricFamily(*name_and_help, labels=labels)
            for series_labels, row in histograms[name]:
                summary.add_metric(_label_values(series_labels, labels), row.n, row.sum)
            yield summary


def _group_by_name(by_process: Mapping[str, Mapping[Series, Value]]) -> dict[str, list[tuple[dict[str, str], Value]]]:
    by_name: dict[str, list[tuple[dict[str, str], Value]]] = {}
    for process, rows in by_process.items():
        for (name, labels), value in rows.items():
            by_name.setdefault(name, []).append(({PROCESS: process, **dict(labels)}, value))
    return by_name


def _label_values(series_labels: Mapping[str, str], labels: Sequence[str]) -> list[str]:
    """Return label values in order. A missing label becomes empty, which Prometheus treats as absent."""
    return [series_labels.get(label, "") for label in labels]


def _buckets(row: Histogram) -> list[tuple[str, float]]:
    counts = [(value_of(bucket), count) for bucket, count in row.buckets]
    cumulative = [(str(bound), float(sum(count for value, count in counts if value <= bound))) for bound in BOUNDS]
    return [*cumulative, ("+Inf", float(row.n))]
