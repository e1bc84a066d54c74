"""Comparing a job's outcome with that of the undisturbed run. Each check yields a description of every difference."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from tests.acceptance.journal import Batch

Values = dict[str, np.ndarray]
LOSS_MARGIN = 0.1  # share of the undisturbed run's improvement that may be missing, however close the seeds are


@dataclass
class Outcome:
    """What a finished job left behind."""

    saved: Values  # the job's model
    journal: dict[int, Batch]
    loss: float

    @property
    def probe(self) -> np.ndarray:
        [probe] = (value for name, value in self.saved.items() if name.endswith("probe"))
        return probe

    @property
    def trained(self) -> dict[int, Batch]:
        """The batches that are part of the model, by ticket."""
        return {int(ticket): self.journal[ticket] for ticket in np.flatnonzero(self.probe.any(axis=0))}

    def counts(self, examples: int) -> np.ndarray:
        """Return how often each example was trained, according to each row of the probe."""
        rows = [[i for ticket in np.flatnonzero(row) for i in self.journal[ticket].examples] for row in self.probe]
        return np.array([np.bincount(np.array(row, int), minlength=examples) for row in rows])


def check_counts(counts: np.ndarray, epochs: int) -> Iterator[str]:
    if (counts != epochs).any():
        tallies = [dict(sorted(Counter(row.tolist()).items())) for row in counts]
        yield f"counts: expected every example {epochs} times, got {{times: examples}} = {tallies}"


def check_summary(summary: list[dict[str, Any]], counts: np.ndarray, epochs: int) -> Iterator[str]:
    """Check the run's own data summary against counts that are known to be exact."""
    expected = {"trained": counts.shape[1] * epochs, "skipped": 0, "repeated": 0, "remaining": 0}
    reported = {key: sum(dataset[key] for dataset in summary) for key in expected}
    if reported != expected:
        yield f"summary: measured {expected}, but the run reports {reported}"


def _position(batch: Batch) -> str:
    return f"clock {batch.clock}" if batch.epoch is None else f"epoch {batch.epoch}"


def check_schedule(got: Outcome, undisturbed: Outcome) -> Iterator[str]:
    """Check each trained batch's settings. Past the end of the undisturbed run, the workers must agree."""
    schedule = {_position(batch): batch.settings for batch in undisturbed.trained.values()}
    for batch in got.trained.values():
        expected = schedule.setdefault(_position(batch), batch.settings)
        if batch.settings != expected:
            yield f"schedule: worker {batch.rank} at {_position(batch)}: expected {expected}, got {batch.settings}"
            return


def check_applied_rates(got: Outcome) -> Iterator[str]:
    """Check the servers' learning rates. With plain SGD on a mean, the probe's columns of one clock sum to the rate."""
    applied, configured = defaultdict(float), {}
    for ticket, batch in got.trained.items():
        applied[batch.clock] += got.probe[:, ticket].astype(float)
        configured[batch.clock] = batch.settings["lr0"]
    for clock, rates in sorted(applied.items()):
        if not np.allclose(rates, configured[clock], rtol=1e-4, atol=0):
            yield f"rates: the script set {configured[clock]:.6g} at clock {clock}, but the servers applied {rates}"
            return


def check_bitwise(label: str, got: Values, expected: Values) -> Iterator[str]:
    """Compare all values except the probe, whose tickets differ between runs."""
    names = sorted(name for name in got.keys() | expected.keys() if not name.endswith("probe"))
    if different := [name for name in names if _bits(got.get(name)) != _bits(expected.get(name))]:
        yield f"bitwise: {label} differs in {', '.join(different)}"


def _bits(value: np.ndarray | None) -> Any:
    return None if value is None else (value.dtype, value.shape, value.tobytes())


def check_whole_model(saved: Values, chiefs: list[Values]) -> Iterator[str]:
    """Check that the saved model has the entries of a chief's model, and its scalars, which are step counters."""
    if not chiefs:
        yield "chief: no worker ended as chief, so a script would have saved nothing"
    elif mismatched := saved.keys() ^ chiefs[0].keys():
        yield f"state_dict: missing or unexpected: {', '.join(sorted(mismatched))}"
    else:
        for name in (name for name, value in chiefs[0].items() if value.ndim == 0):
            if not any(np.array_equal(saved[name], chief[name]) for chief in chiefs):
                yield f"state_dict: {name} is {saved[name]!r}, but the chief has {chiefs[0][name]!r}"


def check_loss(loss: float, untrained: float, loss_of_seed: Callable[[int], float], seeds: int) -> Iterator[str]:
    """Check that the loss exceeds the worst undisturbed seed by at most the seeds' range, or by `LOSS_MARGIN`.

    Seeds run only until the loss is within the limit, because more of them can only raise it.
    """
    losses, limit = [], math.nan
    for seed in range(seeds):
        losses.append(loss_of_seed(seed))
        limit = max(losses) + max(max(losses) - min(losses), LOSS_MARGIN * (untrained - losses[0]))
        if loss <= limit:
            return
    yield f"loss: {loss:.4g} is above {limit:.4g}; undisturbed seeds give {min(losses):.4g} to {max(losses):.4g}"
