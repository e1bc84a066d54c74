"""`import ps` loads few modules, and the wheel contains the whole package. Import time is benchmarked elsewhere."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from collections.abc import Iterable
from pathlib import Path

import pytest

from ps.kernels import dispatch

CHECKOUT = Path(__file__).resolve().parents[2]

HEAVY = {  # too slow to load in every script and process
    "torch", "jax", "grpc", "zmq", "pydantic", "asyncio", "matplotlib", "rich", "sklearn", "multiprocessing",
}  # fmt: skip
LIGHT = {  # everything that `import ps` may load in addition to NumPy; extend with care
    "ps", "ml_dtypes", "msgpack", "cython_runtime",
    "abc", "array", "atexit", "bisect", "collections", "concurrent", "contextlib", "copy", "dataclasses", "enum",
    "functools", "hashlib", "heapq", "importlib", "inspect", "itertools", "json", "logging", "math", "operator", "os",
    "pathlib", "queue", "random", "re", "string", "struct", "textwrap", "threading", "time", "traceback", "types",
    "typing", "uuid", "weakref", "zlib",
    "errno", "fnmatch", "ipaddress", "ntpath", "urllib",  # imported by pathlib
}  # fmt: skip


def modules_after(code: str) -> set[str]:
    """Run `code` in a new interpreter and return the loaded modules."""
    script = f"{code}\nimport sys\nloaded = sorted(sys.modules)\nimport json\nprint(json.dumps(loaded))"
    process = subprocess.run([sys.executable, "-c", script], cwd=CHECKOUT, capture_output=True, text=True, timeout=60)
    assert process.returncode == 0, process.stderr
    return set(json.loads(process.stdout))


@pytest.fixture(scope="module")
def imported() -> set[str]:
    """Return the top-level modules that `import ps` adds to NumPy's, ignoring C extensions such as `_queue`."""
    names = {name.partition(".")[0] for name in modules_after("import ps") - modules_after("import numpy")}
    return {name for name in names if not name.startswith("_")}


def test_import_loads_no_heavy_modules(imported: set[str]) -> None:
    assert not imported & HEAVY


def test_import_loads_only_allowed_modules(imported: set[str]) -> None:
    assert imported <= LIGHT


def test_framework_is_imported_on_attribute_access() -> None:
    assert "torch" in modules_after("import ps; ps.torch.DistributedOptimizer")


def build_wheel(folder: Path, env: dict[str, str]) -> zipfile.ZipFile:
    """Build a wheel offline in `folder`. A debug build takes half the time of an optimized one."""
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--quiet"]
    build = [*pip, "--no-deps", "--no-index", "--no-build-isolation", "--wheel-dir", str(folder), str(CHECKOUT)]
    env = env | {"SKBUILD_CMAKE_BUILD_TYPE": "Debug"}
    process = subprocess.run(build, capture_output=True, text=True, timeout=100, env=env)
    assert process.returncode == 0, process.stderr
    (wheel,) = folder.glob("*.whl")
    return zipfile.ZipFile(wheel)


def native_modules(names: Iterable[str]) -> list[str]:
    return [name for name in names if name.startswith("ps/kernels/_native") and name.endswith(".so")]


def test_wheel_built_without_compiler_is_complete_and_importable(tmp_path: Path) -> None:
    tools = tmp_path / "bin"
    tools.mkdir()
    for tool in ("cmake", "make", "ninja"):
        if executable := shutil.which(tool, path=os.pathsep.join([sysconfig.get_path("scripts"), os.environ["PATH"]])):
            (tools / tool).symlink_to(executable)
    env = {name: value for name, value in os.environ.items() if name not in ("CC", "CXX", "CMAKE_ARGS")}
    with build_wheel(tmp_path, env | {"PATH": str(tools)}) as archive:
        names = archive.namelist()
        archive.extractall(tmp_path / "site")
    shipped = {name for name in names if name.startswith("ps/")}
    sources = [path for path in CHECKOUT.glob("ps/**/*") if path.suffix in (".py", ".pyi", ".typed", ".html", ".md")]
    assert "ps/py.typed" in shipped
    assert shipped >= {path.relative_to(CHECKOUT).as_posix() for path in sources}
    assert native_modules(names) == []
    # -S: the development install would put this checkout first.
    path = [str(tmp_path / "site"), sysconfig.get_path("purelib"), sysconfig.get_path("platlib")]
    script = f"import sys; sys.path[:0] = {path!r}; import ps; print(*ps.__path__)"
    process = subprocess.run([sys.executable, "-I", "-S", "-c", script], capture_output=True, text=True, timeout=60)
    assert process.returncode == 0, process.stderr
    assert process.stdout.strip() == str(tmp_path / "site" / "ps")


@pytest.mark.soak  # `make native` compiles and installs the same target before any test
def test_wheel_contains_native_module(tmp_path: Path) -> None:
    if dispatch._native is None:
        pytest.skip("The native module is not built. Install g++ and python3-dev.")
    with build_wheel(tmp_path, dict(os.environ)) as archive:
        assert len(native_modules(archive.namelist())) == 1
