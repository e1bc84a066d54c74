"""Counters, gauges, histograms and spans for the dashboard, reports, exporters and traces.

Each process or peer owns a `Metrics` object. There is no global state, and callers supply all timestamps, real or
virtual. A `MetricsSnapshot` is a plain-data copy that can be serialized and merged.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from threading import RLock
from typing import Any, Literal, TypeVar

from ps.errors import FrameError

Kind = Literal["counter", "gauge", "histogram", "span"]


@dataclass(frozen=True, slots=True)
class Metric:
    """The declaration of a metric. `labels` lists the labels that an update may carry; all are optional."""

    kind: Kind
    unit: str
    help: str
    labels: tuple[str, ...] = ()


DIRECTION = ("direction",)  # "sent" or "received"

METRICS: dict[str, Metric] = {
    "push_messages": Metric("counter", "messages", "Messages that carry pushes.", DIRECTION),
    "push_bytes": Metric("counter", "bytes", "Payload size of pushes after compression.", DIRECTION),
    "pull_messages": Metric("counter", "messages", "Messages that carry pulled values.", DIRECTION),
    "pull_bytes": Metric("counter", "bytes", "Payload size of pulls after compression.", DIRECTION),
    "factor_bytes": Metric("counter", "bytes", "Payload size of factored gradients sent between workers.", DIRECTION),
    "header_bytes": Metric("counter", "bytes", "Header size of all messages.", DIRECTION),
    "applies": Metric("counter", "commits", "Slice commits that applied an optimizer step."),
    "empty_commits": Metric("counter", "commits", "Slice commits that had no gradients to apply."),
    "refused_pushes": Metric("counter", "pushes", "Slice pushes that a server refused.", ("reason",)),
    "nonfinite_pushes": Metric("counter", "pushes", "Pushes dropped because a gradient contained NaN or Inf."),
    "skipped_steps": Metric("counter", "steps", "Steps that a worker skipped because of NaN or Inf."),
    "repeated_messages": Metric("counter", "messages", "Duplicate messages that were answered again."),
    "rejected_messages": Metric("counter", "messages", "Messages rejected as malformed, fenced or stale."),
    "resends": Metric("counter", "messages", "Messages retransmitted because no reply arrived."),
    "staleness": Metric("histogram", "commits", "Commits between pulling a slice and applying its gradient."),
    "gate_wait": Metric("histogram", "seconds", "Time from a pull request to its reply.", ("worker", "waited_for")),
    "compute": Metric("histogram", "seconds", "Time from a tick to the next gradient, excluding waits."),
    "loop": Metric("histogram", "seconds", "Time between consecutive ticks, including waits."),
    "wait": Metric("histogram", "seconds", "Time that a client call spent blocked."),
    "step": Metric("span", "seconds", "One training step, from tick to tick.", ("worker",)),
    "blocked": Metric("span", "seconds", "A blocked client call."),
    "push": Metric("span", "seconds", "Encoding a push and handing its chunks to the transport."),
    "encode": Metric("span", "seconds", "Gathering and encoding one slice of a push.", ("slice", "bytes")),
    "wire": Metric("span", "seconds", "Time from queuing a message until it is sent.", ("to", "bytes")),
    "pull": Metric("span", "seconds", "Time from a pull request to one of its reply messages.", ("bytes",)),
    "apply": Metric("span", "seconds", "A commit of one slice.", ("shard", "slice", "bytes")),
    "clock": Metric("gauge", "clocks", "Finished clocks.", ("worker",)),
    "nonfinite_log": Metric("gauge", "flag", "1 if the last logged value of this metric was NaN or Inf.", ("metric",)),
    "slices": Metric("gauge", "slices", "Slices that a server updates."),
    "table_rows": Metric("gauge", "rows", "Table rows stored on a server.", ("table",)),
    "table_memory": Metric("gauge", "bytes", "Table memory, including optimizer state and index.", ("table",)),
    "table_evictions": Metric("gauge", "rows", "Table rows evicted by `ttl` or `rows_max`.", ("table",)),
    "neighbours": Metric("gauge", "processes", "Local peers that read this process's arrays from shared memory."),
    "cpu": Metric("gauge", "seconds", "Total CPU time of the process."),
    "lr": Metric("gauge", "rate", "The learning rate at the last pull."),
}

Label = str | int
Labels = tuple[tuple[str, str], ...]  # (label, value) pairs, sorted by label
Series = tuple[str, Labels]
OTHER = "other"  # label value used once a metric has reached its series limit

COUNT_MAX = 1 << 63  # limit on counts received from peers
PENDING_VALUES_MAX = 1024  # histogram values buffered before bucketing
EXACT = 64  # each integer below this has its own bucket
LOG_BUCKETS = 653  # covers up to 1e18; the first and last buckets also hold out-of-range values
LOG_BUCKET_MIN = 1e-9  # lower end of the first log bucket
LOG_BUCKET_RATIO = 1.1  # upper end / lower end of a log bucket
_LOG_MIN, _LOG_RATIO = math.log(LOG_BUCKET_MIN), math.log(LOG_BUCKET_RATIO)


def series(name: str, **labels: Label) -> Series:
    """Return the key of a series in a snapshot."""
    return name, tuple(sorted((label, str(value)) for label, value in labels.items()))


def bucket_of(value: float) -> int:
    """Return the histogram bucket of a finite value >= 0.

    Buckets 0 to 63 hold exactly that integer. Bucket 64 + k covers 1e-9 * 1.1^k to 1e-9 * 1.1^(k + 1).
    """
    if value < EXACT and value == (exact := int(value)):
        return exact
    k = int((math.log(value) - _LOG_MIN) / _LOG_RATIO)
    return EXACT + min(max(k, 0), LOG_BUCKETS - 1)


def value_of(bucket: int) -> float:
    """Return a bucket's representative value, which is within 5% of its values between 1e-9 and 1e18."""
    return float(bucket) if bucket < EXACT else LOG_BUCKET_MIN * LOG_BUCKET_RATIO ** (bucket - EXACT + 0.5)


@dataclass(frozen=True, slots=True)
class Histogram:
    """A nonempty distribution of values >= 0. `buckets` holds (bucket, count) pairs, sorted by bucket."""

    n: int
    sum: float
    min: float
    max: float
    buckets: tuple[tuple[int, int], ...]

    def percentile(self, p: float) -> float:
        """Return the p-th percentile (0 <= p <= 100) by the nearest-rank method.

        The result is exact if all values are integers below 64, and within 10% for values between 1e-9 and 1e18.
        """
        assert 0 <= p <= 100, f"p: expected 0 to 100, got {p}"
        rank = max(1, math.ceil(p * self.n / 100))
        if rank == self.n:
            return self.max
        for bucket, count in sorted(self.buckets, key=lambda pair: value_of(pair[0])):
            rank -= count
            if rank <= 0:
                return min(max(value_of(bucket), self.min), self.max)
        raise AssertionError(f"expected {self.n} values in the buckets, got {rank} fewer")


@dataclass(frozen=True, slots=True, order=True)
class Span:
    """A timed operation. `start` and `end` are seconds on the recording peer's clock."""

    start: float
    end: float
    name: str
    labels: Labels


@dataclass(frozen=True)
class MetricsSnapshot:
    """An immutable copy of one peer's metrics, or the merged metrics of several peers."""

    counters: Mapping[Series, int] = field(default_factory=dict)
    gauges: Mapping[Series, float] = field(default_factory=dict)
    histograms: Mapping[Series, Histogram] = field(default_factory=dict)
    spans: tuple[Span, ...] = ()  # the latest spans in recording order, or by start time after a merge
    spans_dropped: int = 0  # number of older spans that were discarded

    def total(self, name: str, **labels: Label) -> int:
        """Return the sum of all counters with this name whose labels include `labels`."""
        required = set(series(name, **labels)[1])
        return sum(n for (other, present), n in self.counters.items() if other == name and required.issubset(present))

    def to_dict(self) -> dict[str, Any]:
        """Convert the snapshot to built-in types for MessagePack or JSON."""
        return {
            "counters": [[name, dict(labels), n] for (name, labels), n in self.counters.items()],
            "gauges": [[name, dict(labels), value] for (name, labels), value in self.gauges.items()],
            "histograms": [
                [name, dict(labels), _serialize_histogram(h)] for (name, labels), h in self.histograms.items()
            ],
            "spans": [[span.name, dict(span.labels), span.start, span.end] for span in self.spans],
            "spans_dropped": self.spans_dropped,
        }

    @classmethod
    def from_dict(cls, plain: Mapping[str, Any]) -> MetricsSnapshot:
        """Parse the output of `to_dict`. Unknown metric names, which other versions may send, are accepted.

        Raises:
            FrameError: The data is malformed.
        """
        try:
            return cls(
                counters={_parse_key(name, labels): _parse_count(n) for name, labels, n in plain["counters"]},
                gauges={_parse_key(name, labels): float(value) for name, labels, value in plain["gauges"]},
                histograms={
                    _parse_key(name, labels): _parse_histogram(row) for name, labels, row in plain["histograms"]
                },
                spans=tuple(
                    Span(float(start), float(end), *_parse_key(name, labels))
                    for name, labels, start, end in plain["spans"]
                ),
                spans_dropped=int(plain["spans_dropped"]),
            )
        except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
            raise FrameError(f"metrics: Received a malformed snapshot: {error!r}") from error


def moved_bytes(worker: MetricsSnapshot) -> tuple[int, int]:
    """Return the payload bytes that a worker has (sent, received), including traffic with other workers."""
    p2p = [worker.total("factor_bytes", direction=direction) for direction in ("sent", "received")]
    pushed, pulled = worker.total("push_bytes", direction="sent"), worker.total("pull_bytes", direction="received")
    return pushed + p2p[0], pulled + p2p[1]


def merge(snapshots: Iterable[MetricsSnapshot]) -> MetricsSnapshot:
    """Merge the snapshots of several peers: add counters and histograms, and keep the largest gauge (NaN wins).

    The operation is commutative and associative, except for rounding in `Histogram.sum`.
    """
    sources = list(snapshots)
    return MetricsSnapshot(
        counters=_merge_series([source.counters for source in sources], lambda left, right: left + right),
        gauges=_merge_series([source.gauges for source in sources], _larger),
        histograms=_merge_series([source.histograms for source in sources], _merge_histograms),
        spans=tuple(sorted(span for source in sources for span in source.spans)),
        spans_dropped=sum(source.spans_dropped for source in sources),
    )


class Metrics:
    """The metric registry of one process or peer.

    All methods are thread-safe, but each handle returned by `counter` or `observer` must be used by only one thread. An
    update holds the single lock for well under a microsecond. The lock is reentrant because a finalizer may update a
    metric during another update.

    Names and labels must be declared in `METRICS`. A metric has at most `series_max` series; further label values are
    counted under `OTHER`.
    """

    def __init__(self, *, series_max: int = 256, spans_max: int = 4096) -> None:
        self._lock = RLock()
        self._counters = _SeriesTable("counter", Count, series_max)
        self._gauges = _SeriesTable("gauge", _Gauge, series_max)
        self._histograms = _SeriesTable("histogram", _Distribution, series_max)
        self._spans: deque[tuple[float, float, str, dict[str, Label]]] = deque(maxlen=spans_max)
        self._spans_recorded = 0
        self.traces = False  # whether callers should record spans (the `trace` run option)

    def count(self, name: str, n: int = 1, **labels: Label) -> None:
        with self._lock:
            self._counters[(name, *labels.items())].n += int(n)  # a NumPy scalar could overflow and is not serializable

    def counter(self, name: str, **labels: Label) -> Count:
        """Return a counter that a single thread can increment without locking, for per-message updates."""
        with self._lock:
            return self._counters[(name, *labels.items())]

    def gauge(self, name: str, value: float, **labels: Label) -> None:
        with self._lock:
            self._gauges[(name, *labels.items())].value = float(value)

    def observe(self, name: str, value: float, **labels: Label) -> None:
        """Add a finite value >= 0 to a histogram."""
        with self._lock:
            self._histograms[(name, *labels.items())].add(float(value))

    def observer(self, name: str, **labels: Label) -> Callable[[Iterable[float]], None]:
        """Return a function with which a single thread can add histogram values cheaply, for per-message updates."""
        with self._lock:
            row = self._histograms[(name, *labels.items())]
        pending = row.pending

        def observe(values: Iterable[float]) -> None:
            pending.extend(values)
            if len(pending) >= PENDING_VALUES_MAX:
                with self._lock:
                    row.flush()

        return observe

    def span(self, name: str, start: float, end: float, **labels: Label) -> None:
        """Record a finished span, discarding the oldest one if `spans_max` are stored."""
        _check_declared(name, "span", labels)
        with self._lock:
            self._spans.append((float(start), float(end), name, labels))
            self._spans_recorded += 1

    def snapshot(self) -> MetricsSnapshot:
        """Return the cumulative metrics without resetting them."""
        with self._lock:
            spans = list(self._spans)
            return MetricsSnapshot(
                counters={key: row.n for key, row in self._counters.rows.copy().items() if row.n},
                gauges={key: row.value for key, row in self._gauges.rows.copy().items()},
                histograms={key: row.freeze() for key, row in self._histograms.rows.copy().items() if row.has_any},
                spans=tuple(Span(start, end, *series(name, **labels)) for start, end, name, labels in spans),
                spans_dropped=self._spans_recorded - len(spans),
            )


@dataclass(slots=True)
class Count:
    """A mutable counter value."""

    n: int = 0


@dataclass(slots=True)
class _Gauge:
    value: float = math.nan


@dataclass(slots=True)
class _Distribution:
    """A mutable histogram. Values are bucketed in batches, which is about ten times faster than one by one."""

    sum: float = 0.0
    min: float = math.inf
    max: float = -math.inf
    buckets: dict[int, int] = field(default_factory=dict)
    pending: list[float] = field(default_factory=list)  # not yet bucketed

    def add(self, value: float) -> None:
        assert 0 <= value < math.inf, f"value: expected a finite number >= 0, got {value}"
        self.pending.append(value)
        if len(self.pending) >= PENDING_VALUES_MAX:
            self.flush()

    @property
    def has_any(self) -> bool:
        return bool(self.pending or self.buckets)

    def flush(self) -> None:
        """Move pending values into buckets. Values that an observer adds concurrently stay pending."""
        pending = list(map(float, self.pending))
        del self.pending[: len(pending)]
        if not pending:
            return
        self.sum, self.min, self.max = sum(pending, self.sum), min(self.min, *pending), max(self.max, *pending)
        for value, count in Counter(pending).items():
            bucket = bucket_of(value)
            self.buckets[bucket] = self.buckets.get(bucket, 0) + count

    def freeze(self) -> Histogram:
        self.flush()
        buckets = tuple(sorted(self.buckets.items()))
        return Histogram(sum(count for _, count in buckets), self.sum, self.min, self.max, buckets)


Row = TypeVar("Row", Count, _Gauge, _Distribution)


class _SeriesTable(dict[tuple[Any, ...], Row]):
    """All series of one metric kind, cached by the caller's name and labels.

    Lookups that overflow into `OTHER` are not cached, because their number is unbounded.
    """

    def __init__(self, kind: Kind, make: Callable[[], Row], series_max: int) -> None:
        self.rows: dict[Series, Row] = {}
        self._kind = kind
        self._make: Callable[[], Row] = make
        self._series_max = series_max
        self._series_counts: Counter[str] = Counter()  # by name

    def __missing__(self, lookup_key: tuple[Any, ...]) -> Row:
        name, labels = lookup_key[0], dict(lookup_key[1:])
        _check_declared(name, self._kind, labels)
        key = series(name, **labels)
        if key not in self.rows:
            if self._series_counts[name] >= self._series_max:
                return self.rows.setdefault(series(name, **dict.fromkeys(labels, OTHER)), self._make())
            self._series_counts[name] += 1
            self.rows[key] = self._make()
        self[lookup_key] = self.rows[key]
        return self.rows[key]


def _check_declared(name: str, kind: Kind, labels: Mapping[str, Label]) -> None:
    metric = METRICS.get(name)
    assert metric is not None, f"metric: expected one of METRICS, got {name!r}; declare it there"
    assert metric.kind == kind, f"{name}: expected to be used as a {metric.kind}, got {kind}"
    assert labels.keys() <= set(metric.labels), f"{name}: expected labels among {metric.labels}, got {list(labels)}"


T = TypeVar("T")


def _merge_series(sources: Iterable[Mapping[Series, T]], join: Callable[[T, T], T]) -> dict[Series, T]:
    merged: dict[Series, T] = {}
    for source in sources:
        for key, value in source.items():
            merged[key] = join(merged[key], value) if key in merged else value
    return merged


def _larger(left: float, right: float) -> float:
    return left if math.isnan(left) or left >= right else right


def _merge_histograms(left: Histogram, right: Histogram) -> Histogram:
    buckets = Counter(dict(left.buckets))
    buckets.update(dict(right.buckets))
    n, total = left.n + right.n, left.sum + right.sum
    return Histogram(n, total, min(left.min, right.min), max(left.max, right.max), tuple(sorted(buckets.items())))


def _parse_key(name: str, labels: Mapping[str, Label]) -> Series:
    if not isinstance(name, str):
        raise TypeError(f"name: expected a string, got {name!r}")
    return series(name, **labels)


def _parse_count(n: Any) -> int:
    if not 0 <= int(n) < COUNT_MAX:
        raise ValueError(f"count: expected 0 to 2^63 - 1, got {str(n)[:40]}")
    return int(n)


def _serialize_histogram(histogram: Histogram) -> list[Any]:
    buckets = [list(pair) for pair in histogram.buckets]
    return [histogram.n, histogram.sum, histogram.min, histogram.max, buckets]


def _parse_histogram(row: Iterable[Any]) -> Histogram:
    n, total, smallest, largest, buckets = row
    pairs = tuple((int(bucket), _parse_count(count)) for bucket, count in buckets)
    histogram = Histogram(int(n), float(total), float(smallest), float(largest), pairs)
    if not all(0 <= bucket < EXACT + LOG_BUCKETS and count > 0 for bucket, count in pairs):
        raise ValueError(f"buckets: expected (0 to {EXACT + LOG_BUCKETS - 1}, above 0) each, got {pairs[:3]} ...")
    if histogram.n < 1 or histogram.n != sum(count for _, count in pairs):
        raise ValueError(f"n: expected the values in all buckets, got {histogram.n}")
    if not 0 <= histogram.min <= histogram.max:
        raise ValueError(f"min, max: expected 0 <= min <= max, got {histogram.min}, {histogram.max}")
    return histogram
