"""Writes a cluster's values to a safetensors file: `python -m ps.launch.save FILE`, PS_* naming the cluster."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ps
from ps.atomic_file import atomic_write
from ps.errors import ConfigError, Error
from ps.launch.process.signals import SIGNALS

if TYPE_CHECKING:
    from ps.types import Array


FINISH_S = 2.0  # workers of an interrupted job may finish their clock for so long before the values are saved


def check_target(path: str, flag: str = "--save") -> None:
    """Found before the run, not after hours of it. Raises: ConfigError naming the flag."""
    target = Path(path)
    if target.is_dir():
        raise ConfigError(f"{flag}: expected a file to write, got the folder {path!r}")
    if not os.access(target.absolute().parent, os.W_OK | os.X_OK):
        raise ConfigError(f"{flag}: expected a file in a folder that exists and is writable, got {path!r}")


def save_command(path: str) -> list[str]:
    """The process that does it, in the environment of the cluster."""
    return [sys.executable, "-P", "-m", "ps.launch.save", path]


def without_values(status: Mapping[str, Any]) -> str:
    """Whom a job lacks that had to come before there could be any values; empty: nobody."""
    absent = [f"server {one['shard']}" for one in status["servers"] if one["state"] == "expected"]
    nobody = all(one["state"] == "expected" for one in status["workers"])
    return ", ".join(absent) or ("any worker" if nobody else "")


def partial_file(path: Path, pid: int) -> Path:
    """What this process writes before it is whole."""
    return path.with_name(f".{path.name}.{pid}.part")


def save_values(path: Path) -> None:
    """The current values of the cluster that PS_CONTROLLER and PS_JOB name.

    Raises: what `ps.connect` and `pull` raise, OSError.
    """
    from ps.tables.keys import names_in_files  # late: it brings NumPy

    with ps.connect(role="reader") as reader:
        values = reader.pull()
        for name in reader.tables:
            values |= zip(names_in_files(name), reader.table(name), strict=True)
        write_safetensors(values, path)


def write_safetensors(values: Mapping[str, Array], path: Path) -> None:
    """All or nothing: a reader of `path` sees the old file or the new one, even after a crash. Raises: OSError."""
    import numpy as np  # late: who starts this process imports the file, too

    from ps.checkpoint.tensors import contents_of, packed

    contents = contents_of({name: np.asarray(value) for name, value in values.items()})
    try:
        with atomic_write(path, partial_file(path, os.getpid())) as file:
            file.writelines(packed(contents, {"format": "pt", "writer": f"ps {ps.__version__}"}))
    except OSError as error:  # a full disk, among others
        raise OSError(f"{path}: {error.strerror or error}") from None


if __name__ == "__main__":
    for number in SIGNALS:  # they are for who has started it, who ends it by SIGKILL
        signal.signal(number, signal.SIG_IGN)
    try:
        save_values(Path(sys.argv[1]))
    except (Error, OSError) as error:
        sys.exit(f"save: {error}")
