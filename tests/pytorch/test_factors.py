"""Factored gradients of linear layers: same training result, predicted byte counts, and fallback to dense.

Factors are float32. The server sums an element's K products in a different order than PyTorch, so a step can differ by
K rounding errors of 2^-24 |U| |V|. For K = 8 and 20 steps at learning rate 0.05, the relative error is below 20 x 0.05
x 8 x 2^-24 = 5e-7, provided that |U| |V| does not exceed the weights. BOUND is twice that, and the observed error is
2e-8.
"""

from __future__ import annotations

import copy
import logging
import pickle
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

import ps
import ps.torch
from ps.compression.traffic_cost_model import HardwareProfile, factor_bytes
from tests.pytorch.models import BATCH, Problem, distance, flat, run, train_reference

FAST = HardwareProfile(server_flops=float("inf"))  # chooses factors whenever they are smaller
NEVER = HardwareProfile(server_flops=1.0)
BOUND = 1e-6
M, N = 96, 64  # layer shape; at 24 kB it gets its own slice
Batch = Callable[[nn.Module, int], torch.Tensor]  # (model, step) -> loss
Loop = Callable[[nn.Module, Any, int], None]  # runs one step's forward and backward passes


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.05)


def pushed_bytes(client: ps.Client) -> int:
    return client.metrics.snapshot().total("push_bytes", direction="sent")


def seeded(make: Callable[[], nn.Module]) -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(5)
        return make()


def normal(step: int, *shape: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(step))


def backward(loss: Batch) -> Loop:
    return lambda model, optimizer, step: loss(model, step).backward()


def square(model: nn.Module, step: int) -> torch.Tensor:
    loss: torch.Tensor = model(normal(step, BATCH, N)).square().mean()
    return loss


class Outcome:
    """One worker's final parameters and the bytes that it pushed in each step."""

    def __init__(self, model: nn.Module, nbytes: list[int]) -> None:
        self.values, self.nbytes = flat(model), nbytes

    @property
    def factored(self) -> list[bool]:
        """Whether each step pushed fewer bytes than the dense gradient has."""
        return [nbytes < 4 * len(self.values) for nbytes in self.nbytes]


def train_and_compare(
    make: Callable[[], nn.Module],
    loop: Loop,
    steps: int = 4,
    machine: HardwareProfile = FAST,
    wrapper: dict[str, Any] | None = None,
    **options: Any,
) -> Outcome:
    """Train on one worker, and assert that the result matches the same loop in plain PyTorch."""

    def train(client: ps.Client) -> Outcome:
        model = seeded(make)
        optimizer = ps.torch.DistributedOptimizer(sgd(model), model, client, **(wrapper or {}))
        client._worker.schemes.machine = machine
        nbytes = []
        for step in range(steps):
            before = pushed_bytes(client)
            optimizer.zero_grad()
            loop(model, optimizer, step)
            optimizer.step()
            nbytes.append(pushed_bytes(client) - before)
        return Outcome(model, nbytes)

    outcome: Outcome = run(train, **options)[0]
    model = seeded(make)
    plain = sgd(model)
    for step in range(steps):
        plain.zero_grad()
        loop(model, plain, step)
        plain.step()
    assert distance(outcome.values, flat(model)) < (1e-2 if outcome.values.dtype == torch.bfloat16 else BOUND)
    return outcome


def linear() -> nn.Module:
    return nn.Linear(N, M, bias=False)


# Factored gradients.


@pytest.mark.parametrize("servers", [1, 2])
def test_two_workers_match_single_process(servers: int) -> None:
    problem, steps = Problem("mlp"), 20

    def train(client: ps.Client) -> tuple[torch.Tensor, int]:
        model = problem.copy()
        optimizer = ps.torch.DistributedOptimizer(sgd(model), model, client)
        client._worker.schemes.machine = FAST
        for step in range(steps):
            optimizer.zero_grad()
            problem.loss(model, step, client.rank).backward()
            optimizer.step()
        client.barrier()
        return flat(model), pushed_bytes(client)

    outcomes = run(train, workers=2, servers=servers)
    # small parameters share a dense slice
    square, rest = factor_bytes(BATCH, 48, 48, 1, 1), 12 * 48 + 48 + 48 + 48 * 4 + 4
    for values, nbytes in outcomes:
        assert torch.equal(values, outcomes[0][0])
        assert nbytes == steps * (square + 4 * rest)
        assert 0 < distance(values, train_reference(problem, sgd, 2, steps)) < BOUND


def test_layer_sends_predicted_bytes() -> None:
    assert train_and_compare(linear, backward(square)).nbytes == [factor_bytes(BATCH, M, N, 1, 1)] * 4


def test_large_layer_is_sent_as_factors() -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        model(normal(step, BATCH, 1024)).square().mean().backward()

    assert (
        train_and_compare(lambda: nn.Linear(1024, 1024, bias=False), loop, 2).nbytes
        == [factor_bytes(BATCH, 1024, 1024, 1, 1)] * 2
    )


class Recurrent(nn.Module):
    """One layer, called three times; the last call has more positions."""

    def __init__(self) -> None:
        super().__init__()
        self.cell = nn.Linear(N, N, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        h = self.cell(torch.tanh(self.cell(x)))
        last: torch.Tensor = self.cell(torch.stack((h, x), 1))
        return last


def test_factors_include_rows_of_all_calls() -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        model(normal(step, 4, N)).square().mean().backward()

    assert train_and_compare(Recurrent, loop).nbytes == [factor_bytes(4 + 4 + 8, N, N, 1, 1)] * 4


class TiedLayers(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(N, N, bias=False), nn.Linear(N, N, bias=False)
        self.second.weight = self.first.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.second(torch.tanh(self.first(x)))
        return y


def test_tied_layers_concatenate_their_factors() -> None:
    assert train_and_compare(TiedLayers, backward(square)).nbytes == [factor_bytes(2 * BATCH, N, N, 1, 1)] * 4


@pytest.mark.parametrize("shape", [(N,), (3, 4, N), (2, 3, 2, N), (0, N)], ids=str)
def test_leading_dimensions_are_flattened_into_rows(shape: tuple[int, ...]) -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        model(input=normal(step, *shape)).square().sum().mul(0.01).backward()

    k = torch.Size(shape[:-1]).numel()
    assert train_and_compare(linear, loop).nbytes == [factor_bytes(k, M, N, 1, 1)] * 4


@pytest.mark.parametrize("mode", ["accumulate", "no_sync"])
def test_factors_accumulate_over_backward_calls(mode: str) -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        if mode == "no_sync" and hasattr(optimizer, "no_sync"):
            with optimizer.no_sync():
                square(model, 2 * step).backward()
        else:
            square(model, 2 * step).backward()
        square(model, 2 * step + 1).backward()

    wrapper = {"accumulate": 2} if mode == "accumulate" else {}
    assert train_and_compare(linear, loop, wrapper=wrapper).nbytes == [factor_bytes(2 * BATCH, M, N, 1, 1)] * 4


def test_factors_work_with_zeroed_gradients() -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        optimizer.zero_grad(set_to_none=False)
        square(model, step).backward()

    assert all(train_and_compare(linear, loop).factored)


def test_forward_without_backward_adds_no_rows() -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        square(model, step + 100)
        with torch.no_grad():
            square(model, step + 200)
        square(model, step).backward()

    assert all(train_and_compare(linear, loop).factored)


# Fallback to dense gradients.


@pytest.mark.parametrize("k", [38, 39])
def test_cost_rule_uses_total_row_count(k: int) -> None:
    """The break-even point is K = (M N - 4) / (M + N) = 38.375. Each of the two calls alone is below it."""

    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        (model(normal(step, 20, N)).square().sum() + model(normal(step + 50, k - 20, N)).square().sum()).mul(
            1e-3
        ).backward()

    assert train_and_compare(linear, loop).factored == [k == 38] * 4


def test_large_batch_is_dense_for_that_step_only() -> None:
    def uneven(model: nn.Module, optimizer: Any, step: int) -> None:
        large = model(normal(step + 50, 60, N)).square().mean() if step == 1 else 0
        (square(model, step) + large).backward()

    assert train_and_compare(linear, uneven).factored == [True, False, True, True]


def test_no_factors_are_recorded_when_dense_is_faster() -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        y = model(normal(step, BATCH, N))
        assert y._backward_hooks is None
        y.square().mean().backward()

    assert not any(train_and_compare(linear, loop, machine=NEVER).factored)


class WeightReuse(nn.Module):
    """A model that also uses a layer's weight directly: in a penalty, a matrix product or a tied embedding."""

    def __init__(self, mode: str) -> None:
        super().__init__()
        self.mode, self.layer = mode, nn.Linear(N, M, bias=False)
        if mode == "tied":
            self.tokens = nn.Embedding(M, N)
            self.tokens.weight = self.layer.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        weight, y = self.layer.weight, self.layer(x)
        if self.mode == "penalty":
            other = 1e-4 * weight.square().sum()
        elif self.mode == "matrix":
            other = nn.functional.linear(x, weight).sum() / 100
        else:
            other = self.tokens(torch.arange(BATCH)).sum() / 100
        loss: torch.Tensor = y.square().mean() + other
        return loss


@pytest.mark.parametrize("mode", ["penalty", "matrix", "tied"])
def test_weight_used_outside_its_layer_is_dense(mode: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="ps")

    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        model(normal(step, BATCH, N)).backward()

    assert not any(train_and_compare(lambda: WeightReuse(mode), loop).factored)
    assert caplog.text.count("dense, because its gradient differs from the product of the layer's factors") == 1


def double_after_backward(model: nn.Module, optimizer: Any, step: int) -> None:
    square(model, step).backward()
    for parameter in model.parameters():
        assert parameter.grad is not None
        parameter.grad.mul_(2)


def input_changes_after_backward(model: nn.Module, optimizer: Any, step: int) -> None:
    x = normal(step, BATCH, N)
    model(x).square().mean().backward()
    x.zero_()


def input_gradient_only(model: nn.Module, optimizer: Any, step: int) -> None:
    x = normal(step, BATCH, N).requires_grad_()
    model(x).sum().backward(inputs=[x])
    square(model, step).backward()


def autocast(model: nn.Module, optimizer: Any, step: int) -> None:
    with torch.autocast("cpu", torch.bfloat16):
        y = model(normal(step, BATCH, N))
    y.float().square().mean().backward()


@pytest.mark.parametrize("loop", [double_after_backward, input_changes_after_backward, input_gradient_only, autocast])
def test_loops_that_invalidate_factors_fall_back_to_dense(loop: Loop) -> None:
    assert not any(train_and_compare(linear, loop).factored)


def test_gradient_hook_forces_dense() -> None:
    def make() -> nn.Module:
        layer = nn.Linear(N, M, bias=False)
        layer.weight.register_hook(lambda grad: grad.clamp(-1e-3, 1e-3))
        return layer

    assert not any(train_and_compare(make, backward(square)).factored)


def test_model_with_factor_hooks_can_be_copied_and_pickled() -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        square(model, step).backward()
        for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
            assert torch.equal(flat(other), flat(model))
            square(other, step).backward()  # must not affect the original's factors

    assert all(train_and_compare(linear, loop).factored)


def test_gradient_modified_through_data_is_dense() -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        model(normal(step, BATCH, N)).square().mean().backward()
        next(model.parameters()).grad.data.mul_(2)  # type: ignore[union-attr]

    assert not any(train_and_compare(linear, loop).factored)


@pytest.mark.parametrize("wrapper", [{"clip_norm": 1e3}, {"scaler": torch.amp.GradScaler("cpu", enabled=False)}])
def test_clip_norm_and_scaler_force_dense(wrapper: dict[str, Any]) -> None:
    assert not any(train_and_compare(linear, backward(square), wrapper=wrapper).factored)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_other_dtypes_are_dense(dtype: torch.dtype) -> None:
    def loop(model: nn.Module, optimizer: Any, step: int) -> None:
        model(normal(step, BATCH, N).to(dtype)).square().mean().backward()

    assert not any(train_and_compare(lambda: linear().to(dtype), loop).factored)


@pytest.mark.parametrize("submodule", [False, True])
def test_compiled_layers_are_dense(submodule: bool) -> None:
    def make() -> nn.Module:
        layer = linear()
        if submodule:
            layer.compile(backend="eager")
            return nn.Sequential(layer)
        compiled = torch.compile(layer, backend="eager")
        assert isinstance(compiled, nn.Module)
        return compiled

    assert not any(train_and_compare(make, backward(square)).factored)


def test_nan_gradient_is_dropped_without_disabling_factors() -> None:
    def train(client: ps.Client) -> list[int]:
        model = seeded(linear)
        optimizer = ps.torch.DistributedOptimizer(sgd(model), model, client)
        client._worker.schemes.machine = FAST
        nbytes = []
        for scale in (float("nan"), 1.0):
            before = pushed_bytes(client)
            optimizer.zero_grad()
            (scale * square(model, 0)).backward()
            optimizer.step()
            nbytes.append(pushed_bytes(client) - before)
        return nbytes

    assert run(train) == [[0, factor_bytes(BATCH, M, N, 1, 1)]]


def test_link_is_measured_only_if_a_layer_can_be_factored() -> None:
    def train(client: ps.Client) -> tuple[bool, bool]:
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(N, M).double())  # ineligible: bundled, and float64
        ps.torch.DistributedOptimizer(sgd(model), model, client)
        return (
            client._worker.bandwidth > 0,
            client._worker.schemes.machine.link_bytes_per_s == HardwareProfile().link_bytes_per_s,
        )

    def train_eligible(client: ps.Client) -> tuple[bool, bool]:
        model = linear()
        ps.torch.DistributedOptimizer(sgd(model), model, client)
        return client._worker.bandwidth > 0, client._worker.schemes.machine.link_bytes_per_s == client._worker.bandwidth

    assert run(train) == [(False, True)]
    assert run(train_eligible) == [(True, True)]


def test_factor_choice_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="ps")
    train_and_compare(linear, backward(square))
    assert caplog.text.count("'weight': factors, 5.1 kB instead of 24.6 kB per push: K = 8") == 1


def test_dense_choice_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """Without this log line, `--factors workers` would silently have no effect on a fast link."""
    caplog.set_level(logging.INFO, logger="ps")

    def train(client: ps.Client) -> None:
        model = nn.Linear(8, 8, bias=False)
        optimizer = ps.torch.DistributedOptimizer(sgd(model), model, client)
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.ones(99, 8)).sum().backward()
            optimizer.step()

    run(train)
    assert caplog.text.count("'weight': dense, ") == 1


# Factor broadcast between workers.


def adamw_in_groups(model: nn.Module) -> torch.optim.Optimizer:
    biases = [parameter for parameter in model.parameters() if parameter.ndim == 1]
    rest = [parameter for parameter in model.parameters() if parameter.ndim > 1]
    return torch.optim.AdamW([{"params": biases, "weight_decay": 0.0}, {"params": rest}], 0.01, weight_decay=0.1)


@pytest.mark.parametrize("make", [sgd, adamw_in_groups])
def test_factor_broadcast_matches_server_update(
    make: Callable[[nn.Module], torch.optim.Optimizer],
) -> None:
    """Uses a scheduler and parameter groups, and requires bitwise equality with `--factors server`."""
    problem, steps = Problem("mlp"), 8

    def train(client: ps.Client) -> tuple[torch.Tensor, list[int]]:
        model, pulled = problem.copy(), []
        optimizer = ps.torch.DistributedOptimizer(make(model), model, client)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        client._worker.schemes.machine = FAST
        for step in range(steps):
            optimizer.zero_grad()
            problem.loss(model, step, client.rank).backward()
            optimizer.step()
            schedule.step()
            pulled.append(client.metrics.snapshot().total("pull_bytes", direction="received"))
        return flat(model), pulled

    via_server, via_workers = (run(train, workers=2, servers=2, seed=1, factors=mode) for mode in ("server", "workers"))
    for (expected, dense), (values, pulled) in zip(via_server, via_workers, strict=True):
        assert torch.equal(values, expected)
        assert pulled[-1] - pulled[-2] < dense[-1] - dense[-2] - 4 * 48 * 48 + 500, "the 48 x 48 layer is not pulled"
