"""The MLflow sink: logs per-worker metrics such as `loss/worker_0` to one MLflow run, with the clock as the step.

Configure it with the usual MLFLOW_* environment variables.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Any

from ps.launch.sinks.base import Sink, Started, by_worker
from ps.launch.stop_rules import MetricReport

EXPERIMENT = "ps"  # default for MLFLOW_EXPERIMENT_NAME
METRICS_MAX = 1000  # per request
PARAM_MAX = 500  # parameter length that every MLflow release accepts
NAME_MAX = 250  # bytes; satisfies both MLflow's name limit and the file store's file name limit
_INVALID = re.compile(r"[^\w\-. ]|^\.+|^$")  # text in a name component that MLflow rejects or treats as a path


class MLflow(Sink):
    """A sink that logs through its own MlflowClient and leaves MLflow's global active run untouched."""

    package = "mlflow"

    def start(self, run: Started) -> None:
        from mlflow import MlflowClient
        from mlflow.entities import Metric, Param

        self._client, self._metric, self._started_at = MlflowClient(), Metric, run.began
        name = os.environ.get("MLFLOW_EXPERIMENT_NAME", EXPERIMENT)
        existing = self._client.get_experiment_by_name(name)
        experiment = self._client.create_experiment(name) if existing is None else existing.experiment_id
        self._id = self._client.create_run(experiment, run_name=run.name).info.run_id
        settings = {**run.config, "script": run.script, "args": list(run.args)}
        params = [Param(key, str(value)[:PARAM_MAX]) for key, value in settings.items()]
        self._client.log_batch(self._id, params=params)

    def submitted(self, script: str, args: tuple[str, ...], by: str) -> None:
        self._client.set_tag(self._id, "submitted", f"{script} by {by}")

    def logged(self, reports: Iterable[MetricReport]) -> None:
        metrics = [
            self._metric(
                _sanitize_name(by_worker(report)), report.value, self._milliseconds(report.seconds), report.clock
            )
            for report in reports
        ]
        for start in range(0, len(metrics), METRICS_MAX):
            self._client.log_batch(self._id, metrics=metrics[start : start + METRICS_MAX])

    def end(self, outcome: Mapping[str, Any]) -> None:
        self._client.set_tag(self._id, "reason", outcome["reason"])
        self._client.set_terminated(self._id, "FAILED" if outcome["exit_code"] else "FINISHED")

    def _milliseconds(self, seconds: float) -> int:
        return round(1000 * (self._started_at + seconds))


def _sanitize_name(name: str) -> str:
    """Return a valid MLflow metric name. A long name becomes a hash plus its tail, which identifies the worker."""
    sanitized = "/".join(_INVALID.sub("_", component) for component in name.split("/"))
    if len(sanitized.encode()) <= NAME_MAX:
        return sanitized
    digest = sha256(name.encode()).hexdigest()[:8] + "-"
    return digest + sanitized.encode()[len(digest) - NAME_MAX :].decode(errors="ignore")
