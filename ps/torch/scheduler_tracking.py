"""Finding an optimizer's learning-rate schedulers, and moving one to the state that it has at another clock."""

from __future__ import annotations

import gc
import warnings
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, OneCycleLR, ReduceLROnPlateau

from ps.errors import ConfigError
from ps.torch.checkpoint_state import Plain, from_plain, to_plain

# The entries of a scheduler's state that describe its progress, not its settings.
PROGRESS_KEYS = frozenset(
    {"last_epoch", "_step_count", "_last_lr", "_is_initial", "_get_lr_called_within_step"}
    | {"best", "num_bad_epochs", "cooldown_counter", "T_cur", "T_i"}
)
# The group options that a scheduler's constructor sets.
GROUP_SETTINGS = ("initial_lr", "max_lr", "min_lr", "max_momentum", "base_momentum", "swa_lr")


def is_scheduler(value: object) -> bool:
    """Return whether `value` is a PyTorch scheduler, without touching the attributes of other objects."""
    return issubclass(type(value), LRScheduler | ReduceLROnPlateau)


def find_schedulers(optimizers: Iterable[torch.optim.Optimizer]) -> list[Any]:
    """Return the schedulers of these optimizers that are not part of another one. This scans the heap."""
    holders = gc.get_referrers(*optimizers)
    attributes = [holder for holder in holders if type(holder) is dict and "optimizer" in holder]
    found = [
        holder for holder in holders + (gc.get_referrers(*attributes) if attributes else []) if is_scheduler(holder)
    ]
    nested = {id(child) for scheduler in found for child in getattr(scheduler, "_schedulers", ())}
    outermost = {id(scheduler): scheduler for scheduler in found if id(scheduler) not in nested}
    return sorted(outermost.values(), key=lambda scheduler: type(scheduler).__name__)


class SchedulerProgress(NamedTuple):
    """A scheduler has taken `steps` steps, the last before `clock`, one every `period` clocks (0 if unknown)."""

    steps: int
    clock: int
    period: int


def extrapolate(
    progress: SchedulerProgress, clock: int | None, epochs: tuple[int | None, int | None]
) -> SchedulerProgress:
    """Return a saved scheduler's progress at another point of the job.

    Args:
        clock: The clock to continue at, or None if it is the one at which the state was saved.
        epochs: The sampler's epoch when the state was saved and now, or None without a sampler.
    """
    (steps, stepped_at, period), (saved_epoch, epoch) = progress, epochs
    if saved_epoch is not None and epoch is not None and period != 1 and steps - saved_epoch in (0, 1):
        return SchedulerProgress(steps + epoch - saved_epoch, stepped_at, period)  # it steps once per epoch
    periods = 0 if clock is None or not period else (clock - stepped_at) // period
    return SchedulerProgress(steps + periods, stepped_at + periods * period, period)


class TrackedScheduler:
    """A scheduler, its state when the script created it, and the clocks at which it steps.

    Args:
        options: The optimizer's group options at this moment.
    """

    def __init__(self, scheduler: Any, options: list[Plain], clock: int) -> None:
        self.scheduler, self.kind = scheduler, type(scheduler).__name__
        self.initial = {"state": self._state(), "options": options, "lambdas": _lambda_checksum(scheduler)}
        self._progress = SchedulerProgress(self.steps, clock, 0)
        self.is_restored = False

    @property
    def steps(self) -> int:
        """The number of `step` calls so far."""
        counter = getattr(self.scheduler, "_schedulers", None) if self.kind == "ChainedScheduler" else None
        counted = self.scheduler if counter is None else counter[0]
        return int(getattr(counted, "_step_count", 0) - 1 if self.kind != "SequentialLR" else counted.last_epoch)

    @property
    def can_replay(self) -> bool:
        """Whether its steps need no metric, so that they can be repeated."""
        return not isinstance(self.scheduler, ReduceLROnPlateau)

    def _state(self) -> Plain:
        return _plain_entries(self.scheduler.state_dict())

    def observe(self, clock: int) -> bool:
        """Note the scheduler's progress at `clock`. Return whether its period has changed."""
        before, steps = self._progress, self.steps
        if steps != before.steps:
            self._progress = SchedulerProgress(steps, clock, (clock - before.clock) // max(steps - before.steps, 1))
        return self._progress.period != before.period

    def hold_final_rate(self) -> bool:
        """Keep a `OneCycleLR` at its last step, past which it would raise an error. Return whether it was past it."""
        scheduler = self.scheduler
        if not isinstance(scheduler, OneCycleLR) or scheduler.last_epoch < scheduler.total_steps:
            return False
        scheduler.last_epoch, scheduler._step_count = scheduler.total_steps - 2, scheduler._step_count - 1
        scheduler.step()
        return True

    def state(self) -> dict[str, Any]:
        """Return everything that `restore` needs, as plain data."""
        return {"kind": self.kind, "state": self._state(), "initial": self.initial, "progress": list(self._progress)}

    def changes(self, saved: Mapping[str, Any]) -> list[str]:
        """Describe the settings that the script has changed since `saved` was captured."""
        old, new = _settings(saved["initial"]), _settings(self.initial)
        return [f"{self.kind} {key}: {old[key]} -> {new[key]}" for key in new if old.get(key, new[key]) != new[key]]

    def restore(self, saved: Mapping[str, Any], progress: SchedulerProgress, is_changed: bool) -> None:
        """Continue from a saved state. The optimizer's groups must hold the options that were saved with it.

        Args:
            progress: The progress to continue with.
            is_changed: Follow the script's settings instead of the saved ones.
        """
        self._progress = progress
        self.initial, self.is_restored = self.initial if is_changed else saved["initial"], True
        if not self.can_replay:
            settings = {key: value for key, value in self.initial["state"].items() if key not in PROGRESS_KEYS}
            self._load(saved["state"] | (settings if is_changed else {}))
        elif is_changed or progress.steps < saved["progress"][0]:
            for group, options in zip(self.scheduler.optimizer.param_groups, self.initial["options"], strict=False):
                group.update(from_plain(options))
            self._load(self.initial["state"])
            self._replay()
        else:
            self._load(saved["state"])
            self._replay()

    def _load(self, state: Plain) -> None:
        self.scheduler.load_state_dict(self.scheduler.state_dict() | from_plain(state))

    def _replay(self) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about stepping before the optimizer
            for _ in range(self._progress.steps - self.steps):
                self.hold_final_rate()
                self.scheduler.step()


def _lambda_checksum(scheduler: Any) -> int:
    """Return a checksum of a LambdaLR's factors at sample steps, because its state omits the functions."""
    factors: list[str] = []
    for function in scheduler.lr_lambdas if isinstance(scheduler, LambdaLR) else ():
        with suppress(Exception):  # the script's function need not be defined past the end of its schedule
            factors.extend(f"{float(function(2**exponent)):.9g}" for exponent in range(24))
    return zlib.crc32(" ".join(factors).encode())


def _plain_entries(state: Mapping[str, Any]) -> Plain:
    """Convert a scheduler's state, without entries such as functions, which the script's constructor provides."""
    plain = {}
    for key, value in state.items():
        with suppress(ConfigError):
            plain[key] = to_plain(value, key)
    return plain


def _settings(initial: Mapping[str, Any]) -> dict[str, str]:
    """Flatten a scheduler's settings to text by name."""
    settings = {
        f"{key} of group {index}": repr(from_plain(options[key]))
        for index, options in enumerate(initial["options"])
        for key in GROUP_SETTINGS
        if key in options
    }
    settings["lr_lambda (checksum)"] = f"{initial['lambdas']:08x}"
    states = [("", initial["state"])]
    for prefix, state in states:
        states += [(f"{prefix}schedulers[{i}].", child) for i, child in enumerate(state.get("_schedulers", ()))]
        ignored = PROGRESS_KEYS | {"_schedulers", "base_lrs", "lr_lambdas"}
        settings |= {prefix + key: repr(from_plain(value)) for key, value in state.items() if key not in ignored}
    return settings
