"""SIGTERM to a worker and its data loader processes, as Slurm sends it."""

import subprocess
import sys

from tests.integration.processes.helpers import environment

SCRIPT = """
import os, signal, subprocess, torch, ps
from ps.cluster.worker_sigterm import SigtermHandler

signal.signal(signal.SIGTERM, SigtermHandler(None, None))
batches = iter(torch.utils.data.DataLoader(range(20), num_workers=1))
[loader] = batches._workers
next(batches)
subprocess.run(["sh", "-c", f"kill -TERM {loader.pid}"], check=True)
print(sum(int(next(batches)) for _ in range(10)))
loader.terminate()
loader.join(60)
print(loader.exitcode)
"""


def test_loader_process_survives_the_schedulers_signal_and_obeys_its_parents():
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], capture_output=True, text=True, env=environment(), timeout=240
    )
    assert done.stdout.split() == ["55", "0"], done.stderr
