"""Tests that the `psctl` entry point stays quick to import."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[3]


def test_entry_point_imports_no_heavy_dependencies() -> None:
    code = "import sys; import ps.cli.main; print(*sorted({'numpy', 'pydantic', 'rich', 'grpc'} & set(sys.modules)))"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=CHECKOUT, timeout=60)
    assert (result.stdout, result.stderr) == ("\n", "")
