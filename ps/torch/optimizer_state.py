"""Saving and restoring one wrapped optimizer: its group options, its schedulers and, with local steps, its moments.

Restoring is a three-way merge. A setting that the script configures as before continues from its saved value, which a
schedule may have changed. A setting that the script configures differently takes effect and is reported.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any
from weakref import ref

import torch

from ps.client.client import Client
from ps.client.state_entry import SavedState, StateEntry, StepPoint
from ps.errors import ConfigError
from ps.torch.checkpoint_state import (
    NameOf,
    Plain,
    from_plain,
    group_options,
    load_moments,
    load_optimizer_state,
    optimizer_state,
)
from ps.torch.optimizer_map import group_lr
from ps.torch.phase_changes import FrozenParameters, check_added_groups, early_phase_error
from ps.torch.scheduler_tracking import (
    GROUP_SETTINGS,
    SchedulerProgress,
    TrackedScheduler,
    extrapolate,
    find_schedulers,
)

log = logging.getLogger("ps")

RATE_OPTIONS = ("lr", "initial_lr", "max_lr", "min_lr")
NOT_SAVED: tuple[Any, None] = {}, None


class OptimizerState:
    """The checkpointed state of one `DistributedOptimizer`, which owns this object.

    Attributes:
        sets_rates: False if this worker's learning rates are known to be wrong, so that it must not send them.
    """

    def __init__(self, optimizer: Any, client: Client, name_of: NameOf, suffix: str) -> None:
        self._optimizer, self._client, self._name_of = ref(optimizer), client, name_of
        self.sets_rates = True
        self._incarnation = client._worker.incarnation
        self._configured: list[Plain] = []  # each group's options as the script created it
        self._schedulers: list[TrackedScheduler] = []
        self._last_seen: tuple[list[int], float] | None = None  # the schedulers' steps and the learning rate
        self._unexplained_changes = 0
        self._has_restored = self._holds_final_rate = self._has_warned_of_lag = False
        self._saved: dict[str, tuple[Any, SavedState]] = {}  # restored entries by kind, until setup has ended
        self._restored_rates: list[float] | None = None
        self._first_rates: list[float] | None = None  # of the job's first step
        self._reported: set[str] = set()
        self._frozen = FrozenParameters(name_of)
        self._new_groups: dict[int, Plain] = {}  # by index: options of groups that appeared before a finished epoch
        self._lacks_own_rates = False  # restoring has discarded the rates that the script set before a finished epoch
        self.add_groups()
        if client._worker.start_clock:  # a scheduler may step in finished epochs, which PyTorch would warn about
            optimizer._opt_called = optimizer.inner._opt_called = True
        weak_self = ref(self)  # an optimizer that the script has dropped saves no state
        for kind, moves_behind in (("optimizer", False), ("groups", True), ("schedule", True)):

            def get(kind: str = kind) -> Any:
                return None if (state := weak_self()) is None else state._get(kind)

            def load(value: Any, kind: str = kind) -> None:
                if value is not None and (state := weak_self()) is not None:
                    state._load(kind, value)

            def cost(kind: str = kind) -> int:
                return 0 if kind != "optimizer" or (state := weak_self()) is None else state._moment_bytes()

            entry = StateEntry(get, load, moves_behind, replicated=True, cost=cost)
            client._register_entry(f"ps.torch.{kind}{suffix}", entry)
        client._setup_observers.append(self)

    @property
    def optimizer(self) -> Any:
        return self._optimizer()

    @property
    def _rates(self) -> list[float]:
        return [group_lr(group) for group in self.optimizer.param_groups]

    @property
    def may_lag(self) -> bool:
        """Whether the script may derive its rates from a count of steps that has missed an outage."""
        worker = self._client._worker
        return worker.incarnation != self._incarnation and not self._schedulers and worker.rank != worker.chief

    def add_groups(self) -> None:
        """Note the options of the optimizer's new groups, and restore those of groups that a saved state has."""
        first = len(self._configured)
        self._configured += [_as_configured(options) for options in group_options(self.optimizer)[first:]]
        self._frozen.add(self.optimizer)
        if first and self._has_restored:
            self._restore_groups(first)
            self._restore_moments()

    def track(self, scheduler: Any) -> None:
        """Follow a scheduler of this optimizer."""
        optimizer, known = self.optimizer, [tracked.scheduler for tracked in self._schedulers]
        nested = [child for outer in known for child in getattr(outer, "_schedulers", ())]
        if scheduler.optimizer in (optimizer, optimizer.inner) and not any(scheduler is x for x in known + nested):
            self._schedulers.append(TrackedScheduler(scheduler, group_options(optimizer), self._client.clock))

    def adopt(self, scheduler: Any) -> None:
        """Follow a scheduler that the script registers, and restore the rates that belong to its saved state."""
        self.track(scheduler)
        if any(tracked.scheduler is scheduler for tracked in self._schedulers):
            self._restore_groups()

    def _search(self) -> None:
        for scheduler in find_schedulers((self.optimizer, self.optimizer.inner)):
            self.track(scheduler)

    def on_step(self) -> None:
        """Prepare the learning rates of a step. A change of membership can make the job outlast its schedule."""
        held = [tracked for tracked in self._schedulers if tracked.hold_final_rate()]
        if held and not self._holds_final_rate:
            self._holds_final_rate = True
            log.warning(
                "worker %d: OneCycleLR has reached its total_steps at clock %d, so the remaining steps use its final "
                "learning rate.", self._client.rank, self._client._worker.session.clock,
            )  # fmt: skip
        self._observe()

    def _observe(self) -> None:
        """Note the schedulers' progress, and look for a new one if the learning rate has changed without them."""
        steps = [tracked.steps for tracked in self._schedulers]
        rate = group_lr(self.optimizer.param_groups[0])
        if self._last_seen is not None and self._last_seen[0] == steps and self._last_seen[1] != rate:
            self._unexplained_changes += 1
            if self._unexplained_changes.bit_count() == 1:  # the script may be setting the rate itself at every step
                self._search()
        is_unrepeatable = any(not tracked.can_replay for tracked in self._schedulers)
        if is_unrepeatable and self._last_seen is not None and self._last_seen[1] != rate:
            self._client._sharing.publish_soon()
        self._last_seen = steps, rate
        for tracked in self._schedulers:
            if tracked.observe(self._client.clock):
                self._client._sharing.publish_soon()

    # ---- capturing --------------------------------------------------------------------------------------------------

    def _get(self, kind: str) -> Any:
        if self.optimizer is None:
            return None
        if kind == "optimizer":
            return optimizer_state(self.optimizer, self._name_of)
        if kind == "groups":
            return group_options(self.optimizer)
        if not self._client._sharing.is_routine:
            self._search()
        self._observe()
        schedulers = [tracked.state() for tracked in self._schedulers]
        groups = {"names": self._group_names(), "configured": self._configured.copy(), "first": self._first_rates}
        return groups | {"schedulers": schedulers, "epoch": self._client._epoch, "requires_grad": self._frozen.state()}

    def _moment_bytes(self) -> int:
        moments = () if self.optimizer is None else self.optimizer.state.values()
        return sum(value.nbytes for state in moments for value in state.values() if isinstance(value, torch.Tensor))

    def _group_names(self) -> list[str]:
        """Identify each group by its first parameter."""
        groups = self.optimizer.param_groups[: len(self._configured)]  # without any that `add_param_group` rejected
        return [self._name_of(group["params"][0]) if group["params"] else "" for group in groups]

    # ---- restoring --------------------------------------------------------------------------------------------------

    def _load(self, kind: str, value: Any) -> None:
        if (saved := self._client._restoring) is not None:
            self._saved[kind] = value, saved
            if kind == "optimizer":
                self._restore_moments()
            return
        self._saved.pop(kind, None)
        if kind == "optimizer":
            load_optimizer_state(self.optimizer, self._name_of, value)
        elif kind == "groups":
            for group, options in zip(self.optimizer.param_groups, value, strict=False):
                group.update(from_plain(options))
        else:
            self._search()
            for tracked, state in self._match_schedulers(value):
                tracked.restore(state, SchedulerProgress(*state["progress"]), is_changed=False)

    def _restore_moments(self) -> None:
        if "optimizer" in self._saved:
            load_moments(self.optimizer, self._name_of, self._saved["optimizer"][0])

    def on_setup(self, point: StepPoint, is_restore: bool) -> None:
        """Restore the options and schedulers. An optimizer or a scheduler may be created during the first step."""
        if self.optimizer is None:
            return
        restorer = self._client._restorer
        self._search()
        if point is StepPoint.UPDATE:
            saved_rates = self._saved["schedule"][0].get("first") if "schedule" in self._saved else None
            self._first_rates = self._rates if restorer is None else saved_rates
        if restorer is None or restorer.is_released:
            return
        if point is StepPoint.UPDATE:
            self._check_groups()
            self._check_rates()
        own_rates, is_first = self._rates, not self._has_restored
        if self._lacks_own_rates and point is StepPoint.UPDATE and own_rates == self._restored_rates:
            raise early_phase_error("set a learning rate", self._client._job_epoch, self._client.clock)
        self._lacks_own_rates &= own_rates == self._restored_rates
        if is_restore or not (self._has_restored and all(tracked.is_restored for tracked in self._schedulers)):
            self._has_restored = True
            self._restore_groups()
            self._restore_schedulers()
            self._restored_rates = self._rates
        if is_restore and "schedule" in self._saved:
            self._frozen.restore(self._saved["schedule"][0].get("requires_grad", {}))
        if restorer.has_read_clock:
            self._check_early_changes(point, own_rates if is_first else None)
        self._hold_back_groups(point)

    def _check_groups(self) -> None:
        schedule, saved = self._saved.get("schedule", NOT_SAVED)
        if saved is not None and saved.clock <= self._client.clock and not saved.is_approximate:
            check_added_groups(self._group_names(), schedule, self._client.clock)

    def _check_early_changes(self, point: StepPoint, own_rates: list[float] | None) -> None:
        """Refuse what the script has done at the top of an epoch because the clock is further than it was then.

        Args:
            own_rates: The rates that the script had set, if this point has replaced them for the first time.
        """
        client, (_, saved) = self._client, self._saved.get("schedule", NOT_SAVED)
        if saved is None or client._worker.joins_late or client._epoch is None or saved.clock != client.clock:
            return
        if point <= min(saved.point, StepPoint.BATCH):
            for tracked in self._schedulers:
                if not tracked.is_restored:
                    raise early_phase_error(f"created a {tracked.kind}", client._epoch, client.clock)
        if point is StepPoint.EPOCH_END and own_rates is not None and not self._schedulers:
            configured = [from_plain(options)["lr"] for options in self._configured]
            self._lacks_own_rates = own_rates not in (configured, self._rates)

    def _hold_back_groups(self, point: StepPoint) -> None:
        """Keep replayed end-of-epoch code from advancing groups that were added after that epoch.

        A resumed script that tests `client.clock` adds them too early, because the clock is at the epoch's end.
        """
        schedule, saved = self._saved.get("schedule", NOT_SAVED)
        if saved is None or saved.clock != self._client.clock or not self._client._is_epoch_empty:
            for index, options in self._new_groups.items():
                self.optimizer.param_groups[index].update(from_plain(options))
            self._new_groups.clear()
        elif point is StepPoint.EPOCH_END and self._schedulers:
            for index, name in enumerate(self._group_names()):
                if name not in schedule["names"] and "initial_lr" not in self.optimizer.param_groups[index]:
                    self._new_groups[index] = self._configured[index]  # `add_param_group` came after the schedulers

    def end_setup(self) -> None:
        """Release the saved state."""
        self._saved.clear()

    def _restore_groups(self, first: int = 0) -> None:
        if "groups" not in self._saved:
            return
        options_G, saved = self._saved["groups"]
        schedule = self._saved["schedule"][0] if "schedule" in self._saved else None
        names = self._group_names()
        saved_names = names if schedule is None else schedule["names"]
        for index, group in list(enumerate(self.optimizer.param_groups))[first : len(names)]:
            if names[index] in saved_names and (position := saved_names.index(names[index])) < len(options_G):
                options = options_G[position]
                before = _as_configured(options) if schedule is None else schedule["configured"][position]
                if not saved.is_file:
                    self._configured[index] = before
                self._merge_group(index, group, options, before, is_known=schedule is not None)

    def _merge_group(self, index: int, group: dict[str, Any], options: Plain, before: Plain, is_known: bool) -> None:
        """Merge one group. Unless `is_known`, `before` is a guess, because an old checkpoint does not record it."""
        merged, configured = from_plain(options), from_plain(self._configured[index])
        for key, old in from_plain(before).items():
            new = configured.get(key, old)
            if repr(new) == repr(old):
                continue
            if not is_known:
                self._report(f"The checkpoint's {key}={old} of group {index} applies instead of the script's {new}.")
                continue
            self._report(f"{key} of group {index} changes from {old} to {new}.")
            if key == "lr" and old:  # keep the decay that has been applied so far
                merged |= {name: merged[name] / old * new for name in RATE_OPTIONS if name in merged}
            else:
                merged[key] = new
        group.update(merged)

    def _match_schedulers(self, schedule: Mapping[str, Any]) -> list[tuple[TrackedScheduler, Any]]:
        """Pair the schedulers with the saved ones of the same class, latest first."""
        unused = list(schedule["schedulers"])
        pairs: list[tuple[TrackedScheduler, Any]] = []
        for tracked in reversed(self._schedulers):
            index = next((i for i, state in reversed(list(enumerate(unused))) if state["kind"] == tracked.kind), None)
            if index is not None:
                pairs.insert(0, (tracked, unused.pop(index)))
        return pairs

    def _restore_schedulers(self) -> None:
        if "schedule" not in self._saved:
            return
        schedule, saved = self._saved["schedule"]
        is_exact = saved.clock == self._client.clock and not saved.is_approximate
        for tracked, state in self._match_schedulers(schedule):
            changes = tracked.changes(state) if saved.is_file else []
            for change in changes:
                self._report(f"The schedule changes: {change}.")
            if not tracked.can_replay and saved.clock != self._client.clock and not self._has_warned_of_lag:
                self._has_warned_of_lag = True
                log.warning(
                    "worker %d: Restored %s as of clock %d; this worker continues at clock %d.",
                    self._client.rank, tracked.kind, saved.clock, self._client.clock,
                )  # fmt: skip
            clock, epochs = None if is_exact else self._client.clock, (schedule["epoch"], self._client._epoch)
            tracked.restore(state, extrapolate(SchedulerProgress(*state["progress"]), clock, epochs), bool(changes))

    def _check_rates(self) -> None:
        """Keep learning rates that start over from reaching the run: refuse to resume, or mute a late worker."""
        client, restorer = self._client, self._client._restorer
        assert restorer is not None
        saved_kinds = {state["kind"] for state in self._saved.get("schedule", ({"schedulers": []},))[0]["schedulers"]}
        is_lost = any(tracked.steps <= 0 and tracked.kind not in saved_kinds for tracked in self._schedulers)
        if is_lost and "schedule" in self._saved:  # the script has gained a scheduler, or begins one at this clock
            return
        rates, first = self._rates, self._first_rates
        is_recomputed = self._restored_rates is not None and rates[: len(self._restored_rates)] != self._restored_rates
        is_set_by_script = is_recomputed and not self._schedulers and not restorer.knows_clock
        starts_over = is_set_by_script and first is not None and rates[: len(first)] == first
        if starts_over and not client._worker.joins_late:
            raise ConfigError(
                f"The job continues at clock {client.clock}, but the script's learning rate schedule starts over at "
                f"{rates[0]:g}. Derive the rate from client.clock, or use a PyTorch scheduler. To restart the schedule "
                "on purpose, call client.end_setup() first."
            )
        if not (
            is_lost or starts_over or (is_set_by_script and client._epoch is None)
        ):  # a sampler restores epoch and index
            return
        self.sets_rates = not client._worker.joins_late
        log.warning(
            "worker %d: The learning rate schedule starts over at clock %d, because %s.%s",
            client.rank,
            client.clock,
            "no worker or checkpoint has the scheduler's state"
            if is_lost
            else "the script counts steps itself. Derive the rate from client.clock, or use a PyTorch scheduler",
            "" if self.sets_rates else " This worker does not change the servers' learning rate.",
        )

    def _report(self, change: str) -> None:
        if change not in self._reported and self._client.rank == self._client._worker.chief:
            self._reported.add(change)
            log.warning("Resuming: %s", change)


def _as_configured(options: Plain) -> Plain:
    """Return a group's options without the effects of a scheduler that already exists."""
    configured = {key: value for key, value in options.items() if key not in GROUP_SETTINGS}
    return configured | {"lr": options.get("initial_lr", options["lr"])}
