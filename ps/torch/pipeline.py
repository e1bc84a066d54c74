"""Pipeline parallelism: split a `torch.nn.Sequential` into stages on separate workers, and stream micro-batches."""

from __future__ import annotations

import copy
import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import accumulate
from typing import Any, TypeAlias

import numpy as np
import torch

from ps.client.client import Client
from ps.errors import ConfigError, StoppedError
from ps.torch.numpy_bridge import from_array, to_array
from ps.torch.pipeline_tied_weights import ConstantGuard, SharedState, find_shared_state

log = logging.getLogger("ps")

Loss: TypeAlias = Callable[[torch.Tensor, Any], torch.Tensor]
FORWARD, BACKWARD, EVALUATION, NORM = "ps.torch.on", "ps.torch.back", "ps.torch.scores", "ps.torch.norm"  # mailboxes
SPLIT, TARGETS = "ps.torch.cut", "ps.torch.targets"  # mailboxes for the consistency check at clock 0
TARGET_SAMPLE_SIZE = 64  # number of target elements that the stages compare


class Pipeline(torch.nn.Sequential):
    """This worker's stage of a pipeline-parallel model, with the same parameter names as in the full model.

    `--pipeline-stages` sets the number of stages. All workers of a pipeline make the same calls with the same batch;
    the first stage uses the inputs and the last uses the targets. Wrap the stage in a `DistributedOptimizer`.

    The loss is computed over the whole batch, so gradients match the unsplit model up to rounding. Batch normalization,
    however, sees one micro-batch at a time. Layers may be reused, but layers that share trainable parameters, tables or
    changing buffers must be in the same stage.

    Args:
        model: The full model. Layers on the "meta" device are allocated only on their own stage and initialized with
            `reset_parameters`, so no machine has to hold the whole model.
        client: The client from `ps.connect()`.
        parts: The number of layers in each stage, such as (3, 2). If omitted or given as the number of stages, the
            split minimizes the parameter count of the largest stage.
        micro_batches: The number of micro-batches per batch, which lets stages work concurrently (Huang et al., GPipe,
            NeurIPS 2019).

    Raises:
        ConfigError: The model is not a `Sequential`, or it cannot be split as requested.
    """

    def __init__(
        self,
        model: torch.nn.Sequential,
        client: Client,
        *,
        parts: int | Sequence[int] | None = None,
        micro_batches: int = 4,
    ) -> None:
        if not isinstance(model, torch.nn.Sequential):
            raise ConfigError(
                f"model: expected a torch.nn.Sequential, got {type(model).__name__}; put its layers in one"
            )
        if micro_batches < 1:
            raise ConfigError(f"micro_batches: expected >= 1, got {micro_batches}")
        layers = list(zip(model._modules, model, strict=True))  # `named_children` skips repeated modules
        shared = find_shared_state(list(model))
        lengths = _stage_lengths(list(model), client.config.parts, parts, shared)
        first = sum(lengths[: client.part])
        super().__init__(OrderedDict(layers[first : first + lengths[client.part]]))
        self.client, self.micro_batches, self.has_ended = client, micro_batches, False
        self.cut = np.array([micro_batches, *lengths])
        self.is_first, self.is_last = client.part == 0, client.part == client.config.parts - 1
        if self.is_first and self.is_last and client.size > 1 and client.rank == 0:
            log.warning(
                "Pipeline: Each of the %d workers holds the whole model. Use --pipeline-stages N to split it.",
                client.size,
            )
        for name, layer in self.named_children():
            _materialize(name, layer)
        self._guards: list[ConstantGuard] = []
        for state in shared:
            uses = state.uses_in(range(first, first + len(self)))
            for module, attribute in uses:
                setattr(module, attribute, getattr(*uses[0]))  # leaving the meta device unties tensors
                if state.crosses(accumulate(lengths)):
                    self._guards.append(ConstantGuard(module, attribute, state.conflict))

    # ---- training ---------------------------------------------------------------------------------------------------

    def backward(self, inputs: Any, targets: Any, loss: Loss) -> float | None:
        """Run the forward and backward passes across all stages, and accumulate gradients in this stage's parameters.

        Args:
            inputs: The batch as a tensor or NumPy array, identical on all stages.
            targets: The targets, identical on all stages.
            loss: A function of (outputs, targets) that returns a scalar tensor.

        Returns:
            The loss on the last stage, and None on the others. If the job stops or another stage is lost, every stage
                returns None without gradients, and `client.should_stop` is true.
        """
        inputs, targets = (torch.as_tensor(x) if isinstance(x, np.ndarray) else x for x in (inputs, targets))
        try:
            if self.client.clock == 0:
                self._check_stages_agree(targets)
            sizes = [
                len(micro_batch)
                for micro_batch in np.array_split(np.empty(len(inputs)), min(self.micro_batches, len(inputs)))
            ]
            activations = self._forward(inputs.split(sizes), FORWARD)
            if not self.is_last:
                self._backward(activations, [None] * len(activations))
                return None
            return self._backward_from_loss(activations, targets, loss)
        except StoppedError as error:
            self._handle_stop(error)
            return None

    def _forward(self, inputs: Sequence[torch.Tensor], mailbox: str) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Run micro-batches through this stage, and return the (input, output) pair of each."""
        self._check_running()
        activations = []
        for stage_input in inputs:
            if not self.is_first:
                stage_input = self._receive(mailbox)
                stage_input.requires_grad_(stage_input.is_floating_point() and torch.is_grad_enabled())
            # In-place layers cannot modify an autograd leaf.
            writable = stage_input.clone() if stage_input.requires_grad else stage_input
            with ExitStack() as guards:
                for guard in self._guards:
                    guards.enter_context(guard.watch())
                out = super().forward(writable)  # type: ignore[no-untyped-call]
            if not isinstance(out, torch.Tensor):
                raise ConfigError(f"model: expected layers that return one tensor, got {type(out).__name__}")
            if not self.is_last:
                self._send(mailbox, out, self.client.part + 1)
            activations.append((stage_input, out))
        return activations

    def _check_stages_agree(self, targets: Any) -> None:
        """Raise ConfigError unless this stage has the same split and targets as stage 0.

        A mismatch with compatible shapes would otherwise train silently on wrong data. Targets are compared with a
        tolerance, because different machines may have computed them.
        """
        self._check_running()
        client = self.client
        sample = np.empty(0)
        if isinstance(targets, torch.Tensor):
            sample = targets.detach().reshape(-1)[:TARGET_SAMPLE_SIZE].cpu().double().numpy()
        if self.is_first:
            for stage in range(1, client.config.parts):
                client.send(SPLIT, self.cut, stage)
                client.send(TARGETS, sample, stage)
            return
        first_split, first_sample = client.receive(SPLIT), client.receive(TARGETS)
        if not np.array_equal(first_split, self.cut):
            (expected, *layers), (got, *own_layers) = first_split.tolist(), self.cut.tolist()
            raise ConfigError(
                f"Pipeline: expected micro_batches={expected}, parts={tuple(layers)} as on stage 0, "
                f"got micro_batches={got}, parts={tuple(own_layers)}"
            )
        if sample.size and first_sample.size and not _are_close(sample, first_sample):
            raise ConfigError(
                f"Pipeline.backward: Stage {client.part} has different targets than stage 0. Give all stages the same "
                "batches in the same order, for example with ps.data.shard."
            )

    def _backward_from_loss(
        self, activations: list[tuple[torch.Tensor, torch.Tensor]], targets: Any, loss: Loss
    ) -> float:
        """Compute and backpropagate the loss of the whole batch, which need not be a mean of micro-batch losses."""
        outs = [out.detach().requires_grad_() for _, out in activations]
        value = loss(torch.cat(outs), targets)
        value.backward()
        self._backward(activations, [out.grad for out in outs])
        return float(value.detach())

    def _backward(
        self, activations: list[tuple[torch.Tensor, torch.Tensor]], grads: Sequence[torch.Tensor | None]
    ) -> None:
        for (stage_input, out), grad in zip(activations, grads, strict=True):
            if not self.is_last and out.is_floating_point():
                grad = self._receive(BACKWARD)
            if out.requires_grad:
                out.backward(grad)
            if not self.is_first and stage_input.is_floating_point():
                self._send(
                    BACKWARD,
                    torch.zeros_like(stage_input) if stage_input.grad is None else stage_input.grad,
                    self.client.part - 1,
                )

    def clip_grad_norm_(self, max_norm: float) -> float:
        """Clip gradients by their norm over all stages, like `torch.nn.utils.clip_grad_norm_` on the full model.

        Every stage must call this.

        Returns:
            The total norm before clipping, or 0 if the job has stopped or another stage was lost.
        """
        client, stages = self.client, range(self.client.config.parts)
        local_square = sum(
            (float(p.grad.double().square().sum()) for p in self.parameters() if p.grad is not None), 0.0
        )
        others = [stage for stage in stages if stage != client.part]
        try:
            self._check_running()
            for stage in others:
                client.send(f"{NORM}{client.part}", np.array(local_square), stage)
            squares = {stage: float(client.receive(f"{NORM}{stage}")) for stage in others} | {client.part: local_square}
        except StoppedError as error:
            self._handle_stop(error)
            return 0.0
        norm = float(np.sqrt(sum(squares[stage] for stage in stages)))
        for parameter in self.parameters():
            if parameter.grad is not None:
                parameter.grad.mul_(min(max_norm / (norm + 1e-6), 1.0))
        return norm

    # ---- evaluation -------------------------------------------------------------------------------------------------

    def forward(self, inputs: torch.Tensor) -> torch.Tensor | None:
        """Evaluate the full model without gradients. Every stage must call this.

        Returns:
            The output on the last stage. None on other stages, and if the job has stopped or another stage was lost.
        """
        try:
            with torch.no_grad():
                [(_, out)] = self._forward([inputs], EVALUATION)
        except StoppedError as error:
            self._handle_stop(error)
            return None
        return out if self.is_last else None

    # ---- copies -----------------------------------------------------------------------------------------------------

    def __deepcopy__(self, memo: dict[int, Any]) -> Pipeline:
        """Copy the layers but share the client, for example to keep a moving average of the model."""
        clone = memo[id(self)] = type(self).__new__(type(self))
        memo[id(self.client)] = self.client
        clone.__dict__.update(copy.deepcopy(self.__dict__, memo))
        return clone

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without the client."""
        return {**self.__dict__, "client": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore a pickled pipeline. Files from earlier releases have no guards."""
        super().__setstate__({"_guards": [], **state})  # type: ignore[no-untyped-call]

    # ---- internals --------------------------------------------------------------------------------------------------

    def _handle_stop(self, error: StoppedError) -> None:
        """Mark the pipeline as stopped and drop its gradients. Re-raise `error` if this worker was not told to stop."""
        if not self.client.should_stop:
            raise error
        self.has_ended = True
        self.zero_grad()

    def _check_running(self) -> None:
        """Raise StoppedError if the pipeline has already stopped, because waiting for other stages could deadlock."""
        if self.has_ended:
            raise StoppedError("Pipeline: The job has stopped or another stage was lost.")

    def _send(self, name: str, tensor: torch.Tensor, stage: int) -> None:
        self.client.send(name, to_array(tensor.detach().cpu().contiguous()), stage)

    def _receive(self, name: str) -> torch.Tensor:
        device = next((parameter.device for parameter in self.parameters()), torch.device("cpu"))
        return from_array(self.client.receive(name)).to(device)


def _are_close(array: np.ndarray[Any, Any], other: np.ndarray[Any, Any]) -> bool:
    return array.shape == other.shape and np.allclose(array, other, rtol=1e-3, atol=1e-6, equal_nan=True)


def _stage_lengths(
    layers: Sequence[torch.nn.Module], count: int, parts: int | Sequence[int] | None, shared: Sequence[SharedState]
) -> list[int]:
    """Return the number of layers in each of the run's `count` stages. Raise ConfigError for an invalid split."""
    requested = count if parts is None else parts if isinstance(parts, int) else len(parts)
    if requested != count:
        raise ConfigError(
            f"parts: expected the run's {count} stages, got {requested}. Start it with --pipeline-stages {requested}."
        )
    sizes = [sum(parameter.numel() for parameter in layer.parameters()) for layer in layers]
    inseparable = [state for state in shared if state.needs_one_stage]
    if parts is None or isinstance(parts, int):
        # If shared state rules out every split, ignore it here so that the check below can name the conflict.
        lengths = _balance_stages(sizes, count, inseparable) or _balance_stages(sizes, count, [])
    else:
        lengths = list(parts)
        if min(lengths) < 1 or sum(lengths) != len(layers):
            raise ConfigError(
                f"parts: expected {count} numbers >= 1 that add up to {len(layers)} layers, got {lengths}"
            )
    if not lengths or not all(sum(sizes[sum(lengths[:i]) : sum(lengths[: i + 1])]) for i in range(count)):
        raise ConfigError(
            f"parts: expected at least one layer with parameters in each of {count} stages, got layers with "
            f"{sizes} parameters{f', split as {lengths}' if lengths else ''}"
        )
    for state in inseparable:
        if state.crosses(accumulate(lengths)):
            raise ConfigError(state.conflict)
    return lengths


def _balance_stages(sizes: Sequence[int], count: int, inseparable: Sequence[SharedState]) -> list[int]:
    """Split layers into `count` stages so that the largest has as few parameters as possible.

    Returns:
        The number of layers per stage. Empty if no split gives every stage some parameters and keeps each `inseparable`
            state within one stage.
    """
    best: dict[int, tuple[int, list[int]]] = {0: (0, [])}  # layers assigned -> (largest stage, stage lengths)
    for _ in range(count):
        longer: dict[int, tuple[int, list[int]]] = {}
        for start, (largest, lengths) in best.items():
            if any(state.crosses([start]) for state in inseparable):
                continue
            for stop in range(start + 1, len(sizes) + 1):
                size = sum(sizes[start:stop])
                if size and (stop not in longer or max(largest, size) < longer[stop][0]):
                    longer[stop] = max(largest, size), [*lengths, stop - start]
        best = longer
    return best.get(len(sizes), (0, []))[1]


def _materialize(name: str, layer: torch.nn.Module) -> None:
    """Allocate and initialize a layer created on the "meta" device. Raise ConfigError if it has no initializer."""
    if not any(tensor.is_meta for tensor in [*layer.parameters(), *layer.buffers()]):
        return
    layer.to_empty(device="cpu")
    for inner, module in layer.named_modules():
        if not any(True for _ in [*module.parameters(recurse=False), *module.buffers(recurse=False)]):
            continue
        if not hasattr(module, "reset_parameters"):
            path = f"{name}.{inner}".strip(".")
            raise ConfigError(
                f"Layer {path!r} ({type(module).__name__}) is on the meta device and cannot be initialized. "
                "Define reset_parameters(), or create the layer on a real device."
            )
        module.reset_parameters()
