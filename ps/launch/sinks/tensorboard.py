"""The TensorBoard sink: writes event files to the log directory. View them with `tensorboard --logdir ps-logs`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ps.launch.sinks.base import Sink, Started
from ps.launch.stop_rules import RUN_RANK, MetricReport
from ps.strict_json import json_text


class TensorBoard(Sink):
    """A sink that writes float32 scalars by clock, with one TensorBoard run per worker.

    An additional run named `run` holds run-level metrics, and the config and outcome as text.
    """

    package = "tensorboard"

    def start(self, run: Started) -> None:
        if run.folder is None:
            raise OSError("The run has no log directory.")
        self._folder, self._started_at = run.folder / "tensorboard", run.began
        self._writers: dict[int, Any] = {}  # rank -> EventFileWriter
        self._add_text("config", run.config, 0.0)

    def submitted(self, script: str, args: tuple[str, ...], by: str) -> None:
        self._add_text("submitted", {"script": script, "args": args, "by": by}, 0.0)

    def logged(self, reports: Iterable[MetricReport]) -> None:
        for seconds, rank, clock, name, value in reports:
            self._add(rank, clock, seconds, tag=name, simple_value=value)
        for writer in self._writers.values():
            writer.flush()

    def end(self, outcome: Mapping[str, Any]) -> None:
        self._add_text("outcome", outcome, outcome["seconds"])
        for writer in self._writers.values():
            writer.close()

    def _add_text(self, tag: str, content: Mapping[str, Any], seconds: float) -> None:
        from tensorboard.compat.proto.tensor_pb2 import TensorProto
        from tensorboard.plugins.text.metadata import create_summary_metadata

        markdown = "\n".join(f"    {line}" for line in json_text(dict(content), indent=1).splitlines())
        tensor = TensorProto(dtype="DT_STRING", string_val=[markdown.encode()])
        self._add(RUN_RANK, 0, seconds, tag=tag, metadata=create_summary_metadata(tag, ""), tensor=tensor)
        self._writers[RUN_RANK].flush()

    def _add(self, rank: int, clock: int, seconds: float, **value: Any) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.compat.proto.summary_pb2 import Summary
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        if rank not in self._writers:
            self._writers[rank] = EventFileWriter(str(self._folder / ("run" if rank == RUN_RANK else f"worker_{rank}")))
        summary = Summary(value=[Summary.Value(**value)])
        self._writers[rank].add_event(Event(wall_time=self._started_at + seconds, step=clock, summary=summary))
