"""Pretrained models, trained by real processes and interrupted three times, match their undisturbed runs.

The models are downloaded from the Hugging Face Hub.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from functools import cache
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.acceptance import oracle, real_models
from tests.acceptance.real_models import CLOCKS, EPOCHS, TASKS, read_journal

pytestmark = pytest.mark.acceptance

PSCTL = str(Path(sys.executable).with_name("psctl"))
CHECKOUT = Path(__file__).resolve().parents[2]
WAIT_MAX_S = 400.0
SEEDS = 3


class RealJob:
    """One `psctl run` command with its working directory, which can be launched repeatedly."""

    def __init__(self, task, folder, data_dir, seed=0):
        self.task, self.folder, self.seed = task, folder, seed
        path = os.pathsep.join(filter(None, [str(CHECKOUT), os.environ.get("PYTHONPATH")]))
        self._env = {**os.environ, "PS_DATA": str(data_dir), "PYTHONPATH": path}
        folder.mkdir()

    @contextlib.contextmanager
    def launch(self, workers, *flags):
        """Start the job with the same combined batch for any number of workers, and kill what is left of it on exit."""
        batch = TASKS[self.task].EXAMPLES * EPOCHS // CLOCKS // workers
        options = ["--workers", workers, "--servers", 1, "--seed", self.seed, "--save", "saved.safetensors", *flags]
        command = [PSCTL, "run", *map(str, options), real_models.__file__, self.task, str(batch)]
        with (self.folder / "log").open("a") as log:
            run = subprocess.Popen(command, cwd=self.folder, env=self._env, stdout=log, stderr=log, process_group=0)
        try:
            yield run
        finally:
            if run.poll() is None:
                os.killpg(run.pid, signal.SIGKILL)
            run.wait(WAIT_MAX_S)

    @property
    def log(self):
        return (self.folder / "log").read_text()[-6000:]

    def hold_at(self, *clocks):
        for clock in clocks:
            (self.folder / f"hold-{clock}").touch()

    @contextlib.contextmanager
    def paused(self, run, clock):
        """Wait until rank 0 pauses at a held clock, yield its process id, and let it continue."""
        reached, deadline = self.folder / f"reached-{clock}", time.monotonic() + WAIT_MAX_S
        while not reached.exists():
            assert run.poll() is None and time.monotonic() < deadline, f"clock {clock} was not reached:\n{self.log}"
            time.sleep(0.05)
        yield int(reached.read_text())
        (self.folder / f"hold-{clock}").unlink()

    def finish(self, workers, *flags):
        with self.launch(workers, *flags) as run:
            assert run.wait(WAIT_MAX_S) == 0, self.log

    def outcome(self, model):
        saved = load_file(self.folder / "saved.safetensors")
        model.load_state_dict(saved, strict=True)
        values = {name: tensor.numpy() for name, tensor in saved.items()}
        return oracle.Outcome(values, read_journal(self.folder), evaluate(model))


def evaluate(model):
    with torch.no_grad():
        return model.eval().error(torch.arange(model.EXAMPLES)).item()


def interrupt_three_times(job):
    flags = ["--checkpoint-dir", "checkpoints", "--checkpoint-every", "4clocks", "--max-restarts", 1]
    job.hold_at(3, 9, 17)  # a script that ignores `should_stop` trains on after its final checkpoint
    with job.launch(2, *flags) as run:
        with job.paused(run, 3) as rank_0:
            os.kill(rank_0, signal.SIGKILL)  # a crash before the first checkpoint; the launcher restarts the worker
        with job.paused(run, 9):
            run.terminate()  # a preemption with notice
        run.wait(WAIT_MAX_S)
    (job.folder / "reached-17").unlink(missing_ok=True)
    with job.launch(2, *flags, "--resume", "must") as run, job.paused(run, 17):
        os.killpg(run.pid, signal.SIGKILL)  # a power cut, after which only one machine returns
    job.finish(1, *flags, "--resume", "must")


@pytest.mark.parametrize("task", TASKS)
def test_interrupted_fine_tuning_matches_undisturbed_run(task, data_dir, tmp_path, monkeypatch):
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)  # its monitor thread would outlive the test
    if not (data_dir / TASKS[task].DATA).exists():
        pytest.skip(f"{TASKS[task].DATA} is not in {data_dir}. Run `make data`.")
    torch.manual_seed(0)
    model = TASKS[task](data_dir)
    untrained_loss = evaluate(model)

    @cache
    def undisturbed(seed):
        job = RealJob(task, tmp_path / f"seed-{seed}", data_dir, seed)
        job.finish(2)
        return job.outcome(model)

    reference = undisturbed(0)
    assert reference.loss < 0.9 * untrained_loss
    assert not list(oracle.check_counts(reference.counts(model.EXAMPLES), EPOCHS))

    job = RealJob(task, tmp_path / "interrupted", data_dir)
    interrupt_three_times(job)
    got = job.outcome(model)
    counters = {name: value for name, value in reference.saved.items() if value.ndim == 0}
    problems = [
        *oracle.check_counts(got.counts(model.EXAMPLES), EPOCHS),
        *oracle.check_schedule(got, reference),
        *oracle.check_bitwise("the saved model", {name: got.saved[name] for name in counters}, counters),
        *oracle.check_loss(got.loss, untrained_loss, lambda seed: undisturbed(seed).loss, SEEDS),
    ]
    assert not problems, "\n".join([*problems, job.log])

    export = [PSCTL, "checkpoints", "checkpoints", "--export", "exported.safetensors"]
    subprocess.run(export, cwd=job.folder, check=True, timeout=WAIT_MAX_S)
    model.load_state_dict(load_file(job.folder / "exported.safetensors"), strict=True)
    assert evaluate(model) < untrained_loss
