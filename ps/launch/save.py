"""Export of a running cluster's parameters to a safetensors file, which implements `--save`.

Run as `python -m ps.launch.save FILE`. PS_CONTROLLER and PS_JOB identify the cluster.
"""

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
from ps.launch.process.server_stop_signals import SIGNALS

if TYPE_CHECKING:
    from ps.types import Array


FINISH_CLOCK_S = 2.0  # time that workers of an interrupted job get to finish their clock before saving starts


def check_output_path(path: str, flag: str = "--save") -> None:
    """Raise ConfigError if `path` cannot be written, so that a bad path fails before training instead of after."""
    target = Path(path)
    if target.is_dir():
        raise ConfigError(f"{flag}: expected a file to write, got the folder {path!r}")
    if not os.access(target.absolute().parent, os.W_OK | os.X_OK):
        raise ConfigError(f"{flag}: expected a file in a folder that exists and is writable, got {path!r}")


def save_command(path: str) -> list[str]:
    """Return the command line of the save process, which must run with the cluster's environment."""
    return [sys.executable, "-P", "-m", "ps.launch.save", path]


def describe_missing_peers(status: Mapping[str, Any]) -> str:
    """Name the processes that must still join before any parameters can exist, or return "" if there are none."""
    absent = [f"server {server['shard']}" for server in status["servers"] if server["state"] == "expected"]
    no_workers = all(worker["state"] == "expected" for worker in status["workers"])
    return ", ".join(absent) or ("any worker" if no_workers else "")


def partial_file(path: Path, pid: int) -> Path:
    """Return the temporary file that process `pid` writes before renaming it to `path`."""
    return path.with_name(f".{path.name}.{pid}.part")


def save_parameters(path: Path) -> None:
    """Read the whole model and all tables from the cluster named by the environment and write them to `path`.

    Raises:
        Error: Connecting or pulling failed.
        OSError: The file could not be written.
    """
    from ps.tables.id_hashing import export_names  # imported lazily: loads NumPy

    with ps.connect(role="reader") as reader:
        values = reader.state_dict()
        for name in reader.tables:
            values |= zip(export_names(name), reader.table(name), strict=True)
        write_safetensors(values, path)


def write_safetensors(values: Mapping[str, Array], path: Path) -> None:
    """Write arrays to a safetensors file atomically, so that a crash leaves either the old file or the new one."""
    import numpy as np  # imported lazily: the launcher also imports this module

    from ps.checkpoint.safetensors_format import encode_safetensors, lazy_tensors

    contents = lazy_tensors({name: np.asarray(value) for name, value in values.items()})
    try:
        with atomic_write(path, partial_file(path, os.getpid())) as file:
            file.writelines(encode_safetensors(contents, {"format": "pt", "writer": f"ps {ps.__version__}"}))
    except OSError as error:  # a full disk, among others
        raise OSError(f"{path}: {error.strerror or error}") from None


if __name__ == "__main__":
    for number in SIGNALS:  # the launcher handles these signals and cancels saving with SIGKILL
        signal.signal(number, signal.SIG_IGN)
    try:
        save_parameters(Path(sys.argv[1]))
    except (Error, OSError) as error:
        sys.exit(f"save: {error}")
