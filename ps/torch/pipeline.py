"""A `torch.nn.Sequential` in parts, each on a worker of its own: micro-batches go through them in a row."""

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
from ps.torch.shared_state import ConstantGuard, SharedState, find_shared_state
from ps.torch.tensors import from_array, to_array

log = logging.getLogger("ps")

Loss: TypeAlias = Callable[[torch.Tensor, Any], torch.Tensor]
ON, BACK, SCORES, NORM = "ps.torch.on", "ps.torch.back", "ps.torch.scores", "ps.torch.norm"  # mailboxes
CUT, TARGETS = "ps.torch.cut", "ps.torch.targets"  # mailboxes of the first clock
SHOWN = 64  # elements of the targets that two parts compare


class Pipeline(torch.nn.Sequential):
    """This worker's part of `model`, as a module whose parameters have the names that they have in the whole one.

    Every worker of a replica makes the same calls with the same batch; the run option `parts` says how many they are.
    The first part takes the inputs, the last one the targets. Wrap it, with its parameters, in a DistributedOptimizer.

    parts: how many layers each part gets, as (3, 2), or their number; then, and without it, the largest part has as few
    parameters as can be. micro_batches: what a batch is cut into, so that parts work at the same time (Huang et al.,
    GPipe, NeurIPS 2019). The loss is one of the whole batch, so gradients are those of the uncut model, to rounding;
    but batch norm sees micro-batches alone. Layers on the device "meta" get memory, and first values by their
    `reset_parameters`, where they belong: so no machine ever holds all of the model. Raises: ConfigError.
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
        lengths = _lengths(list(model), client.config.parts, parts, shared)
        first = sum(lengths[: client.part])
        super().__init__(OrderedDict(layers[first : first + lengths[client.part]]))
        self.client, self.micro_batches, self.has_ended = client, micro_batches, False
        self.cut = np.array([micro_batches, *lengths])
        self.is_first, self.is_last = client.part == 0, client.part == client.config.parts - 1
        if self.is_first and self.is_last and client.size > 1 and client.rank == 0:
            log.warning("Pipeline: each of %d workers has the whole model; psctl run --parts N cuts it", client.size)
        for name, layer in self.named_children():
            _materialise(name, layer)
        self._guards: list[ConstantGuard] = []
        for state in shared:
            uses = state.uses_in(range(first, first + len(self)))
            for module, attribute in uses:
                setattr(module, attribute, getattr(*uses[0]))  # leaving the meta device unties tensors
                if state.crosses(accumulate(lengths)):
                    self._guards.append(ConstantGuard(module, attribute, state.conflict))

    # ---- training ---------------------------------------------------------------------------------------------------

    def backward(self, inputs: Any, targets: Any, loss: Loss) -> float | None:
        """Leaves the gradients of `loss(model(inputs), targets)` where `loss.backward()` of the whole model would.

        inputs, targets: tensors, or arrays as `ps.data.shard` gives them; all parts have the same.
        Returns the loss on the last part, None on the others. Where the replica ends, as the job is stopped or another
        part was lost, there are no gradients and no loss; `client.should_stop` is true then.
        """
        inputs, targets = (torch.as_tensor(x) if isinstance(x, np.ndarray) else x for x in (inputs, targets))
        try:
            if self.client.clock == 0:
                self._check_alike(targets)
            sizes = [len(part) for part in np.array_split(np.empty(len(inputs)), min(self.micro_batches, len(inputs)))]
            came = self._forward(inputs.split(sizes), ON)
            if not self.is_last:
                self._back(came, [None] * len(came))
                return None
            return self._loss(came, targets, loss)
        except StoppedError as error:
            self._end(error)
            return None

    def _forward(self, inputs: Sequence[torch.Tensor], box: str) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """What has come in of each micro-batch, and what has come out."""
        self._check_end()
        came = []
        for part in inputs:
            if not self.is_first:
                part = self._receive(box)
                part.requires_grad_(part.is_floating_point() and torch.is_grad_enabled())
            first = part.clone() if part.requires_grad else part  # a layer may write into it, but into no leaf
            with ExitStack() as guards:
                for guard in self._guards:
                    guards.enter_context(guard.watch())
                out = super().forward(first)  # type: ignore[no-untyped-call]
            if not isinstance(out, torch.Tensor):
                raise ConfigError(f"model: expected layers that give one tensor, got {type(out).__name__}")
            if not self.is_last:
                self._send(box, out, self.client.part + 1)
            came.append((part, out))
        return came

    def _check_alike(self, targets: Any) -> None:
        """Else a part that has other batches of the same size, or another cut, would train on nonsense without a word.

        Only floats that are close count as the same: machines may have computed them. Raises: ConfigError.
        """
        self._check_end()
        client = self.client
        shown = np.empty(0)
        if isinstance(targets, torch.Tensor):
            shown = targets.detach().reshape(-1)[:SHOWN].cpu().double().numpy()
        if self.is_first:
            for part in range(1, client.config.parts):
                client.send(CUT, self.cut, part)
                client.send(TARGETS, shown, part)
            return
        cut, others = client.receive(CUT), client.receive(TARGETS)
        if not np.array_equal(cut, self.cut):
            (expected, *layers), (got, *own) = cut.tolist(), self.cut.tolist()
            raise ConfigError(
                f"Pipeline: expected micro_batches={expected}, parts={tuple(layers)} as on part 0, "
                f"got micro_batches={got}, parts={tuple(own)}"
            )
        if shown.size and others.size and not _are_close(shown, others):
            raise ConfigError(
                f"Pipeline.backward: expected the batch of part 0, got other targets on part {client.part}; give all "
                "parts the same batches, as ps.data.shard does, from data in the same order"
            )

    def _loss(self, came: list[tuple[torch.Tensor, torch.Tensor]], targets: Any, loss: Loss) -> float:
        """Of the whole batch: its mean may be of anything."""
        outs = [out.detach().requires_grad_() for _, out in came]
        value = loss(torch.cat(outs), targets)
        value.backward()
        self._back(came, [out.grad for out in outs])
        return float(value.detach())

    def _back(self, came: list[tuple[torch.Tensor, torch.Tensor]], grads: Sequence[torch.Tensor | None]) -> None:
        for (part, out), grad in zip(came, grads, strict=True):
            if not self.is_last and out.is_floating_point():
                grad = self._receive(BACK)
            if out.requires_grad:
                out.backward(grad)
            if not self.is_first and part.is_floating_point():
                self._send(BACK, torch.zeros_like(part) if part.grad is None else part.grad, self.client.part - 1)

    def clip_grad_norm_(self, max_norm: float) -> float:
        """As torch.nn.utils.clip_grad_norm_ of the whole model: all parts call it. Returns the norm before; 0 where the
        replica ends, as in `backward`."""
        client, parts = self.client, range(self.client.config.parts)
        own = sum((float(p.grad.double().square().sum()) for p in self.parameters() if p.grad is not None), 0.0)
        others = [part for part in parts if part != client.part]
        try:
            self._check_end()
            for part in others:
                client.send(f"{NORM}{client.part}", np.array(own), part)
            squares = {part: float(client.receive(f"{NORM}{part}")) for part in others} | {client.part: own}
        except StoppedError as error:
            self._end(error)
            return 0.0
        norm = float(np.sqrt(sum(squares[part] for part in parts)))
        for parameter in self.parameters():
            if parameter.grad is not None:
                parameter.grad.mul_(min(max_norm / (norm + 1e-6), 1.0))
        return norm

    # ---- evaluation -------------------------------------------------------------------------------------------------

    def forward(self, inputs: torch.Tensor) -> torch.Tensor | None:
        """What the whole model gives, on the last part; None on the others, which are called alike. No gradients.

        None also where the replica ends, as in `backward`.
        """
        try:
            with torch.no_grad():
                [(_, out)] = self._forward([inputs], SCORES)
        except StoppedError as error:
            self._end(error)
            return None
        return out if self.is_last else None

    # ---- copies -----------------------------------------------------------------------------------------------------

    def __deepcopy__(self, memo: dict[int, Any]) -> Pipeline:
        """An average of the model, say: with layers of its own, and the same client."""
        made = memo[id(self)] = type(self).__new__(type(self))
        memo[id(self.client)] = self.client
        made.__dict__.update(copy.deepcopy(self.__dict__, memo))
        return made

    def __getstate__(self) -> dict[str, Any]:
        """Saved as a whole it is layers alone."""
        return {**self.__dict__, "client": None}

    # ---- inside -----------------------------------------------------------------------------------------------------

    def _end(self, error: StoppedError) -> None:
        """The replica ends, and this clock has no gradient. Raises: the error, where only the other part has ended."""
        if not self.client.should_stop:
            raise error
        self.has_ended = True
        self.zero_grad()

    def _check_end(self) -> None:
        """Raises: StoppedError where a call before has met the end of the replica: others may wait for this one."""
        if self.has_ended:
            raise StoppedError("Pipeline: its replica has ended")

    def _send(self, name: str, tensor: torch.Tensor, part: int) -> None:
        self.client.send(name, to_array(tensor.detach().cpu().contiguous()), part)

    def _receive(self, name: str) -> torch.Tensor:
        device = next((parameter.device for parameter in self.parameters()), torch.device("cpu"))
        return from_array(self.client.receive(name)).to(device)


def _are_close(one: np.ndarray[Any, Any], other: np.ndarray[Any, Any]) -> bool:
    return one.shape == other.shape and np.allclose(one, other, rtol=1e-3, atol=1e-6, equal_nan=True)


def _lengths(
    layers: Sequence[torch.nn.Module], count: int, parts: int | Sequence[int] | None, shared: Sequence[SharedState]
) -> list[int]:
    """How many layers each part gets. count: of parts, as the run has it. Raises: ConfigError."""
    given = count if parts is None else parts if isinstance(parts, int) else len(parts)
    if given != count:
        raise ConfigError(f"parts: expected {count}, as the run has it, got {given}; start it with --parts {given}")
    sizes = [sum(parameter.numel() for parameter in layer.parameters()) for layer in layers]
    inseparable = [state for state in shared if state.needs_one_stage]
    if parts is None or isinstance(parts, int):
        lengths = _balanced(sizes, count, inseparable) or _balanced(sizes, count, [])  # the latter is rejected below
    else:
        lengths = list(parts)
        if min(lengths) < 1 or sum(lengths) != len(layers):
            raise ConfigError(
                f"parts: expected {count} numbers >= 1 that add up to {len(layers)} layers, got {lengths}"
            )
    if not lengths or not all(sum(sizes[sum(lengths[:i]) : sum(lengths[: i + 1])]) for i in range(count)):
        raise ConfigError(
            f"parts: expected at least one layer with parameters in each of {count} parts, got layers with "
            f"{sizes} parameters{f', cut as {lengths}' if lengths else ''}"
        )
    for state in inseparable:
        if state.crosses(accumulate(lengths)):
            raise ConfigError(state.conflict)
    return lengths


def _balanced(sizes: Sequence[int], count: int, inseparable: Sequence[SharedState]) -> list[int]:
    """Cuts a row of sizes so that the largest sum is as small as can be; each part has some. Empty: there is no way."""
    best: dict[int, tuple[int, list[int]]] = {0: (0, [])}  # layers so far -> the largest sum, and the cut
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


def _materialise(name: str, layer: torch.nn.Module) -> None:
    """Gives memory and first values to what was made on the device "meta". Raises: ConfigError."""
    if not any(one.is_meta for one in [*layer.parameters(), *layer.buffers()]):
        return
    layer.to_empty(device="cpu")
    for inner, module in layer.named_modules():
        if not any(True for _ in [*module.parameters(recurse=False), *module.buffers(recurse=False)]):
            continue
        if not hasattr(module, "reset_parameters"):
            where = f"{name}.{inner}".strip(".")
            raise ConfigError(
                f"layer {where!r}: expected reset_parameters, which gives first values to what was made on the device "
                f"meta, got a {type(module).__name__} without"
            )
        module.reset_parameters()
