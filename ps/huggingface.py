"""Hugging Face integration: a `transformers.Trainer` that trains through the parameter server."""

from __future__ import annotations

import logging
import math
import os
import sys
from collections.abc import Callable
from typing import Any, NoReturn

import torch
import transformers
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DistributedSampler
from transformers.trainer_pt_utils import find_batch_size
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, get_last_checkpoint, has_length

from ps.client.client import Client
from ps.client.state_entry import StepPoint
from ps.errors import ConfigError, DeadlineError
from ps.torch import DistributedOptimizer
from ps.torch import DistributedSampler as ResumableSampler
from ps.torch.trainer_data import ShardedStepBatches, StepBatches
from ps.torch.trainer_progress import TrainerProgress, counts_steps, move_scheduler

log = logging.getLogger("ps")


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """A `transformers.Trainer` that trains together with the other workers of a run.

    Each worker trains on its own data shard of `train_dataset`, shuffled by `data_seed` (or `seed`) and the epoch.
    Iterable datasets are not sharded. `per_device_train_batch_size`, gradient accumulation and `max_grad_norm` apply
    per worker, and `max_steps` counts clocks.

    The configured optimizer is wrapped in `ps.torch.DistributedOptimizer`, so it runs on the servers, or on the worker
    under `local`. Gradients are weighted by token count if the model reports one, otherwise by batch size. Logged
    metrics go to `client.log`, stopping the job ends training, and only the chief saves Trainer checkpoints.

    The Trainer's state is part of the job's checkpoints, so a resumed, restarted or new worker continues at the job's
    step, learning rate and data position.

    Args:
        client: The client from `ps.connect()`. All other arguments go to `transformers.Trainer`.

    Raises:
        ConfigError: The Trainer uses several devices or processes, or (when training starts) the optimizer has no
            server-side equivalent.
    """

    control: Any
    lr_scheduler: Any

    def __init__(self, *args: Any, client: Client, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.args.world_size > 1 or self.args.n_gpu > 1:
            raise ConfigError(
                f"args: A worker must be one process with at most one device, but the Trainer has "
                f"{self.args.world_size} processes with {self.args.n_gpu} devices each. Start one worker per device, "
                "each with its own CUDA_VISIBLE_DEVICES."
            )
        if (owner := self._find_override("_get_train_sampler")) and max(client.size, client.config.workers_max) > 1:
            raise ConfigError(
                f"{owner} has a sampler of its own, which ps.huggingface.Trainer cannot shard. Use the class "
                "unchanged, and start the script with psctl torchrun."
            )
        self.client = client
        self.distributed: DistributedOptimizer | None = None  # set when training starts
        self._progress: TrainerProgress  # set by `train`, like the following
        self._planned_epochs = 0
        self._sampler: ResumableSampler | None = None
        self._batches: StepBatches | None = None  # set when the first epoch begins
        self._loop: dict[str, Any] = {}  # the arguments of the current epoch
        self._is_restored = False
        self.callback_handler.callbacks.insert(0, _StepEnd(self._end_step))  # the others read what it corrects
        self.add_callback(Follow(client))
        self.add_callback(_RefreshModel(client))

    def _find_override(self, method: str) -> str | None:
        """Return the name of a class between this one and the standard Trainer that overrides a method."""
        order = type(self).__mro__
        between = order[order.index(Trainer) + 1 : order.index(transformers.Trainer)]
        return next((kind.__name__ for kind in between if method in vars(kind)), None)

    def train(
        self,
        resume_from_checkpoint: str | bool | None = None,
        trial: Any = None,
        ignore_keys_for_eval: list[str] | None = None,
        **kwargs: Any,
    ) -> Any:
        """Train, continuing where the job was interrupted, if it was.

        Args:
            resume_from_checkpoint: Not needed, because the job's own checkpoint determines where training continues.
            trial: As in `transformers.Trainer.train`, like `ignore_keys_for_eval`.

        Raises:
            ConfigError: `resume_from_checkpoint` refers to a Trainer checkpoint, but the job is new.
        """
        self._progress = TrainerProgress(self.client)
        try:
            self._check_folder(resume_from_checkpoint)
            return super().train(None, trial, ignore_keys_for_eval, **kwargs)
        finally:
            self._progress.detach()
            self._sampler, self._batches, self._is_restored = None, None, False  # ends the loader's processes

    def _check_folder(self, folder: Any) -> None:
        if folder is True:
            folder = get_last_checkpoint(self.args.output_dir) if os.path.isdir(self.args.output_dir) else None
        if not folder:
            return
        if not self._progress.continues:
            raise ConfigError(
                f"resume_from_checkpoint: A new job cannot continue from {folder}, because a Trainer checkpoint lacks "
                "the servers' optimizer state and the data position. To resume, run with the --checkpoint-dir of the "
                "interrupted job. To start from these weights, load them with from_pretrained() and omit "
                "resume_from_checkpoint."
            )
        step = self._progress.position.step
        if os.path.basename(os.path.normpath(folder)) != f"{PREFIX_CHECKPOINT_DIR}-{step}":
            log.warning("worker %d: Ignoring %s, because the job continues at step %d.", self.client.rank, folder, step)

    def create_optimizer(self, model: torch.nn.Module | None = None) -> torch.optim.Optimizer:
        """Create the Trainer's usual optimizer and wrap it in a `DistributedOptimizer`."""
        inner = super().create_optimizer(model)
        if not isinstance(getattr(inner, "optimizer", inner), DistributedOptimizer):  # Accelerate wraps it in turn
            self.optimizer = self.distributed = DistributedOptimizer(inner, self.model, self.client)
        optimizer: torch.optim.Optimizer = self.optimizer
        return optimizer

    def get_batch_samples(self, *args: Any, **kwargs: Any) -> tuple[list[Any], Any]:
        """Fetch one step's batches, and weight the step's gradient by their token or example count."""
        batches, items = super().get_batch_samples(*args, **kwargs)
        if self.distributed is not None:
            count = sum(find_batch_size(batch) or 1 for batch in batches) if items is None else int(items)
            self.distributed.examples = max(count, 1)
        return batches, items

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        if self.client.is_chief:
            super()._save_checkpoint(*args, **kwargs)

    def _get_train_sampler(self, train_dataset: Any = None) -> Any:
        if self._find_override("_get_train_sampler"):  # this is the only worker
            return super()._get_train_sampler(train_dataset)
        dataset = self.train_dataset if train_dataset is None else train_dataset
        if dataset is None or not has_length(dataset):
            return None
        if self.args.train_sampling_strategy != "random":
            raise ConfigError(
                f"args: train_sampling_strategy: expected random, got {self.args.train_sampling_strategy}. "
                "Other strategies do not shard the data across workers."
            )
        seed = self.args.seed if self.args.data_seed is None else self.args.data_seed
        if not self.is_in_train or self._batches is not None:  # the script only inspects the data
            return DistributedSampler(dataset, self.client.size, self.client.rank, seed=seed)
        self._sampler = ResumableSampler(dataset, seed=seed, client=self.client, name=self._progress.name)
        return self._sampler

    # ---- start-up ---------------------------------------------------------------------------------------------------

    def set_initial_training_values(self, args: Any, dataloader: Any, *others: Any, **kwargs: Any) -> tuple[Any, ...]:
        """Plan training as usual, but let `max_steps` take as many epochs as the job's workers need."""
        self._planned_epochs, *values = super().set_initial_training_values(args, dataloader, *others, **kwargs)
        is_elastic = args.max_steps > 0 and self._sampler is not None
        return sys.maxsize if is_elastic else self._planned_epochs, *values

    def _init_training_state(self, *args: Any, **kwargs: Any) -> tuple[int, int]:
        super()._init_training_state(*args, **kwargs)
        progress, state = self._progress, self.state
        progress.attach(self)
        state.num_train_epochs, state.best_model_checkpoint = self._planned_epochs, self._best_folder()
        if self._sampler is None or not progress.continues:
            return 0, 0
        return progress.position.epoch if progress.is_current else self._sampler.start_epoch, 0

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        if self.is_in_train and self._progress.continues and self._batches is None:  # `eval_on_start` has been done
            return {}
        if self.is_in_train:
            self._progress.position.evaluated_step = self.state.global_step
        return super()._evaluate(*args, **kwargs)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        if self.state.global_step <= self._progress.known_evaluations:  # callbacks must not count one twice
            self.control.should_evaluate = False
        super()._maybe_log_save_evaluate(*args, **kwargs)

    def _open_batches(self, loader: Any, length: int) -> StepBatches:
        position, accumulation = self._progress.position, self.args.gradient_accumulation_steps
        before, position.layout = position.layout, [self.client.size, self._train_batch_size * accumulation]
        if self._sampler is not None:
            return ShardedStepBatches(loader, accumulation, self._sampler, self._progress.unrecorded_steps)
        if self.client.size > 1 and not self.client.rank and (owner := self._find_override("get_train_dataloader")):
            log.warning(
                "%s builds its own loader, which ps does not shard. Unless the script does, all workers train on the "
                "same batches. Use the class unchanged, and start the script with psctl torchrun.", owner
            )  # fmt: skip
        if before and before != position.layout:
            log.warning(
                "worker %d: The position in %s was reached with %d workers and %d examples per worker and step, but "
                "now there are %d and %d, so examples may be repeated or skipped. A dataset with __len__ and "
                "__getitem__ and the standard loader resumes exactly.",
                self.client.rank, type(self.train_dataset).__name__, *before, *position.layout,
            )  # fmt: skip
        is_skipping = not (self.args.ignore_data_skip or self._is_finished())
        return StepBatches(loader, accumulation, length, position.step if is_skipping else 0)

    def _restore(self) -> None:
        """Apply the saved state. The loader's iterator must exist by now, because creating it draws a random number."""
        self._is_restored, progress = True, self._progress
        if self.distributed is not None and not counts_steps(self.lr_scheduler):
            self.distributed.register_state(**{f"ps.huggingface.{progress.name}.scheduler": self.lr_scheduler})
        if progress.continues or self.client.clock != progress.position.clock:
            self._catch_up()

    def _catch_up(self) -> None:
        """Take the job's state as of this clock, and do the logging, evaluation and saving that it still lacks."""
        self._progress.catch_up()
        self.state.best_model_checkpoint = self._best_folder()
        if not self._progress.position.is_superseded:
            self._move_scheduler()
        if self.control.should_save or self.control.should_evaluate:
            with self.client.lock:
                self.client._refresh_final(False, math.inf)
        self._log_save_evaluate()

    # ---- the training loop ------------------------------------------------------------------------------------------

    def _run_epoch(self, **loop: Any) -> None:
        """Train on this worker's part of what remains of an epoch, however many steps that takes."""
        self._loop, progress = loop, self._progress
        if self._batches is None:
            self._batches = self._open_batches(loop["train_dataloader"], loop["steps_in_epoch"])
        batches = self._batches
        if not self._is_finished():
            batches.open(loop["epoch"])
        if batches.steps_to_skip and batches.has_data:
            return
        if not self._is_restored:
            self._restore()
        has_trained = False
        while step_batches := self._fetch_step(batches):
            self._run_step(step_batches)
            has_trained = True
        if self.client.should_stop:
            progress.detach()
        self.control.should_training_stop |= self.client.should_stop or not batches.has_data
        if has_trained or progress.is_in_epoch(loop["epoch"]):
            self.control = self.callback_handler.on_epoch_end(self.args, self.state, self.control)
            self._log_save_evaluate()
            progress.mark_epoch_end()

    def _is_finished(self) -> bool:
        stoppers = [x for x in self.callback_handler.callbacks if isinstance(x, transformers.EarlyStoppingCallback)]
        has_stopped = any(0 < x.early_stopping_patience <= x.early_stopping_patience_counter for x in stoppers)
        return (
            self._progress.position.is_superseded
            or self._progress.has_stopped
            or 0 < self.args.max_steps <= self.state.global_step
            or (has_stopped and self._progress.continues)
        )

    def _fetch_step(self, batches: StepBatches) -> list[Any]:
        """Return the next step's batches, or none if the epoch or the training ends."""
        control, progress = self.control, self._progress
        control.should_training_stop |= self._is_finished()
        if control.should_training_stop or control.should_epoch_stop:
            return []
        fetched = batches.fetch()
        if self.client.clock != progress.position.clock and self.client._in_setup:  # it has waited for its share
            self._catch_up()
            control.should_training_stop |= self._is_finished()
        self._plan(batches)
        control.should_training_stop |= self.state.global_step >= self.state.max_steps
        return [] if control.should_training_stop else [self._prepare_input(batch) for batch in fetched]

    def _run_step(self, batches: list[Any]) -> None:
        """Run the standard Trainer's loop on one step's batches, leaving it where it would end the epoch."""
        one_step = {"train_dataloader": batches, "steps_in_epoch": len(batches), "num_update_steps_per_epoch": 1}
        self.callback_handler.on_epoch_end = _leave_loop
        try:
            super()._run_epoch(**self._loop | one_step)
        except _StepDoneError:
            self._progress.mark(self.client.clock, self._loop["epoch"])
            self.client._reach_from_loop(StepPoint.BATCH)  # a checkpoint includes the step's logging and evaluation
        finally:
            del self.callback_handler.on_epoch_end

    def _end_step(self) -> None:
        assert self._batches is not None
        self._plan(self._batches)
        self.state.epoch = self._batches.position
        self._progress.mark(self.client.clock, self._loop["epoch"])

    def _plan(self, batches: StepBatches) -> None:
        """Fit `state.max_steps` and the schedule to the number of steps that `num_train_epochs` now takes."""
        left = None if self.args.max_steps > 0 else batches.steps_left(self.args.num_train_epochs)
        if left is None or (total := self.state.global_step + left) == self.state.max_steps:
            return
        self.state.max_steps = total
        self.state.compute_steps(self.args, total)
        if left and self._created_lr_scheduler and isinstance(scheduler := self.lr_scheduler, LambdaLR):
            self.lr_scheduler = None
            self.create_scheduler(num_training_steps=total)
            replanned: Any = self.lr_scheduler  # a subclass's `create_scheduler` need not return it
            scheduler.lr_lambdas, self.lr_scheduler = replanned.lr_lambdas, scheduler
            self._move_scheduler()

    def _move_scheduler(self) -> None:
        if counts_steps(self.lr_scheduler):
            move_scheduler(self.lr_scheduler, self.state.global_step)

    def _get_grad_norm(self, *args: Any, **kwargs: Any) -> Any:
        position = self._progress.position  # the log entry at the end of an epoch repeats its last step's values
        position.grad_norm, position.learning_rate = super()._get_grad_norm(*args, **kwargs), self._get_learning_rate()
        return position.grad_norm

    def _log_save_evaluate(self) -> None:
        position = self._progress.position
        others = [self._loop[name] for name in ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")]
        self._maybe_log_save_evaluate(self._tr_loss, position.grad_norm, *others, learning_rate=position.learning_rate)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        self._progress.detach()
        self.state.best_model_checkpoint = self._best_folder()
        return super()._finalize_training(*args, **kwargs)

    def _best_folder(self) -> str | None:
        """Return the best Trainer checkpoint, which an earlier chief may have written. Other workers have none."""
        folder = os.path.join(self.args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{self.state.best_global_step}")
        return folder if self.client.is_chief and os.path.isdir(folder) else None


class _StepDoneError(Exception):
    """Leaves the standard Trainer's loop after one step."""


def _leave_loop(*_: Any) -> NoReturn:
    raise _StepDoneError


class _StepEnd(transformers.TrainerCallback):  # type: ignore[misc]
    """A Trainer callback that calls a function after each optimizer step."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._function()


class Follow(transformers.TrainerCallback):  # type: ignore[misc]
    """A Trainer callback that reports metrics and finished epochs to the run, and ends training when the job stops."""

    def __init__(self, client: Client) -> None:
        self.client = client

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, Any] | None = None, **_: Any) -> None:
        self.client.log(**{name: value for name, value in (logs or {}).items() if isinstance(value, int | float)})

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_training_stop |= self.client.should_stop

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if not control.should_training_stop:
            self.client.epoch_done(round(state.epoch) - 1)


class _RefreshModel(transformers.TrainerCallback):  # type: ignore[misc]
    """A Trainer callback that loads the servers' exact values before evaluating or saving, and when training ends."""

    def __init__(self, client: Client) -> None:
        self._client, self._has_ended = client, False

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._has_ended = False

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if control.should_training_stop:  # the last checkpoint is saved before `on_train_end`
            self.on_train_end(args, state, control)
        elif control.should_save or control.should_evaluate:
            with self._client.lock:
                self._client._refresh(math.inf)

    on_epoch_end = on_step_end

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        client = self._client
        if self._has_ended:
            return
        self._has_ended = True
        with client.lock:
            was_mid_round = client._end_training(math.inf)
            is_complete = state.global_step >= state.max_steps and not client.should_stop
            if is_complete and not client._worker.session.is_lockstep:
                try:  # bounded, because a worker with more steps to take may be waiting for this one to exit
                    client.barrier(timeout=client.config.timeout_s)
                except DeadlineError as error:
                    log.warning("worker %d: The model lacks other workers' last updates. %s", client.rank, error)
            client._refresh_final(was_mid_round, math.inf)
