"""Export of a run's spans for chrome://tracing and Perfetto, and latency tables by message size."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ps.errors import ConfigError, FrameError
from ps.experiments.tables import ReportTable
from ps.launch.job.metrics_polling import PEERS_FILE
from ps.metrics import MetricsSnapshot, Span

FILES = ("outcome.json", PEERS_FILE)  # written by a sweep cell and by the launcher, respectively
LOOP_SPANS = ("step", "blocked", "push", "encode")  # always sequential or nested, so they share one track
SIZE_BUCKETS = ((4 << 10, "under 4 KiB"), (64 << 10, "under 64 KiB"), (1 << 20, "under 1 MiB"), (None, "1 MiB or more"))
LATENCY_BUCKETS_S = (1e-4, 1e-3, 1e-2, 1e-1)  # histogram bucket boundaries in seconds


def read_peers(folder: Path) -> dict[str, MetricsSnapshot]:
    """Load every worker's and server's metrics from a run or cell folder. Raise ConfigError if there is no trace."""
    path = next((folder / name for name in FILES if (folder / name).is_file()), None)
    if path is None:
        raise ConfigError(f"{folder}: No {' or '.join(FILES)} found. Pass the folder of a traced run or sweep cell.")
    try:
        peers = {peer: MetricsSnapshot.from_dict(data) for peer, data in json.loads(path.read_text())["peers"].items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError, FrameError) as error:
        raise ConfigError(f"{path}: Cannot read the recorded metrics: {error!r}") from None
    if not any(snapshot.spans for snapshot in peers.values()):
        raise ConfigError(f"{path}: The run was not traced. Rerun with trace = true (psctl run --trace true).")
    return peers


def chrome_trace(peers: Mapping[str, MetricsSnapshot]) -> dict[str, Any]:
    """Convert spans to Chrome's trace event format, in microseconds since the earliest span.

    Each peer is a process with one track per kind of span, plus extra tracks for concurrent spans of one kind.
    """
    origin = min(span.start for snapshot in peers.values() for span in snapshot.spans)
    events: list[dict[str, Any]] = []
    for pid, (peer, snapshot) in enumerate(sorted(peers.items())):
        events.append({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": peer}})
        rows = _assign_tracks(snapshot.spans)
        for tid, (track, spans) in enumerate(rows.items()):
            events.append({"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": {"name": track}})
            for span in spans:
                timing = {"ts": (span.start - origin) * 1e6, "dur": (span.end - span.start) * 1e6}
                events.append(
                    {"ph": "X", "name": span.name, "pid": pid, "tid": tid, **timing, "args": dict(span.labels)}
                )
    dropped = {peer: snapshot.spans_dropped for peer, snapshot in peers.items() if snapshot.spans_dropped}
    return {"traceEvents": events, "displayTimeUnit": "ms", "otherData": {"spans_dropped": dropped}}


def _assign_tracks(spans: Iterable[Span]) -> dict[str, list[Span]]:
    """Assign spans to tracks so that spans on the same track overlap only if they are nested."""
    tracks: dict[str, list[Span]] = defaultdict(list)
    for span in sorted(spans, key=lambda span: (span.start, -span.end)):
        name, number = ("loop" if span.name in LOOP_SPANS else span.name), 1
        while name != "loop" and (track := tracks[_track_name(name, number)]) and track[-1].end > span.start:
            number += 1
        tracks[_track_name(name, number)].append(span)
    return dict(tracks)


def _track_name(name: str, number: int) -> str:
    return name if number == 1 else f"{name} {number}"


def latency_table(peers: Mapping[str, MetricsSnapshot]) -> ReportTable:
    """Build a table of latency percentiles and histograms by operation and message size."""
    latencies: dict[tuple[str, int], list[float]] = defaultdict(list)
    for snapshot in peers.values():
        for span in snapshot.spans:
            if (nbytes := dict(span.labels).get("bytes")) is not None:
                size = next(n for n, (end, _) in enumerate(SIZE_BUCKETS) if end is None or int(nbytes) < end)
                latencies[span.name, size].append(span.end - span.start)
    rows = []
    for (name, size), values in sorted(latencies.items()):
        value_N = np.array(values)
        counts = np.bincount(
            np.searchsorted(LATENCY_BUCKETS_S, value_N, side="right"), minlength=len(LATENCY_BUCKETS_S) + 1
        )
        percentiles = (f"{1e3 * seconds:.3g}" for seconds in (*np.percentile(value_N, (50, 95)), value_N.max()))
        rows.append((name, SIZE_BUCKETS[size][1], str(len(values)), *percentiles, *map(str, counts)))
    buckets = [f"< {1e3 * end:g} ms" for end in LATENCY_BUCKETS_S] + ["more"]
    return ReportTable("Latencies", ("operation", "size", "n", "median ms", "p95 ms", "max ms", *buckets), tuple(rows))
