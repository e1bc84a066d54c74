"""The acceptance matrix: scripts x consistency models x disturbances, and the verdict on each cell."""

from __future__ import annotations

import contextlib
import io
import itertools
import logging
import tempfile
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from logging.handlers import BufferingHandler
from random import Random
from statistics import median
from typing import Any, NamedTuple

import numpy as np
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ps.errors import ConfigError
from tests.acceptance import oracle
from tests.acceptance.job import DISTURBANCES, KEEP_MEMBERSHIP, KILL_ONE_WORKER, MODELS, STEP_S, Job
from tests.acceptance.journal import record_rates
from tests.acceptance.scripts import SCRIPTS
from tests.acceptance.tasks import EPOCHS, EXAMPLES, UNTRAINED_LOSS, evaluate

# Checkpoints are 4 clocks apart and an epoch has 8, so a job resumes between epochs after clock 10, else within one.
CLOCKS = {0: (), 1: (14,), 2: (10, 15)}
SEEDS = 5
BATCH_MAX, WORKERS_MAX = 6, 4
ROUND_CLOCKS = 5  # of Streaming DiLoCo, including the overlap


class Cell(NamedTuple):
    script: str
    model: str
    disturbances: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.script}-{self.model}-{'+'.join(self.disturbances) or 'undisturbed'}"


class Verdict(NamedTuple):
    """`kind` is ok, reported (an inherent loss that the run reports), wrong, refused (a ConfigError) or error."""

    kind: str
    details: str = ""

    @property
    def is_acceptable(self) -> bool:
        return self.kind in ("ok", "reported")


def all_cells() -> list[Cell]:
    """Return every cell with at most one disturbance, and a pairwise cover of those with two."""
    undisturbed = [Cell(name, model) for name, script in SCRIPTS.items() for model in script.models]
    sequences = [pair for pair in itertools.product(DISTURBANCES, repeat=2) if pair[0] != "rerun" or pair[1] == "rerun"]
    covered, cells = set(), []
    for cell in undisturbed:
        options = [cell._replace(disturbances=pair) for pair in Random(str(cell)).sample(sequences, len(sequences))]
        cells += [cell, *(cell._replace(disturbances=(name,)) for name in DISTURBANCES)]
        cells.append(max(options, key=lambda option: len(_pairs(option) - covered)))
        covered |= _pairs(cells[-1])
    for cell, pair in itertools.product(undisturbed, sequences):  # what one sequence per script and model left out
        if _pairs(option := cell._replace(disturbances=pair)) - covered:
            cells.append(option)
            covered |= _pairs(option)
    return sorted(cells, key=lambda cell: undisturbed.index(cell._replace(disturbances=())))


def _pairs(cell: Cell) -> set[Any]:
    return set(itertools.combinations(enumerate((cell.script, cell.model, *cell.disturbances)), 2))


def sample_cells(seed: int) -> list[Cell]:
    """Return one disturbed cell of each script."""
    rng, cells = Random(seed), [cell for cell in all_cells() if cell.disturbances]
    return [rng.choice([cell for cell in cells if cell.script == name]) for name in SCRIPTS]


@dataclass
class Run(oracle.Outcome):
    workers: dict[int, oracle.Values]  # each worker's final model, and the other modules that its script returned
    chiefs: list[oracle.Values]  # the models of the workers that ended as chief
    summary: list[dict[str, Any]]
    warnings: list[str]


def run_cell(cell: Cell, seed: int = 0) -> Run:
    """Run a cell's job to its end. The cell's name determines how far into a step each disturbance happens."""
    rng = Random(str(cell))
    on_worker_loss = "wait" if "restart" in cell.disturbances and "replace" not in cell.disturbances else "drop"
    with (
        tempfile.TemporaryDirectory() as folder,
        _capture_warnings() as records,
        register_optimizer_step_pre_hook(record_rates),
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.redirect_stderr(io.StringIO()),
        contextlib.closing(Job(SCRIPTS[cell.script], MODELS[cell.model], seed, folder, on_worker_loss)) as job,
    ):
        job.launch("never")
        for name, clock in zip(cell.disturbances, CLOCKS[len(cell.disturbances)], strict=True):
            if cell.disturbances[0] != "rerun":
                job.run_to_clock(clock)
                job.run_for(rng.choice((0.0, 0.01, 0.5)) * STEP_S)  # pushes in flight, acknowledgments, computing
            DISTURBANCES[name](job, rng)
        job.run_to_end()
        return _collect(job, [record.getMessage() for record in records])


@contextlib.contextmanager
def _capture_warnings() -> Iterator[list[logging.LogRecord]]:
    handler = BufferingHandler(capacity=1 << 30)
    handler.setLevel(logging.WARNING)
    logging.getLogger("ps").addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logging.getLogger("ps").removeHandler(handler)


def _collect(job: Job, warnings: list[str]) -> Run:
    workers, chiefs, model = {}, [], None
    for rank, worker in job.workers.items():
        if (result := worker.process.result) is not None:
            model, *others = result if isinstance(result, tuple) else (result,)
            values = _values(model)
            if worker.ended_as_chief:
                chiefs.append(values)
            # The NumPy and JAX scripts return a copy from before the client closed, which is not the final model.
            workers[rank] = dict(values) if isinstance(model, nn.Module) else {}
            for index, other in enumerate(others):
                workers[rank] |= {f"{index}:{name}": value for name, value in _values(other).items()}
    saved = job.state_dict()
    return Run(saved, job.journal, evaluate(model, saved), workers, chiefs, job.data_summary(), warnings)


def _values(model: Any) -> oracle.Values:
    if isinstance(model, nn.Module):
        return {name: tensor.numpy().copy() for name, tensor in model.state_dict().items()}
    return {name: np.array(value) for name, value in model.items()}


@cache
def undisturbed_run(script: str, model: str, seed: int) -> Run:
    return run_cell(Cell(script, model), seed)


def judge(cell: Cell) -> Verdict:
    """Run a cell and compare it with the undisturbed run."""
    try:
        reference = undisturbed_run(cell.script, cell.model, 0)
        run = run_cell(cell) if cell.disturbances else reference
    except ConfigError as error:
        return Verdict("refused", str(error))
    except Exception as error:
        return Verdict("error", f"{type(error).__name__}: {error}\n{traceback.format_exc()}")
    counts = run.counts(EXAMPLES)
    miscounts = list(oracle.check_counts(counts, EPOCHS))
    is_excused = bool(miscounts) and _is_reported_limit(cell, run, counts)
    problems = [] if is_excused else miscounts or list(oracle.check_summary(run.summary, counts, EPOCHS))
    problems += _compare(cell, run, reference, is_excused)
    late_rates = list(oracle.check_schedule(run, reference))
    problems += [] if _has_reported_lost_metrics(run) else late_rates
    if problems:
        return Verdict("wrong", "\n".join(problems))
    return Verdict("reported", (miscounts + late_rates)[0]) if is_excused or late_rates else Verdict("ok")


def _has_reported_lost_metrics(run: Run) -> bool:
    """Return whether a plateau scheduler's last metrics died with the only worker that had them, and the run says so.

    Its next decay is then late, but no earlier one may be undone.
    """
    if not any("Restored ReduceLROnPlateau as of" in warning for warning in run.warnings):
        return False
    rates = [rate for _, rate in sorted((b.clock, b.settings["lr0"]) for b in run.trained.values() if b.rank == 0)]
    return rates == sorted(rates, reverse=True)


def _compare(cell: Cell, run: Run, reference: Run, has_partial_batches: bool) -> Iterator[str]:
    script, model = SCRIPTS[cell.script], MODELS[cell.model]
    yield from oracle.check_whole_model(run.saved, run.chiefs)
    if script.plain_sgd and model.averages_each_clock and not has_partial_batches:
        yield from oracle.check_applied_rates(run)
    if not cell.disturbances:
        if not run.loss < UNTRAINED_LOSS / 2:
            yield f"loss: {run.loss:.4g} is too close to the untrained {UNTRAINED_LOSS:.4g} to serve as an oracle"
    elif script.deterministic and model.deterministic and KEEP_MEMBERSHIP.issuperset(cell.disturbances):
        yield from oracle.check_bitwise("the saved model", run.saved, reference.saved)
        for rank, values in reference.workers.items():
            yield from oracle.check_bitwise(f"worker {rank}", run.workers.get(rank, {}), values)
    elif any(_check_loss(cell, run.loss)):  # one run can be an outlier, whereas a fault shifts every seed
        yield from _check_loss(cell, median([run.loss, *(run_cell(cell, seed).loss for seed in range(1, SEEDS))]))


def _check_loss(cell: Cell, loss: float) -> Iterator[str]:
    def undisturbed_loss(seed: int) -> float:
        return undisturbed_run(cell.script, cell.model, seed).loss

    return oracle.check_loss(loss, UNTRAINED_LOSS, undisturbed_loss, SEEDS)


def _is_reported_limit(cell: Cell, run: Run, counts: np.ndarray) -> bool:
    """Return whether inexact counts are within what killing a worker can cost, and the run says so.

    A worker that dies between two shards' acknowledgments may repeat that push, which holds one batch, or one round of
    local steps. Under Streaming DiLoCo, it also loses the open rounds of its other fragments.

    An epoch's last step may have fewer examples than workers. As with PyTorch's sampler, a script that accumulates the
    padding with other batches then trains on it.
    """
    kills = sum(name in KILL_ONE_WORKER for name in cell.disturbances)
    push_examples = BATCH_MAX * (ROUND_CLOCKS if MODELS[cell.model].optimizer else 1)
    repeated = np.maximum(counts - EPOCHS, 0).sum(axis=1).max()
    lost = np.maximum(EPOCHS - counts, 0).sum(axis=1).max()
    padding = EPOCHS * (WORKERS_MAX - 1) * SCRIPTS[cell.script].accumulates_padding
    if repeated > kills * push_examples + padding or lost > (kills * push_examples if cell.model == "streaming" else 0):
        return False
    says_repeated = any(dataset["repeated"] for dataset in run.summary)
    says_lost = any(dataset["skipped"] for dataset in run.summary) or any("fragment" in w for w in run.warnings)
    return (says_repeated or not repeated) and (says_lost or not lost)
