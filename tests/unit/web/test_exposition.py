"""Exported metrics match the recorded values when parsed by the Prometheus client library."""

from __future__ import annotations

import random
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from ps.metrics import METRICS, Metrics
from ps.web.exposition import BOUNDS, metric_families, prometheus_name, render_metrics


def samples(**by_process: Metrics) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    """Export and parse these metrics, and return the sample values by name and labels."""
    exposition = render_metrics(
        metric_families({name: metrics.snapshot() for name, metrics in by_process.items()})
    ).decode()
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(exposition)
        for sample in family.samples
    }


def test_counters_and_gauges_are_exported_per_process_with_labels() -> None:
    first, second = Metrics(), Metrics()
    first.count("push_bytes", 7, direction="sent")
    second.count("push_bytes", 5, direction="sent")
    first.gauge("cpu", 1.5)
    first.gauge("nonfinite_log", 1, metric='a "b"\n\\c')
    scraped = samples(w0=first, w1=second)
    assert scraped[("ps_push_bytes_total", frozenset({("process", "w0"), ("direction", "sent")}))] == 7
    assert scraped[("ps_push_bytes_total", frozenset({("process", "w1"), ("direction", "sent")}))] == 5
    assert scraped[("ps_cpu_seconds_total", frozenset({("process", "w0")}))] == 1.5, "CPU time is a counter"
    assert scraped[("ps_nonfinite_log", frozenset({("process", "w0"), ("metric", 'a "b"\n\\c')}))] == 1


def test_histogram_buckets_are_cumulative() -> None:
    metrics, rng = Metrics(), random.Random(1)
    values = [rng.randrange(60) for _ in range(500)]
    for value in values:
        metrics.observe("staleness", value)
    scraped, labels = samples(p=metrics), {("process", "p")}
    assert scraped[("ps_staleness_commits_count", frozenset(labels))] == 500
    assert scraped[("ps_staleness_commits_sum", frozenset(labels))] == sum(values)
    for bound in BOUNDS:
        count = scraped[("ps_staleness_commits_bucket", frozenset({*labels, ("le", str(bound))}))]
        assert count == sum(value <= bound for value in values), bound


def test_durations_are_exported_as_sum_and_count() -> None:
    """With buckets a thousand workers would have seventy thousand series."""
    metrics = Metrics()
    metrics.observe("wait", 0.5)
    metrics.observe("wait", 1.0)
    labels = frozenset({("process", "p")})
    assert samples(p=metrics) == {("ps_wait_seconds_sum", labels): 1.5, ("ps_wait_seconds_count", labels): 2}


def all_metrics() -> Metrics:
    """Return metrics with one value for every exported metric, which excludes spans."""
    metrics = Metrics()
    updates: dict[str, Any] = {"counter": metrics.count, "gauge": metrics.gauge, "histogram": metrics.observe}
    for name, metric in METRICS.items():
        if metric.kind in updates:
            updates[metric.kind](name, 1, **dict.fromkeys(metric.labels, "1"))
    return metrics


def test_every_metric_except_spans_has_name_and_help() -> None:
    families = {family.name: family for family in metric_families({"p": all_metrics().snapshot()})}
    assert families.keys() == {prometheus_name(name) for name, metric in METRICS.items() if metric.kind != "span"}
    assert all(family.documentation for family in families.values())
