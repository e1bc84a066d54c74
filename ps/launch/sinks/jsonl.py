"""The JSON Lines sink: writes the config, every metric value and the outcome to `run.jsonl`."""

from __future__ import annotations

import platform
import time
from collections.abc import Iterable, Mapping
from io import FileIO
from typing import Any

from ps.launch.sinks.base import Sink, Started
from ps.launch.stop_rules import RUN_RANK, MetricReport
from ps.strict_json import json_text


class JsonLines(Sink):
    """A sink that appends to `run.jsonl` without buffering, so that the file can be followed live."""

    def __init__(self) -> None:
        self._file: FileIO | None = None

    def start(self, run: Started) -> None:
        import numpy as np

        import ps

        if run.folder is not None:  # otherwise the launcher has already warned
            self._file = (run.folder / "run.jsonl").open("ab", buffering=0)
        versions = {"ps": ps.__version__, "python": platform.python_version(), "numpy": np.__version__}
        timestamp = time.strftime("%Y-%m-%dT%H:%M:%S%z", time.localtime(run.began))
        job = {"script": run.script, "args": list(run.args), "config": run.config}
        self._write({"event": "start", "at": timestamp, **job, **versions})

    def submitted(self, script: str, args: tuple[str, ...], by: str) -> None:
        self._write({"event": "submitted", "script": script, "args": list(args), "by": by})

    def logged(self, reports: Iterable[MetricReport]) -> None:
        for seconds, rank, clock, name, value in reports:
            worker = None if rank == RUN_RANK else rank
            self._write({"time": round(seconds, 3), "rank": worker, "clock": clock, "name": name, "value": value})

    def end(self, outcome: Mapping[str, Any]) -> None:
        self._write({"event": "end", **outcome})
        if self._file is not None:
            self._file.close()

    def _write(self, row: Mapping[str, Any]) -> None:
        data = json_text(row).encode() + b"\n"
        try:
            while self._file is not None and data:
                data = data[self._file.write(data) :]
        except OSError:
            assert self._file is not None
            self._file.close()
            raise
