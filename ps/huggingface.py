"""Hugging Face integration: a `transformers.Trainer` that trains through the parameter server."""

from __future__ import annotations

import logging
import math
from typing import Any

import torch
import transformers
from torch.utils.data import DistributedSampler
from transformers.trainer_pt_utils import find_batch_size
from transformers.trainer_utils import has_length

from ps.client.client import Client
from ps.errors import ConfigError, DeadlineError
from ps.torch import DistributedOptimizer

log = logging.getLogger("ps")


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """A `transformers.Trainer` that trains together with the other workers of a run.

    Each worker trains on its own data shard of `train_dataset`, shuffled by `data_seed` (or `seed`) and the epoch.
    Iterable datasets are not sharded. `per_device_train_batch_size`, gradient accumulation and `max_grad_norm` apply
    per worker, and `max_steps` counts clocks.

    The configured optimizer is wrapped in `ps.torch.DistributedOptimizer`, so it runs on the servers, or on the worker
    under `local`. Gradients are weighted by token count if the model reports one, otherwise by batch size. Logged
    metrics go to `client.log`, stopping the job ends training, and only rank 0 saves Trainer checkpoints.

    Args:
        client: The client from `ps.connect()`. All other arguments go to `transformers.Trainer`.

    Raises:
        ConfigError: The Trainer uses several devices or processes, or (when training starts) the optimizer has no
            server-side equivalent.
    """

    def __init__(self, *args: Any, client: Client, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.args.world_size > 1 or self.args.n_gpu > 1:
            raise ConfigError(
                f"args: A worker must be one process with at most one device, but the Trainer has "
                f"{self.args.world_size} processes with {self.args.n_gpu} devices each. Start one worker per device, "
                "each with its own CUDA_VISIBLE_DEVICES."
            )
        self.client = client
        self.distributed: DistributedOptimizer | None = None  # set when training starts
        self.add_callback(Follow(client))
        self.add_callback(_RefreshModel(client))

    def create_optimizer(self, model: torch.nn.Module | None = None) -> torch.optim.Optimizer:
        """Create the Trainer's usual optimizer and wrap it in a `DistributedOptimizer`."""
        inner = super().create_optimizer(model)
        if self.distributed is None:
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
        if self.client.rank == 0:
            super()._save_checkpoint(*args, **kwargs)

    def _get_train_sampler(self, train_dataset: Any = None) -> Any:
        dataset = self.train_dataset if train_dataset is None else train_dataset
        if dataset is None or not has_length(dataset):
            return None
        if self.args.train_sampling_strategy != "random":
            raise ConfigError(
                f"args: train_sampling_strategy: expected random, got {self.args.train_sampling_strategy}. "
                "Other strategies do not shard the data across workers."
            )
        seed = self.args.seed if self.args.data_seed is None else self.args.data_seed
        return DistributedSampler(dataset, self.client.size, self.client.rank, seed=seed)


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
