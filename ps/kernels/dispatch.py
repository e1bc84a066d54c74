"""Kernel selection: the native module if it is built, otherwise the bitwise identical NumPy reference.

Set `PS_KERNELS` to force `numpy` (alias: `twin`) or a native target: `avx512`, `avx2` or `portable`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, TypeVar

from ps.errors import ConfigError

F = TypeVar("F", bound=Callable[..., Any])
NUMPY_BACKEND = "twin"  # value of `ACTIVE_BACKEND` for NumPy, which appears in stored sweep and benchmark results


def _native_module() -> Any:
    """Import the native extension, or return None if the package was installed without it."""
    try:
        import ps.kernels._native as native
    except ImportError:
        return None
    return native


_native = _native_module()


def available() -> tuple[str, ...]:
    """Return the kernel backends that this machine supports, fastest first."""
    return (*(_native.available() if _native is not None else ()), NUMPY_BACKEND)


def _choose() -> str:
    name = os.environ.get("PS_KERNELS") or available()[0]
    if name in ("numpy", NUMPY_BACKEND):
        return NUMPY_BACKEND
    if name not in available():
        choices = ", ".join("numpy" if backend == NUMPY_BACKEND else backend for backend in available())
        raise ConfigError(f"PS_KERNELS: expected one of {choices} on this machine, got {name!r}")
    _native.use(name)
    return name


ACTIVE_BACKEND = _choose()


def kernel(reference: F, native_name: str = "") -> F:
    """Return the selected implementation of a kernel: the native one, by default of that name, or `reference`."""
    if ACTIVE_BACKEND == NUMPY_BACKEND:
        return reference
    name = native_name or reference.__name__
    try:
        native: F = getattr(_native, name)
    except AttributeError:
        raise ImportError(
            f"ps.kernels._native is out of date: it has no {name}. Rebuild it with `make native`, "
            "or set PS_KERNELS=numpy."
        ) from None
    return native
