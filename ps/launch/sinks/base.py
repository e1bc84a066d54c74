"""The plug-in interface for metric sinks, which receive a run's config, metrics and outcome."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from ps.launch.stop_rules import RUN_RANK, MetricReport


@dataclass(frozen=True)
class Started:
    """Metadata of a run, passed to `Sink.start`."""

    name: str  # unique run name: timestamp and job id prefix
    folder: Path | None  # log directory, or None if it could not be created
    script: str
    args: tuple[str, ...]
    config: Mapping[str, Any]  # built-in types only
    began: float  # start of the run as Unix time; report times are relative to it


class Sink(ABC):
    """Base class for a destination of logged metrics.

    Each sink runs in its own thread, so its methods may block. An exception disables the sink but does not stop the
    run. Import third-party libraries in `start`, so that runs without this sink do not load them.
    """

    package: ClassVar[str] = ""  # required package, installed by the `paramserver` extra named after the sink

    @abstractmethod
    def start(self, run: Started) -> None:
        """Open the sink. Called once, before any other method.

        Args:
            run: The run's name, log directory, script and config.
        """

    @abstractmethod
    def submitted(self, script: str, args: tuple[str, ...], by: str) -> None:
        """Record that a job was submitted to `psctl controller`.

        Args:
            script: Path of the submitted script.
            args: The script's arguments.
            by: Description of the submitter.
        """

    @abstractmethod
    def logged(self, reports: Iterable[MetricReport]) -> None:
        """Write a batch of new metric values.

        Args:
            reports: Per-worker and run-level values, in time order.
        """

    @abstractmethod
    def end(self, outcome: Mapping[str, Any]) -> None:
        """Record the run's outcome and close the sink. Not called if an earlier method of this sink raised.

        Args:
            outcome: Includes `reason`, `exit_code`, `seconds`, `clocks` and `restarts`.
        """


def by_worker(report: MetricReport) -> str:
    """Return a metric name that includes the rank, such as `loss/worker_0`. Run-level names are unchanged."""
    return report.name if report.rank == RUN_RANK else f"{report.name}/worker_{report.rank}"
