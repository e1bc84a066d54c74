"""A cluster of Spark: a barrier stage with a task for each worker."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ps.errors import ConfigError
from ps.launch.engines.base import Asked, check_reached, flags_of
from ps.launch.engines.tunnel_agent import stay
from ps.launch.engines.tunnel_server import Slots

FLAG = "--on spark"
SPARK = "spark://"
# A stage that finds too few cores is refused after 40 looks, 15 s apart, unless told otherwise.
LOOKS = "spark.scheduler.barrier.maxConcurrentTasksCheck"
SETTINGS = {f"{LOOKS}.interval": "1s", f"{LOOKS}.maxFailures": "20", "spark.ui.showConsoleProgress": "false"}


def planned(asked: Asked) -> str:
    """What would be asked for, in words. Raises: ConfigError."""
    given = _flags(asked)
    return f"a barrier stage on {given['master'] or 'the master of spark-defaults.conf'}: {asked.workers} tasks"


def _flags(asked: Asked) -> dict[str, Any]:
    return flags_of(asked.args, {"master": "", "conf": list[str]()})


def task(told: str, batches: Iterable[Any]) -> Iterator[Any]:
    """What Spark runs in each task, until the run is over. batches: the task's part of the data, as Arrow has it."""
    from pyspark import BarrierTaskContext

    env = {"PYTHONPATH": os.pathsep.join(path for path in sys.path if path)}  # it has what was sent with the job
    with TemporaryDirectory(prefix="ps-") as folder:
        if (first := next(iter(batches := iter(batches)), None)) is not None:
            import pyarrow as pa

            env["PS_PARTITION"] = path = str(Path(folder, "partition.arrow"))
            with pa.OSFile(path, "wb") as file, pa.ipc.new_file(file, first.schema) as writer:
                for batch in chain([first], batches):
                    writer.write_batch(batch)
        stay(told, BarrierTaskContext.get().partitionId(), **env)
    return iter(())


class Spark:
    """args: --master, and --conf NAME=VALUE as often as is needed.

    frame: a DataFrame whose rows the tasks share out; its session is its owner's.
    """

    def __init__(self, asked: Asked, frame: Any = None) -> None:
        self._frame = frame
        given = _flags(asked)
        try:
            from pyspark.sql import SparkSession
        except ImportError:
            raise ConfigError(f"{FLAG}: expected the package pyspark, got none; pip install pyspark") from None
        if given["master"].startswith(SPARK) and "," not in given["master"]:
            check_reached(FLAG, given["master"].removeprefix(SPARK))
        builder: Any = SparkSession.builder.appName("ps")
        for name, value in SETTINGS.items():
            builder = builder.config(name, value)
        for setting in given["conf"]:
            name, _, value = setting.partition("=")
            builder = builder.config(name, value)
        try:
            self._session = (builder.master(given["master"]) if given["master"] else builder).getOrCreate()
        except Exception as error:  # of the Java side
            raise ConfigError(f"{FLAG}: expected a cluster, got: {str(error).strip().splitlines()[0]}") from None
        if frame is None:
            self._session.sparkContext.setLogLevel("OFF")  # what matters is said here
        self._slots = Slots()
        self._failed = ""
        self._thread = threading.Thread(target=self._run, args=(asked.workers,), name="ps spark", daemon=True)
        self._thread.start()
        try:
            self.hosts = self._slots.wait(asked.workers, FLAG, lambda: self._failed)
        except ConfigError:
            self.close()
            raise

    def _run(self, workers: int) -> None:
        told = self._slots.told
        try:
            if self._frame is None:
                numbers = self._session.sparkContext.parallelize(range(workers), workers)
                numbers.barrier().mapPartitions(lambda partition: task(told, [])).collect()
            else:  # each task has a part of the data, which its worker finds in a file
                parts = self._frame.repartition(workers)
                parts.mapInArrow(lambda batches: task(told, batches), "nothing long", barrier=True).collect()
        except Exception as error:  # of the Java side; its words follow a colon
            lines = str(error).splitlines()
            self._failed = next((line for line in lines if line.startswith(": ")), lines[0]).removeprefix(": ")

    def command(self, host: str) -> list[str]:
        return self._slots.command(host)

    def close(self) -> None:
        self._slots.close()
        if self._frame is None:
            self._session.stop()
        self._thread.join()
