"""Models on an accelerator, emulated by a PrivateUse1 backend, compared with plain PyTorch on the CPU."""

import subprocess
import sys
from pathlib import Path


def test_training_on_a_device_matches_the_cpu_and_copies_the_model_once_per_step():
    checks = "direct_writes", "drop_in", "copies"
    command = [sys.executable, "-m", "tests.pytorch.device_script", *checks]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=Path(__file__).parents[2])
    assert result.returncode == 0, result.stderr
