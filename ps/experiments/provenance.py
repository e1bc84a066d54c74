"""Capture of the software versions, hardware and git commit that a sweep ran on."""

from __future__ import annotations

import os
import platform
import subprocess
import time
from importlib import metadata
from pathlib import Path
from typing import Any

import ps
from ps.kernels import dispatch

_PACKAGES = ("numpy", "pyzmq", "torch", "jax", "pyarrow")
GIT_TIMEOUT_S = 5.0


def describe_environment(folder: Path) -> dict[str, Any]:
    """Describe this machine as a JSON-serializable dict, including the git commit of `folder` if it has one."""
    return {
        "ps": ps.__version__,
        "kernels": dispatch.ACTIVE_BACKEND,
        "python": platform.python_version(),
        "packages": {name: version for name in _PACKAGES if (version := _version(name)) is not None},
        "machine": platform.node(),
        "processor": cpu_model(),
        "cores": len(os.sched_getaffinity(0)),
        "system": platform.platform(),
        "commit": run_git(folder, "rev-parse", "HEAD"),
        "changed": bool(run_git(folder, "status", "--porcelain")),
        "began": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
    }


def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def cpu_model() -> str:
    """Return the CPU model name, or the architecture if the kernel does not report one."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.processor()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), platform.machine())


def run_git(folder: Path, *args: str) -> str:
    """Run git in `folder` and return its output, or "" if git is missing or fails."""
    try:
        result = subprocess.run(
            ["git", "-C", str(folder), *args], capture_output=True, text=True, timeout=GIT_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return result.stdout.strip() if result.returncode == 0 else ""
