"""Checks of the Python version, the required packages and the native kernels."""

from __future__ import annotations

import os
import platform
import re
import sys
import time
from collections.abc import Iterator
from importlib import metadata

import ps
from ps.doctor.finding import Finding, ok, problem, warning

MIN_PYTHON = (3, 11)
BENCHMARK_ELEMENTS = 1 << 18  # size of the timed Adam step
MIN_LIBZMQ = "4.3"  # the first version that reports successful handshakes
# Minimum versions. A test keeps them in sync with pyproject.toml.
MIN_VERSIONS = {"numpy": "1.26", "pyzmq": "25", "grpcio": "1.60", "protobuf": "4.21", "msgpack": "1.0"}


def check_python() -> Iterator[Finding]:
    """Check the Python version and report the ps version."""
    detail = f"{platform.python_version()} at {sys.executable}, ps {ps.__version__}"
    min_version = ".".join(map(str, MIN_PYTHON))
    if sys.version_info >= MIN_PYTHON:
        yield ok("Python", detail)
    else:
        yield problem("Python", detail, f"install Python {min_version} or newer")


def check_packages() -> Iterator[Finding]:
    """Check the installed version of each required package and of the libzmq bundled with pyzmq."""
    for name, min_version in MIN_VERSIONS.items():
        try:
            version = metadata.version(name)
        except metadata.PackageNotFoundError:
            yield problem(name, "not installed", f"pip install '{name}>={min_version}'")
        else:
            yield check_version(name, version, min_version)
    import zmq

    yield check_version("libzmq", zmq.zmq_version(), MIN_LIBZMQ)


def check_version(name: str, version: str, min_version: str) -> Finding:
    """Check that a package's version is at least `min_version`."""
    if parse_version(version) >= parse_version(min_version):
        return ok(name, version)
    wheel = "pyzmq, built against a newer libzmq" if name == "libzmq" else f"'{name}>={min_version}'"
    return problem(name, f"{version}, expected {min_version} or newer", f"pip install --upgrade {wheel}")


def parse_version(version: str) -> tuple[int, ...]:
    """Parse the leading numeric components of a version: `1.60.0rc1` -> (1, 60, 0)."""
    match = re.match(r"\d+(\.\d+)*", version)
    return tuple(int(part) for part in match[0].split(".")) if match else ()


def check_kernels() -> Iterator[Finding]:
    """Report whether native kernels or the NumPy fallback are in use, and time an Adam step."""
    import numpy as np  # imported lazily because NumPy itself may be broken

    from ps.kernels import adam
    from ps.kernels.dispatch import ACTIVE_BACKEND, NUMPY_BACKEND

    w, grad, mean, mean_square = (np.ones(BENCHMARK_ELEMENTS, np.float32) for _ in range(4))
    seconds = []
    for _ in range(5):
        start = time.perf_counter()
        adam(w, grad, mean, mean_square, w, 0.1, 0.0, False, 0.9, 0.999, 1e-8, 0.1, 0.001)
        seconds.append(time.perf_counter() - start)
    speed = f"an Adam step takes {1e9 * min(seconds) / BENCHMARK_ELEMENTS:.2f} ns per parameter"
    yield kernel_finding(ACTIVE_BACKEND, ACTIVE_BACKEND == NUMPY_BACKEND, os.environ.get("PS_KERNELS"), speed)


def kernel_finding(name: str, is_fallback: bool, requested: str | None, speed: str) -> Finding:
    """Return the finding for the active kernel backend. `requested` is the value of PS_KERNELS."""
    if not is_fallback:
        return ok("kernels", f"native ({name}): {speed}")
    detail = f"NumPy fallback: {speed}; native kernels give the same results about 5x faster (more for codecs)"
    build = "install a C++20 compiler and Python's headers (g++ python3-dev), then reinstall this package"
    remedy = f"PS_KERNELS={requested} selects the fallback: unset it" if requested else build
    return warning("kernels", detail, remedy)
