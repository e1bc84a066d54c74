"""The progress of a Hugging Face Trainer, as worker state in the job's checkpoints."""

from __future__ import annotations

import json
import warnings
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary, ref

from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau
from transformers import DefaultFlowCallback, TrainerControl

from ps.client.client import Client

# The fields of `TrainerState` that training changes. The others follow from the script's arguments.
HISTORY_FIELDS = (
    "epoch", "log_history", "best_metric", "best_global_step", "num_input_tokens_seen",
    "total_flos",
)  # fmt: skip
DUE_FLAGS = ("should_log", "should_evaluate", "should_save", "should_epoch_stop")


@dataclass
class Position:
    """Where a Trainer was at the end of its latest step.

    Attributes:
        epoch_ended: The callbacks, evaluation and checkpoint at the end of `epoch` have run.
        loss: The sum of the losses since `logged_step`.
        evaluated_step: The step of the latest evaluation.
        is_superseded: A later `train` call has begun, so this one must not continue.
        layout: The number of workers and the examples per worker and step.
    """

    step: int = 0
    clock: int = 0
    epoch: int = 0
    epoch_ended: bool = False
    loss: Any = 0.0
    logged_step: int = 0
    grad_norm: Any = None
    learning_rate: float | None = None
    evaluated_step: int = -1
    is_superseded: bool = False
    layout: list[int] = field(default_factory=list)


class TrainerProgress:
    """The state of one `train` call. A script's calls are numbered, so that each continues from its own state.

    Attributes:
        name: The name of the call, and of its dataset.
        continues: An earlier process of the job began this call.
        unrecorded_steps: The steps before a checkpoint of an earlier release, which has no Trainer state.
        missed_steps: The steps between the saved state and this process's clock. Negative if the state is ahead.
        known_evaluations: A saved state that is ahead already includes the evaluations up to this step.
        has_stopped: A callback has stopped the worker that provided the saved state, at this clock or earlier.
    """

    def __init__(self, client: Client) -> None:
        calls = _CALLS.setdefault(client, [])
        if calls:
            calls[-1].position.is_superseded = True
        calls.append(self)
        self.name = f"trainer{len(calls)}" if len(calls) > 1 else "trainer"
        self._client = ref(client)  # the client owns this object through its registered state
        self._trainer: Any = None
        self._history: dict[str, Any] = {}  # as restored, or as training ended
        self._configured: list[dict[str, Any]] = []  # each stateful callback's arguments before training
        self._saved = ""  # JSON, which `register_state` sets if the job has any
        self._is_from_peer = False
        client.register_state(f"ps.huggingface.{self.name}", self._get, self._set, moves_behind=True, replicated=True)
        client._worker.rejoiner.obstacle = client._worker.rejoiner.obstacle or "the Trainer"
        clock = client.clock
        self.continues = bool(self._saved) or (clock > 0 and len(calls) == 1 and not client.has_ticked)
        self.position: Position = Position(clock=0 if self.continues else clock)
        is_unrecorded = self.continues and not self._saved and not client._worker.joins_late
        self.unrecorded_steps = clock if is_unrecorded else 0
        self._read_saved(clock)
        if client._restorer is not None:
            client._restorer.knows_clock = True

    def _read_saved(self, clock: int) -> None:
        """Adopt the saved state, and count the clocks that have passed since then as steps."""
        if self._saved:
            self._history = json.loads(self._saved)
            self.position = Position(**self._history.pop("position"))
        position, missed = self.position, clock - self.position.clock
        self.missed_steps, self.known_evaluations = missed, position.evaluated_step if missed < 0 else -1
        self.has_stopped = self._is_from_peer and missed >= 0 and self._history.get("has_stopped", False)
        if not (position.is_superseded or self.has_stopped):
            position.step += missed
            position.logged_step += missed
        position.clock = clock

    @property
    def is_current(self) -> bool:
        """Whether the saved state describes the clock at which this process begins to train."""
        return bool(self._saved) and not self.missed_steps

    def is_in_epoch(self, epoch: int) -> bool:
        """Return whether the saved state has begun an epoch and lacks the work at its end."""
        position = self.position
        is_over = position.epoch_ended or position.is_superseded or self.has_stopped
        return bool(self._saved) and position.epoch == epoch and not is_over

    def catch_up(self) -> None:
        """Load the job's state as of this clock into the Trainer, its callbacks, its scheduler and its model.

        A worker that has waited for its share of the data asks a peer again, because the others have trained and
        evaluated meanwhile.
        """
        client, layout = self._client(), self.position.layout
        assert client is not None
        if not self.position.is_superseded:
            client._reopen_setup()
            client.end_setup()
        self._read_saved(client.clock)
        self.continues, self.position.layout = True, layout
        self._load_state()
        self._load_loop()

    def attach(self, trainer: Any) -> None:
        """Load the saved state into a Trainer's new `TrainerState` and its callbacks, and save theirs from now on."""
        self._trainer = trainer
        self._configured = [callback.state().get("args", {}) for callback in _stateful_callbacks(trainer)]
        self._load_state()

    def _load_state(self) -> None:
        trainer = self._trainer
        trainer.state.global_step = self.position.step
        vars(trainer.state).update(self._history.get("state", {}))
        saved = list(self._history.get("callbacks", ()))
        for callback in _stateful_callbacks(trainer):
            if (entry := next((x for x in saved if x["kind"] == type(callback).__name__), None)) is not None:
                saved.remove(entry)
                for name, value in entry["attributes"].items():
                    setattr(callback, name, value)

    def _load_loop(self) -> None:
        """Restore the running loss, and what was still due after the last step. The Trainer resets both at start-up."""
        trainer, position = self._trainer, self.position
        trainer._total_loss_scalar += float(trainer._tr_loss - position.loss)  # `train_loss` covers only this process
        trainer._tr_loss.fill_(position.loss)
        trainer._globalstep_last_logged = position.logged_step
        if self.is_current:
            vars(trainer.control).update(self._history["due"])
        elif self._is_from_peer and self.missed_steps > 0 and not (position.is_superseded or self.has_stopped):
            # the peer was still in the step that ends at this clock, so its state lacks that step's evaluation
            due = DefaultFlowCallback().on_step_end(trainer.args, trainer.state, TrainerControl())
            trainer.control.should_evaluate = due.should_evaluate or self._history["due"]["should_evaluate"]

    def mark(self, clock: int, epoch: int) -> None:
        """Record the end of a step."""
        trainer, position = self._trainer, self.position
        position.step, position.clock = trainer.state.global_step, clock
        position.epoch, position.epoch_ended = epoch, False
        position.loss, position.logged_step = trainer._tr_loss.clone(), trainer._globalstep_last_logged

    def mark_epoch_end(self) -> None:
        """Record that the work at the end of an epoch is done."""
        if self._trainer is not None:
            self.mark(self.position.clock, self.position.epoch)
            self.position.epoch_ended = True

    def detach(self) -> None:
        """Keep the state as it is now, because a job that continues will not have done what follows."""
        if self._trainer is not None:
            self._history, self._trainer = json.loads(_encode(self._capture())), None

    def _capture(self) -> dict[str, Any]:
        trainer, control = self._trainer, self._trainer.control
        state = {name: getattr(trainer.state, name) for name in HISTORY_FIELDS}
        state["total_flos"] += trainer.current_flos
        callbacks = []
        for callback, configured in zip(_stateful_callbacks(trainer), self._configured, strict=False):
            exported = callback.state()
            changed = {k: v for k, v in exported.get("args", {}).items() if repr(v) != repr(configured.get(k))}
            callbacks.append({"kind": type(callback).__name__, "attributes": changed | exported.get("attributes", {})})
        worker = trainer.client._worker  # `should_stop` would handle messages, and raise in a failed job
        is_interrupted = worker.stopped is not None or worker.is_leaving
        is_early = trainer.state.global_step < trainer.state.max_steps and not is_interrupted
        due, has_stopped = {x: getattr(control, x) for x in DUE_FLAGS}, control.should_training_stop and is_early
        return {"state": state, "callbacks": callbacks, "due": due, "has_stopped": has_stopped}

    def _get(self) -> str:
        history = self._history if self._trainer is None else self._capture()
        return _encode(history | {"position": vars(self.position)})

    def _set(self, value: str) -> None:
        client = self._client()
        source = None if client is None else client._restoring
        self._saved, self._is_from_peer = value, source is not None and not source.is_file


_CALLS: WeakKeyDictionary[Client, list[TrainerProgress]] = WeakKeyDictionary()


def _stateful_callbacks(trainer: Any) -> list[Any]:
    return [callback for callback in trainer.callback_handler.callbacks if hasattr(callback, "from_state")]


def _encode(state: dict[str, Any]) -> str:
    return json.dumps(state, default=lambda value: value.tolist() if hasattr(value, "tolist") else str(value))


def counts_steps(scheduler: Any) -> bool:
    """Return whether a scheduler depends on the step alone, and not on a metric."""
    return isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)


def move_scheduler(scheduler: LRScheduler, step: int) -> None:
    """Advance a scheduler to a step, unless it is already there or beyond. A `LambdaLR` recomputes its rates."""
    if isinstance(scheduler, LambdaLR):
        step = max(step, scheduler.last_epoch)
        scheduler.last_epoch = step - 1
    elif getattr(scheduler, "last_epoch", step) == 0:  # the groups hold restored rates, which must not decay twice
        for group, rate in zip(scheduler.optimizer.param_groups, scheduler.get_last_lr(), strict=False):
            group["lr"] = rate
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about stepping before the optimizer
        for _ in range(step - getattr(scheduler, "last_epoch", step)):
            scheduler.step()
