"""The Spark backend: a barrier stage with one task per worker."""

from __future__ import annotations

import os
import secrets
import sys
import threading
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ps.errors import ConfigError
from ps.launch.engines.base import BackendRequest, check_reachable, parse_engine_args
from ps.launch.engines.stdio_tunnel_agent import run_tunnel_agent
from ps.launch.engines.stdio_tunnel_server import TunnelServer

FLAG = "--on spark"
URL_SCHEME = "spark://"
START_TIMEOUT_S = 300.0  # for the tasks to connect, which includes starting executors and computing a DataFrame
EXIT_S = 5.0  # for the tasks to end, before and again after their job is cancelled
# Fail quickly if there are too few cores. By default, Spark checks 40 times, 15 s apart.
SLOT_CHECK = "spark.scheduler.barrier.maxConcurrentTasksCheck"
SETTINGS = {f"{SLOT_CHECK}.interval": "1s", f"{SLOT_CHECK}.maxFailures": "20", "spark.ui.showConsoleProgress": "false"}


def describe_plan(request: BackendRequest) -> str:
    """Describe the barrier stage for `--dry-run`. Raise ConfigError if `--engine-args` is invalid."""
    flags = _parse_flags(request)
    return f"a barrier stage on {flags['master'] or 'the master of spark-defaults.conf'}: {request.workers} tasks"


def _parse_flags(request: BackendRequest) -> dict[str, Any]:
    return parse_engine_args(request.args, {"master": "", "conf": list[str]()})


def run_task(credentials: str, batches: Iterable[Any]) -> Iterator[Any]:
    """Run one Spark task: write its Arrow `batches` to a file, then host a tunnel agent until the run ends."""
    from pyspark import BarrierTaskContext

    env = {"PYTHONPATH": os.pathsep.join(path for path in sys.path if path)}  # includes files shipped with the job
    with TemporaryDirectory(prefix="ps-") as folder:
        if (first := next(iter(batches := iter(batches)), None)) is not None:
            import pyarrow as pa

            env["PS_PARTITION"] = path = str(Path(folder, "partition.arrow"))
            with pa.OSFile(path, "wb") as file, pa.ipc.new_file(file, first.schema) as writer:
                for batch in chain([first], batches):
                    writer.write_batch(batch)
        run_tunnel_agent(credentials, BarrierTaskContext.get().partitionId(), **env)
    return iter(())


class Spark:
    """A backend that runs processes in Spark barrier tasks.

    Accepts these `--engine-args`: --master, and any number of --conf NAME=VALUE. If a DataFrame is passed as `frame`,
    its rows are partitioned among the workers and the caller's Spark session is left running.
    """

    def __init__(self, request: BackendRequest, frame: Any = None) -> None:
        self._frame = frame
        flags = _parse_flags(request)
        try:
            from pyspark.sql import SparkSession
        except ImportError:
            raise ConfigError(f"{FLAG}: PySpark is not installed. Run: pip install pyspark") from None
        if flags["master"].startswith(URL_SCHEME) and "," not in flags["master"]:
            check_reachable(FLAG, flags["master"].removeprefix(URL_SCHEME))
        builder: Any = SparkSession.builder.appName("ps")
        for name, value in SETTINGS.items():
            builder = builder.config(name, value)
        for setting in flags["conf"]:
            name, _, value = setting.partition("=")
            builder = builder.config(name, value)
        try:
            self._session = (builder.master(flags["master"]) if flags["master"] else builder).getOrCreate()
        except Exception as error:  # raised by the JVM
            raise ConfigError(f"{FLAG}: Cannot start a Spark session: {str(error).strip().splitlines()[0]}") from None
        if frame is None:
            self._session.sparkContext.setLogLevel("OFF")  # the launcher reports failures itself
        self._tunnel = TunnelServer()
        self._error, self._job_group = "", f"ps-{secrets.token_hex(8)}"
        self._thread = threading.Thread(target=self._run, args=(request.workers,), name="ps spark", daemon=True)
        self._thread.start()
        try:
            self.hosts = self._tunnel.wait(request.workers, FLAG, lambda: self._error, START_TIMEOUT_S)
        except BaseException:
            self.close()
            raise

    def _run(self, workers: int) -> None:
        credentials = self._tunnel.credentials
        try:
            self._session.sparkContext.setJobGroup(self._job_group, "ps", interruptOnCancel=True)  # for this thread
            if self._frame is None:
                numbers = self._session.sparkContext.parallelize(range(workers), workers)
                numbers.barrier().mapPartitions(lambda partition: run_task(credentials, [])).collect()
            else:  # each worker reads its task's partition from a file
                partitioned = self._frame.repartition(workers)
                partitioned.mapInArrow(
                    lambda batches: run_task(credentials, batches), "nothing long", barrier=True
                ).collect()
            self._error = "The tasks have ended. Check that the executors can reach this machine."
        except Exception as error:  # raised by the JVM, whose message is on the line that starts with ": "
            lines = str(error).splitlines()
            self._error = next((line for line in lines if line.startswith(": ")), lines[0]).removeprefix(": ")

    def command(self, host: str) -> list[str]:
        return self._tunnel.command(host)

    def close(self) -> None:
        self._tunnel.close()
        if self._frame is None:
            self._session.stop()
        else:
            self._thread.join(EXIT_S)
            self._session.sparkContext.cancelJobGroup(self._job_group)  # it may still wait for executors or its input
        self._thread.join(EXIT_S)
