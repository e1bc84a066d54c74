"""The distributed optimizer for PyTorch: `step` pushes the gradients and pulls the updated parameters in place."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, finalize, ref

import torch

from ps.client.client import Client
from ps.client.state_entry import StepPoint
from ps.compression.factors import Factors
from ps.compression.parameter_override_frames import OptimizerOverride
from ps.config.conflict_features import TABLES, TORCH_CLIP_NORM, TORCH_OVERLAP, TORCH_PROCESS_GROUP, TORCH_SCALER
from ps.config.conflicts import check_conflicts
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.tables.worker_table_api import Rows
from ps.torch.buffers_and_untrained_state import model_state
from ps.torch.checkpoint_state import (
    Stateful,
    load_object_state,
    object_state,
    register_random_state,
)
from ps.torch.embedding import find_embeddings
from ps.torch.factors import LinearFactors
from ps.torch.model_refresh import torch_replica
from ps.torch.multi_process_worker import WorkerInfo, worker_processes
from ps.torch.nonfinite import RunningStatsGuard, reset_nonfinite_moments
from ps.torch.numpy_bridge import ParameterMirror, unwrap_compiled
from ps.torch.optimizer_map import group_lr, has_moments
from ps.torch.optimizer_state import OptimizerState
from ps.torch.overlap import Overlap, remove_gradient_hooks
from ps.torch.param_group_tracker import ParamGroupTracker
from ps.torch.param_names import NameAssignment, name_registry
from ps.torch.pending_params import wait_for_value
from ps.torch.prepare_gradients import GradientCollector
from ps.torch.scheduler_tracking import is_scheduler
from ps.torch.write_detection import WriteDetector, record_baseline, record_digests
from ps.types import Array

log = logging.getLogger("ps")

_GROUP_OPTIMIZERS: WeakKeyDictionary[torch.distributed.ProcessGroup, list[DistributedOptimizer]] = WeakKeyDictionary()


class DistributedOptimizer(torch.optim.Optimizer):
    """A wrapper around a PyTorch optimizer that trains `model` together with the other workers of a run.

    Under `bsp`, `ssp`, `quorum` and `async`, the servers run the equivalent of `optimizer`, with the same algorithm and
    per-group options. Under `local` (local SGD, DiLoCo), `async_local` and `easgd`, `optimizer` runs on the worker,
    which synchronizes every H steps. In both cases, `step` uses the gradients as the script left them, ends the clock
    and updates the parameters in place.

    All workers start from the lowest rank's parameters. Group options such as learning rate, momentum and weight decay
    may be scheduled; the lowest rank's values apply. Buffers, such as batch norm statistics, and parameters outside any
    optimizer stay local to each worker; checkpoints and `--save` include them. A parameter without a gradient
    contributes nothing to that step.

    Direct writes to parameters, such as weight clipping, reach the servers if there is a single worker, or under `bsp`
    as long as workers do not write conflicting values. Otherwise the next step overwrites them.

    `client.barrier()` and `client.close()` load the servers' exact values into the model, except for parameters that
    the script has changed since the last step.

    Args:
        optimizer: The optimizer to wrap.
        model: The module that contains all of the optimizer's parameters.
        client: The client from `ps.connect()`, or None on the nonzero ranks of `process_group`.
        process_group: A group whose ranks together act as one worker. Gradients are averaged over the ranks, weighted
            by `examples`, before unscaling and clipping. Every rank must call `step` the same number of times.
        clip_norm: The maximum norm of this worker's full gradient (Pascanu et al., ICML 2013), for scripts that do not
            clip it themselves.
        scaler: A `torch.amp.GradScaler`, for scripts that call `step` instead of `scaler.step(optimizer)`. Either way,
            a step whose gradients overflowed ends the clock and contributes nothing. Call `scaler.update()` as usual.
        accumulate: With `overlap`, the number of `backward` calls per step; the last one pushes. Without `overlap`,
            `step` always uses whatever has accumulated.
        overlap: Hide communication behind computation. Gradients are pushed during `backward`, and `step` returns
            before the pull finishes. Early layers arrive first, and each parameter waits for its value on first use.
            Modifying a gradient between `backward` and `step` raises an error.

    Attributes:
        examples: The weight of this worker's gradients. If batch sizes differ between workers, set it to the batch size
            before `step` (before `backward` with `overlap`).

    Raises:
        ConfigError: The optimizer has no server-side equivalent, options conflict, or the workers' models differ.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module,
        client: Client | None,
        *,
        process_group: torch.distributed.ProcessGroup | None = None,
        clip_norm: float | None = None,
        scaler: torch.amp.GradScaler | None = None,
        accumulate: int = 1,
        overlap: bool = False,
    ) -> None:
        super().__init__(optimizer.param_groups, optimizer.defaults)
        self.param_groups, self.state = optimizer.param_groups, optimizer.state  # shared, so schedulers work on either
        self.inner, self.client, self.model = optimizer, client, model
        self._has_stepped = False
        self._calling_scaler: torch.amp.GradScaler | None = None  # set while `scaler.step(self)` runs
        self._saved_state: OptimizerState | None = None
        self.examples = 1.0
        if accumulate < 1:
            raise ConfigError(f"accumulate: expected calls of backward per step >= 1, got {accumulate}")
        if clip_norm is not None and not clip_norm > 0:
            raise ConfigError(f"clip_norm: expected a norm > 0 or None, got {clip_norm}")
        _reject_parallel_wrappers(unwrap_compiled(model))
        features = {
            TORCH_OVERLAP: overlap,
            TORCH_CLIP_NORM: clip_norm is not None,
            TORCH_SCALER: scaler is not None,
            TORCH_PROCESS_GROUP: process_group is not None,
        }
        check_conflicts(features)
        mirrors = [ParameterMirror(name, parameter) for name, parameter in _parameters(model).items()]
        self._worker = worker_processes(client, process_group, mirrors)
        self._is_group = process_group is not None
        if client is not None:
            check_conflicts(features, client.config.settings())
        self._steps_locally, self._can_write = self._worker.call_client(
            lambda client: [client.config.model().cadence.carries == "delta", client.can_write]
        )
        if not self._steps_locally:  # otherwise the wrapped optimizer runs its hooks itself
            self._optimizer_step_pre_hooks = optimizer._optimizer_step_pre_hooks
            self._optimizer_step_post_hooks = optimizer._optimizer_step_post_hooks
        self._group_tracker = ParamGroupTracker(optimizer)
        self._trained: dict[str, ParameterMirror] = {}
        self._write_detector = WriteDetector(self._trained)
        self._overlap: Overlap | None = None
        self._adopt_new_groups()
        self._tables = find_embeddings(model)
        if self._tables:
            features |= {TABLES: True, TORCH_SCALER: scaler is not None and scaler.is_enabled()}
            check_conflicts(features, prefix=f"table {next(iter(self._tables))!r}")
            assert client is not None  # only ranks of a process group have no client
            self._tables = name_registry(client).register_tables(client, self._tables)
        # Under quorum, refresh the other optimizers' parameters too, so that their gradients match the current version.
        by_version = client is not None and client._worker.session.by_version
        self._refreshes_others = by_version and not (self._is_group or self._can_write)
        self._gradients = GradientCollector(self._trained, clip_norm, scaler)
        self._running_stats = RunningStatsGuard(model)
        self._factors: LinearFactors | None = None
        # torch.compile would trace the factor hooks, and averaged or clipped gradients do not match their factors.
        can_factorize = (
            process_group is None and clip_norm is None and scaler is None and unwrap_compiled(model) is model
        )
        if client is not None and can_factorize and not self._steps_locally:
            self._factors = LinearFactors(model, self._trained, client)
            finalize(self, self._factors.remove_hooks).atexit = False
        if client is not None and process_group is None:
            client.idle_clock = self._idle_clock
        elif client is not None:
            client._worker.rejoiner.obstacle, client._worker.rejoiner.may_restart = "its process group", False
        if client is not None:
            self._register_checkpoint_state(client, scaler)
        if process_group is None:
            assert client is not None
            self._siblings: Iterable[DistributedOptimizer] = name_registry(client).optimizers
        else:  # all ranks must refresh the same optimizers, so they do not depend on garbage collection
            self._siblings = siblings = _GROUP_OPTIMIZERS.setdefault(process_group, [])
            if self._worker.call_client(lambda client: name_registry(client).wrapper_count == 1):
                siblings.clear()  # they belong to an earlier job
            siblings[:] = [*(other for other in siblings if not other._trained.keys() <= self._trained.keys()), self]
        if client is not None and optimizer.state and not self._steps_locally and has_moments(optimizer):
            self._warn_of_own_moments(client)
        if client is not None and overlap:
            self._overlap = Overlap(client, ref(self), self._trained, accumulate)

    def _warn_of_own_moments(self, client: Client) -> None:
        has_stepped = any(float(state.get("step", 1)) for state in self.inner.state.values() if state)
        if has_stepped and not client._worker.start_clock:  # a resumed job's servers have their own
            log.warning(
                "worker %d: The optimizer already has moments, but the servers start without them. To continue from "
                "the script's own checkpoint, use psctl torchrun or ps.torch.DistributedDataParallel.",
                client.rank,
            )  # fmt: skip

    @property
    def worker(self) -> WorkerInfo:
        """This worker's `rank`, `clock` and `should_stop`, and the run's `size`.

        In a process group, all ranks see the values as of the last step, so they leave the training loop together.
        """
        if self.client is not None and self.client._restorer is not None:
            self.client._restorer.knows_clock = True
        return self._worker.info

    # ---- training ---------------------------------------------------------------------------------------------------

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Apply the gradients, end this worker's clock and update the parameters in place.

        Args:
            closure: A function that computes the gradients and returns the loss, as in `torch.optim`.

        Returns:
            The result of `closure`, or None without one.

        Raises:
            ConfigError: A group option has no server-side equivalent, or the script wrote Inf into a parameter.
            DeadlineError: A server did not respond in time.
            StoppedError: The job was stopped.
        """
        loss, scaler, self._calling_scaler = None, self._calling_scaler, None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._running_stats.save_or_restore()
        if self.client is not None:
            self._check_other_optimizers(self.client)
        if self._overlap is None:
            self._begin_update()
        if self._overlap is not None:
            self.inner._opt_called = True  # type: ignore[attr-defined]
            self._overlap.step(self)
            if self._factors is not None:
                self._factors.clear()
            return loss
        parameters = [mirror.parameter for mirror in self._trained.values()]
        written = self._write_detector.scan() if self._detects_writes else 0
        self._gradients.expose_overflow(self, scaler)
        weight = self._worker.reduce(parameters, float(self.examples), written if self._can_write else 0)
        self.inner._opt_called = True  # type: ignore[attr-defined]  # avoids the scheduler's missing-step warning
        is_finite = self._gradients.prepare(self, scaler)
        if not is_finite and self.client is not None:
            self.client.skip_step("the scaled gradients overflowed", warn=False)
        if self._steps_locally and is_finite:
            self._step_locally(weight)
        has_pulled = self._end_clock(
            self._tick if self._steps_locally else lambda client: self._send(client, weight, is_finite)
        )
        if self._refreshes_others or (self._steps_locally and has_pulled):  # a round ends for all optimizers at once
            self._refresh_others()
        return loss

    def _begin_update(self) -> None:
        """Let the client restore, capture or share state before this step changes it."""
        if self._is_group and not self._has_stepped:
            self._worker.call_client(lambda client: client._reach(StepPoint.UPDATE))  # an error reaches all ranks
        self._has_stepped = True
        if self.client is not None and self._saved_state is not None:
            with self.client.lock:
                self.client._begin_update()
                self._saved_state.on_step()

    def _step_locally(self, weight: float) -> None:
        """Run the wrapped optimizer and record the new values. Skip or undo a step with NaN or Inf."""
        if not self._is_group and self.client is not None and self.client._is_padding:
            return
        if names := self._gradients.nonfinite_names():
            if self.client is not None:
                self.client.skip_step(f"NaN or Inf in {names}")
            return
        self.inner.step()
        mirrors = self._trained.items()
        if not self._worker.call_client(lambda client: client.step_to({n: m.read() for n, m in mirrors}, weight)):
            self._end_clock(self._pull)  # loads the last finite values
            reset_nonfinite_moments(self.inner)

    def _check_other_optimizers(self, client: Client) -> None:
        for other in name_registry(client).optimizers:
            if other is not self and other._overlap is not None and other._overlap.has_pushed:
                raise ConfigError(
                    "step: backward() already pushed gradients for another optimizer that has overlap=True. "
                    "Call detach() on that model's output, or remove overlap=True from its optimizer."
                )

    def _end_clock(self, send: Callable[[Client], bool]) -> bool:
        """End the clock by calling `send`. If that has pulled values, load them into the parameters and return True."""
        if has_pulled := self._worker.call_client(send):
            self._worker.load(self._trained.values())
        self.came(self._trained.values())
        return has_pulled

    def came(self, mirrors: Iterable[ParameterMirror]) -> None:
        """Record that these parameters hold freshly pulled values, as the baseline for write detection. Internal."""
        if self._detects_writes:
            record_baseline(mirrors)
        elif self.client is not None:  # a refresh must still recognize the script's changes
            record_digests(mirrors)

    @property
    def _detects_writes(self) -> bool:
        """Whether direct writes to parameters must be detected, either to send them or to warn about them."""
        can_warn = self.client is not None and not name_registry(self.client).has_warned
        return self._can_write or (can_warn and not self._steps_locally)

    def _send(self, client: Client, weight: float, is_finite: bool) -> bool:
        """Push the gradients and end the clock. Return whether new values were pulled."""
        self._send_changes(client)
        grads = self._gradients.collect(self.thin) if is_finite else {}
        rows = self._take_row_gradients()
        if self._factors is not None:
            self._factors.clear()
        if grads or rows:
            client.push_pull({**grads, **rows}, weight, names=list(self._trained), out=self._arrays())
        else:
            self._tick(client)
        return True

    def _take_row_gradients(self) -> dict[str, Rows]:
        """Collect the embedding tables' gradients. Raise ConfigError if the learning rate has changed."""
        if not self._tables:
            return {}
        assert self.client is not None
        rate = name_registry(self.client).table_lr
        if other_rates := {group_lr(group) for group in self.param_groups} - {rate}:
            raise ConfigError(
                f"table {next(iter(self._tables))!r}: expected lr={rate:g} in all groups, got {min(other_rates):g}. "
                "Tables do not follow PyTorch schedulers or per-group learning rates. Use --schedule instead."
            )
        grads = {name: module.take() for name, module in self._tables.items()}
        return {name: rows for name, rows in grads.items() if rows is not None}

    def _send_changes(self, client: Client) -> None:
        """Send the group options and parameter values that the script has changed since the last step."""
        for (optimizer, lr, owner), names in self._group_tracker.take_changes(name_registry(client).sent_settings):
            if self._saved_state is None or (self._saved_state.sets_rates and not self._saved_state.may_lag):
                client.step_by(names, optimizer, lr, owner=owner)
            else:  # a group of previously frozen parameters must still be pushed and pulled
                client._worker.overrides.set_optimizer(names, OptimizerOverride(optimizer, lr, owner), send=False)
        if self._can_write:
            if written := self._write_detector.changes(client.pull):
                client.write(written)
        elif self._write_detector.modified and not name_registry(client).has_warned:
            name_registry(client).has_warned = True
            log.warning(
                "worker %d: The script modified parameter %r, but this step discards the change. Under %s with %d "
                "workers, sending it would overwrite other workers' updates. Use bsp to keep such changes.",
                client.rank, next(iter(self._write_detector.modified)), client.config.consistency, client.size,
            )  # fmt: skip

    def thin(self, mirror: ParameterMirror) -> Factors | None:
        """Return a parameter's gradient as sufficient factors, or None to send it dense. Internal."""
        return None if self._factors is None else self._factors.take(mirror)

    def _tick(self, client: Client) -> bool:
        pulls = client.fetches_next or not self._steps_locally
        client.tick()
        return pulls and self._pull(client)

    def _pull(self, client: Client) -> bool:
        client.pull(list(self._trained), out=self._arrays())
        return True

    def _arrays(self) -> dict[str, Array]:
        return {name: mirror.array for name, mirror in self._trained.items()}

    def _idle_clock(self, _: float) -> None:
        """End a clock without a gradient, and refresh all wrapped models with the other workers' updates."""
        self._end_clock(self._tick)
        self._refresh_others()

    def _refresh_others(self) -> None:
        for other in self._siblings:
            if other is not self and not other._trained.keys() <= self._trained.keys():
                other._end_clock(other._pull)

    def begin_clock(self, client: Client) -> None:
        """Send changed options and parameter writes before the clock's first overlapped push. Internal."""
        self._begin_update()
        if self._detects_writes:
            self._write_detector.scan()
        self._send_changes(client)

    def check_clock(self, client: Client) -> None:
        """Raise ConfigError if options or parameters changed after the clock's first overlapped push. Internal."""
        before = self._write_detector.modified
        if (
            self._detects_writes and self._write_detector.scan() and self._write_detector.modified != before
        ) or self._options_changed(client):
            raise ConfigError(
                "step: Parameters or group options changed after the first gradients were pushed. With overlap=True, "
                "change them before backward() or after step()."
            )

    def _options_changed(self, client: Client) -> bool:
        return any(True for _ in self._group_tracker.take_changes(name_registry(client).sent_settings))

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients of all parameters and embedding tables."""
        super().zero_grad(set_to_none)
        for module in self._tables.values():
            module.forget()

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Tell `GradScaler.step` to call `step` even after an overflow, so that this worker's clock still ends.

        Other callers get False, because Lightning would refuse to clip. Tables, which cannot be unscaled, are rejected.
        """
        if self._tables:
            check_conflicts({TABLES: True, TORCH_SCALER: True}, prefix=f"table {next(iter(self._tables))!r}")
        caller = sys._getframe(1).f_locals.get("self")
        if self._overlap is None and isinstance(caller, torch.amp.GradScaler):
            self._calling_scaler = caller
        return self._calling_scaler is not None

    def __getattr__(self, name: str) -> Any:
        """Forward `train` and `eval`, which frameworks call if an optimizer has them, as schedule-free ones do."""
        if name in ("train", "eval"):
            return getattr(self.inner, name)
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def pull(self) -> None:
        """Load the newest values that the consistency model provides into the parameters, without ending the clock.

        `step` does this itself. Call it under `ssp` or `async` after a long pause, such as an evaluation. Direct writes
        since the last step are lost. In a process group, every rank must call it.
        """
        self.synchronize()
        self._end_clock(self._pull)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without pushing them, like DDP's `no_sync`. It has an effect only with `overlap`."""
        with nullcontext() if self._overlap is None else self._overlap.no_sync():
            yield

    def synchronize(self) -> None:
        """Block until all parameters hold the values of the last step.

        This is needed only with `overlap`, before code that bypasses PyTorch's Python dispatch reads the parameters,
        such as TorchScript or `torch.func`.
        """
        for mirror in self._trained.values():
            wait_for_value(mirror.parameter)

    def barrier(self, *, timeout: float | None = None) -> None:
        """Call `client.barrier`, and refresh this optimizer's parameters on all ranks of `process_group`.

        Every rank must call it. Without a process group, it is the same as `client.barrier`.
        """
        names = self._worker.call_client(lambda client: torch_replica(client).barrier(set(self._trained), timeout))
        mirrors = [self._trained[name] for name in names]
        if self.client is not None:
            for mirror in mirrors:
                mirror.read()  # the refresh may have used another optimizer's host copy
        self._worker.load(mirrors)
        self.came(mirrors)

    def follow_rate(self, client: Client) -> None:
        """Do nothing. It exists for compatibility; `step` sends learning rate changes automatically."""

    def register_state(self, **owners: Stateful) -> None:
        """Include objects such as weight averages or data loaders in checkpoints and in `client.state()`.

        A restarted or new worker takes an object's state from a live worker, except that an iterable, such as a loader,
        is specific to its rank. The model's buffers and PyTorch's schedulers are included without this call. Nothing
        is saved on the nonzero ranks of a process group.

        Args:
            **owners: Objects with `state_dict` and `load_state_dict`, each saved under its keyword.

        Raises:
            ConfigError: An object lacks these methods.
        """
        for name, owner in owners.items():
            if not (hasattr(owner, "state_dict") and hasattr(owner, "load_state_dict")):
                raise ConfigError(
                    f"register_state: {name}: {type(owner).__name__} lacks state_dict or load_state_dict. "
                    "Use client.register_state with a getter and a setter instead."
                )
            if self.client is not None:
                if is_scheduler(owner):
                    for optimizer in name_registry(self.client).optimizers:
                        optimizer._saved_state.adopt(owner)
                get, load = partial(object_state, owner, name), partial(load_object_state, owner)
                is_loader = hasattr(owner, "__iter__") and not isinstance(owner, torch.nn.Module)
                self.client.register_state(name, get, load, moves_behind=not is_loader, replicated=not is_loader)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of new or previously frozen parameters. All workers must do so at the same clock."""
        super().add_param_group(param_group)
        if hasattr(self, "_worker"):  # false while the base class constructor adds the initial groups
            self._adopt_new_groups()
            if self._saved_state is not None:
                self._saved_state.add_groups()

    def state_dict(self) -> dict[str, Any]:
        """Return the wrapped optimizer's state. It includes moments only if the optimizer runs on the worker."""
        return self.inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load state into the wrapped optimizer. Moments held by the servers are unchanged, which logs a warning."""
        warn = bool(state_dict["state"]) or self._has_stepped  # Accelerate reloads a fresh state
        warn = warn and not (self.client is not None and self.client.is_resuming)  # servers resume too
        if self.client is not None and warn and not self._steps_locally and has_moments(self.inner):
            log.warning(
                "worker %d: load_state_dict restored the group options but no moments, because the servers hold those. "
                "Resume from a ps checkpoint to restore them, or create a new optimizer to reset them.",
                self.client.rank,
            )  # fmt: skip
        self.inner.load_state_dict(state_dict)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state

    # ---- internals --------------------------------------------------------------------------------------------------

    def _adopt_new_groups(self) -> None:
        """Register the model's new parameters with the run, and start training those in new parameter groups."""
        parameters = _parameters(self.model)
        indices = {id(parameter): index for index, parameter in enumerate(parameters.values())}
        groups = [
            [indices.get(id(parameter), -1) for parameter in group["params"]]
            for group in self.param_groups[len(self._group_tracker) :]
        ]
        if any(-1 in group for group in groups):
            raise ConfigError("optimizer: Some of its parameters are not in the model. Pass the whole model.")
        if self._steps_locally and self.client is not None:
            name_registry(self.client).check_trainable(self.client, self.param_groups[len(self._group_tracker) :])
        assignment = NameAssignment(
            *self._worker.call_client(lambda client: name_registry(client).assign(client, parameters, groups))
        )
        mirrors = {
            name: ParameterMirror(name, parameter)
            for name, parameter in zip(assignment.names, parameters.values(), strict=True)
        }
        self._trained |= {name: mirrors[name] for group in assignment.groups for name in group}
        if not self._trained:
            raise ConfigError("optimizer: It has no trainable parameters. Check the run's `frozen` overrides.")
        if assignment.new:
            new = {name: mirrors[name] for name in assignment.new}
            self._worker.call_client(lambda client: self._register(client, new))
            self._worker.load(new.values())
            self.came(new.values())
        if self.client is not None:
            replica = torch_replica(self.client)
            replica.mirrors |= self._trained
            if self._is_group:
                replica.shared.update(self._trained)
            model_state(self.client).add_model(self.model, mirrors, self._is_group)
        self._group_tracker.add(assignment.groups)
        remove_gradient_hooks(self._trained.values())  # a replaced optimizer may have left hooks
        if self._overlap is not None:
            self._overlap.install_hooks()

    def _register(self, client: Client, new: dict[str, ParameterMirror]) -> None:
        """Register parameters and load the servers' values. The first wrapper determines the run's optimizer."""
        names = name_registry(client)
        if not (names.optimizer or self._steps_locally):
            first = self._group_tracker.initial_settings()
            names.optimizer = first.optimizer.removesuffix("lr=1") + f"lr={first.lr!r}"
            if client.clock == 0:  # later, other workers may already have changed the settings
                names.sent_settings |= dict.fromkeys(self._trained, first)
        arrays = {name: mirror.read() for name, mirror in new.items()}
        frozen = dict.fromkeys(new.keys() - self._trained.keys(), Options(frozen=True))
        client.register(arrays, frozen, optimizer=names.optimizer, out=arrays)

    def _register_checkpoint_state(self, client: Client, scaler: torch.amp.GradScaler | None) -> None:
        """Register the optimizer, random generator and scaler states for this worker's checkpoints."""
        names = name_registry(client)
        names.optimizers.add(self)
        names.wrapper_count += 1
        suffix = str(names.wrapper_count) if names.wrapper_count > 1 else ""
        self._saved_state = OptimizerState(self, client, names.name, suffix)
        if not suffix:
            register_random_state(client, [p.device for group in self.param_groups for p in group["params"]])
        if scaler is not None:
            self.register_state(**{f"ps.torch.scaler{suffix}": scaler})


def _parameters(model: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    """Return a model's parameters by name, tied ones once. Raise ConfigError if there are none or any is lazy."""
    parameters = dict(unwrap_compiled(model).named_parameters())
    if not parameters:
        raise ConfigError("model: The model has no parameters.")
    lazy = [
        name
        for name, parameter in parameters.items()
        if isinstance(parameter, torch.nn.parameter.UninitializedParameter)
    ]
    if lazy:
        raise ConfigError(
            f"Parameter {lazy[0]!r} is lazy and not yet initialized. Run one batch through the model first."
        )
    return parameters


def _reject_parallel_wrappers(model: torch.nn.Module) -> None:
    """Raise ConfigError for DDP and FSDP models, which exchange gradients or shard parameters themselves."""
    for module in model.modules():
        kind = type(module).__name__
        if kind == "DistributedDataParallel":
            raise ConfigError(
                f"model: {kind} exchanges gradients itself. Pass the inner module instead, and its ranks as "
                "process_group=."
            )
        if kind == "FullyShardedDataParallel" or hasattr(module, "unshard"):
            raise ConfigError(
                f"model: {kind} has sharded parameters, which are not supported. Pass the module without FSDP, and "
                "its ranks as process_group=."
            )
