"""A training problem with varied parameter layouts, as a `ps` script and as a single-process NumPy reference.

The gradient is a * (w - target), with a different target for each (worker, clock, push, parameter). It depends on the
pulled values, so a bitwise comparison detects any stale or torn read.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ps.client.client import Client
from ps.keyspace import Options
from ps.optim import optimizer, schedule
from ps.optim.base import Step
from ps.types import Array, Float
from tests.sim.oracles.formulas import FORMULAS

SLICE_ELEMENTS = 4200  # tests use this as SLICE_ELEMENTS_MAX, so that small arrays span several slices

Values = dict[str, Array]

BUNDLE: dict[str, tuple[int, ...]] = {"w": (3, 4), "b": (5,), "scale": (), "none": (0, 3)}  # one slice
DOUBLE: dict[str, tuple[int, ...]] = {"double.w": (7, 2), "double.b": (3,)}  # one float64 slice
LARGE: dict[str, tuple[int, ...]] = {"whole": (41, 100)}  # one slice; 16,400 bytes is too large to bundle
ROW_SPLIT: dict[str, tuple[int, ...]] = {"cut": (70, 101)}  # split between rows
WIDE: dict[str, tuple[int, ...]] = {"wide": (2, 4500)}  # split within rows
GROUPS = (BUNDLE, DOUBLE, LARGE, ROW_SPLIT, WIDE)  # the parameters of a group are pushed together


@dataclass(frozen=True)
class Push:
    """The parameter names and weight of one push call."""

    names: tuple[str, ...]
    weight: float


@dataclass
class Problem:
    """A workload in which the seed determines every worker's calls at every clock.

    Attributes:
        uneven: Pushes have different weights.
        sparse: Each push covers a random subset of the groups, possibly none.
        repeated: A clock has up to three pushes.
        lazy: After the first clock, only some parameters are pulled; the rest use their last pulled values.
        groups: The parameters of the model.
    """

    seed: int
    workers: int
    clocks: int
    uneven: bool = True
    sparse: bool = False
    repeated: bool = False
    lazy: bool = False
    groups: Sequence[dict[str, tuple[int, ...]]] = GROUPS
    options: dict[str, Options] = field(default_factory=dict)

    def initial(self) -> Values:
        """Return the initial parameters. Rank 0 registers these, and the other ranks register zeros."""
        rng = np.random.default_rng(self.seed)
        names = [(name, shape) for group in self.groups for name, shape in group.items()]
        return {name: np.asarray(rng.standard_normal(shape), dtype_of(name)) for name, shape in names}

    def pulls(self, rank: int, clock: int) -> list[str]:
        """Return the names that a worker pulls at a clock."""
        names = [name for group in self.groups for name in group]
        if not self.lazy or clock == 0:
            return names
        keep = np.random.default_rng([self.seed, 8, rank, clock]).random(len(names)) < 0.5
        return [name for name, selected in zip(names, keep, strict=True) if selected]

    def pushes(self, rank: int, clock: int) -> list[Push]:
        """Return a worker's push calls at a clock, in order."""
        rng = np.random.default_rng([self.seed, 7, rank, clock])
        calls = int(rng.integers(1, 4)) if self.repeated else 1
        pushes = []
        for _ in range(calls):
            selected = [group for group in self.groups if not self.sparse or rng.random() < 0.6]
            names = tuple(name for group in selected for name in group)
            weight = float(rng.choice([1.0, 2.0, 0.3, 7.7])) if self.uneven else 1.0
            if names:
                pushes.append(Push(names, weight))
        return pushes

    def gradient(self, rank: int, clock: int, call: int, name: str, value: Array) -> Array:
        """Compute one parameter's gradient at `value`, in its master dtype."""
        target = np.random.default_rng([self.seed, rank, clock, call, zlib.crc32(name.encode())])
        return np.asarray((value - target.standard_normal(value.shape).astype(value.dtype)) * value.dtype.type(0.75))

    def gradients(self, rank: int, clock: int, call: int, push: Push, values: Values) -> Values:
        """Compute all gradients of one push."""
        return {name: self.gradient(rank, clock, call, name, values[name]) for name in push.names}

    def train(self, client: Client) -> list[Values]:
        """Run the training loop from `client.clock`, and return the result of every pull."""
        return self.run(client)

    def run(self, client: Client, spend: Callable[[int], float] = lambda clock: 0.0) -> list[Values]:
        """Run the training loop with `spend(clock)` seconds of compute time per clock."""
        initial = self.initial()
        client.register({n: v if client.rank == 0 else np.zeros_like(v) for n, v in initial.items()}, self.options)
        cache: Values = {}
        reads = []
        for clock in range(client.clock, self.clocks):
            pulled = client.pull(self.pulls(client.rank, clock))
            reads.append(pulled)
            cache = {**cache, **pulled}
            if seconds := spend(clock):
                client.spend(seconds)
            for call, push in enumerate(self.pushes(client.rank, clock)):
                grads = self.gradients(client.rank, clock, call, push, cache)
                client.push(grads, weight=push.weight)
                for grad in grads.values():
                    grad[...] = np.nan  # the caller may overwrite its arrays as soon as push returns
            client.tick()
        return [*reads, client.pull()]

    def reference_bsp(self, spec: str, schedule_spec: str = "constant") -> list[Values]:
        """Compute BSP in a single process, and return the parameters at every clock.

        Each clock takes one optimizer step per parameter with g = sum(dtype(weight) * g_k) / dtype(sum of weights),
        summed by rank and then by push order.
        """
        values, factor = self.initial(), schedule(schedule_spec).factor
        steps = {name: make_step(spec, value, self.options.get(name, Options())) for name, value in values.items()}
        caches: list[Values] = [{} for _ in range(self.workers)]
        history = [values]
        for clock in range(self.clocks):
            weighted_grads: dict[str, list[tuple[float, Array]]] = {name: [] for name in values}
            for rank, cache in enumerate(caches):
                cache.update({name: values[name] for name in self.pulls(rank, clock)})
                for call, push in enumerate(self.pushes(rank, clock)):
                    for name, grad in self.gradients(rank, clock, call, push, cache).items():
                        weighted_grads[name].append((push.weight, grad))
            stepped = {
                name: steps[name](values[name], combine(update, spec == "add"), factor(clock))
                for name, update in weighted_grads.items()
                if update
            }
            values = {**values, **stepped}
            history.append(values)
        return history

    def reference_sequential(self, spec: str, schedule_spec: str = "constant") -> list[Values]:
        """Compute sequential training for worker 0, one step per push, and return the parameters at every clock."""
        values, factor = self.initial(), schedule(schedule_spec).factor
        steps = {name: make_step(spec, value, self.options.get(name, Options())) for name, value in values.items()}
        cache: Values = {}
        history = [values]
        for clock in range(self.clocks):
            cache.update({name: values[name] for name in self.pulls(0, clock)})
            for call, push in enumerate(self.pushes(0, clock)):
                for name, grad in self.gradients(0, clock, call, push, cache).items():
                    update = combine([(push.weight, grad)], summed=True) if spec == "add" else grad
                    values = {**values, name: steps[name](values[name], update, factor(clock))}
            history.append(values)
        return history


def dtype_of(name: str) -> Any:
    return np.float64 if name.startswith("double") else np.float32


def combine(weighted_grads: Sequence[tuple[float, Array]], summed: bool = False) -> Array:
    """Return the weighted mean, or the sum if `summed` is set, accumulating in order in the gradients' dtype."""
    dtype = weighted_grads[0][1].dtype.type
    total = weighted_grads[0][1] * dtype(weighted_grads[0][0])
    for weight, grad in weighted_grads[1:]:
        total = total + grad * dtype(weight)
    if summed:
        return np.asarray(total)
    return np.asarray(total / dtype(math.fsum(dtype(weight) for weight, _ in weighted_grads)))


def make_step(spec: str, like: Array, options: Options = Options()) -> Callable[[Array, Array, float], Array]:
    """Return a stateful function (values, gradient, schedule factor) -> new values for one parameter.

    It uses the reference formula if there is one, or else the optimizer's `update` on the unsliced parameter.
    """
    rule = optimizer(spec)
    decay = rule.weight_decay if options.weight_decay is None else options.weight_decay
    name = spec.partition(":")[0]
    state: list[Float] = [np.zeros(like.size, like.dtype) for _ in rule.state]
    memory: dict[str, Array] = {}
    number = 0

    def step(w: Array, g: Array, factor: float = 1.0) -> Array:
        nonlocal number
        number += 1
        lr = rule.lr * factor * options.lr_scale
        if name in FORMULAS:
            g = g + w * w.dtype.type(decay) if decay else g
            return np.asarray(FORMULAS[name](w, g, memory, lr, number, rule))
        out = np.empty(w.size, w.dtype)
        flat = np.ascontiguousarray(g).reshape(-1)
        rule.update(np.ascontiguousarray(w).reshape(-1), flat, state, out, Step(lr, decay, number))
        return out.reshape(w.shape)

    return step
