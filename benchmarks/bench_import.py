"""The time to `import ps` in a new interpreter, compared with importing only NumPy."""

from __future__ import annotations

import subprocess
import sys

from benchmarks.harness import FOLDER, Bench, checksum


def run_python(code: str) -> str:
    """Run `code` in a new interpreter that imports from this checkout, and return its output."""
    return subprocess.run(
        [sys.executable, "-c", code], cwd=FOLDER.parent, check=True, capture_output=True, text=True
    ).stdout


def bench_numpy(bench: Bench) -> None:
    with bench.timed(events=1):
        run_python("import numpy")
    bench.check(checksum(b"numpy"))


def bench_ps(bench: Bench) -> None:
    loaded = run_python("import sys, ps; print(sorted(name for name in sys.modules if name.partition('.')[0] == 'ps'))")
    with bench.timed(events=1):
        run_python("import ps")
    bench.check(checksum(loaded.encode()))
