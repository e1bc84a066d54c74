"""Import-time dependencies of the control plane."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[3]


def test_handshake_module_does_not_import_grpc() -> None:
    script = "import sys, ps.control.handshake; print(sorted({m.partition('.')[0] for m in sys.modules}))"
    result = subprocess.run([sys.executable, "-c", script], cwd=CHECKOUT, capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr
    assert "'ps'" in result.stdout and "'grpc'" not in result.stdout and "'google'" not in result.stdout
