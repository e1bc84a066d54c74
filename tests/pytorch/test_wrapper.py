"""`DistributedOptimizer` under every consistency model, with unusual models and with invalid usage."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import ps
from ps.errors import ConfigError, Error
from ps.torch import DistributedOptimizer
from tests.pytorch.models import OptimizerFactory, Problem, flat, run, train_distributed, train_reference
from tests.run_configs import MODELS

MLP = Problem("mlp")
State = dict[str, torch.Tensor]  # a model's state_dict


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.1)


def with_momentum(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 0.01)


def run_distributed(
    loop: Callable[[nn.Module, DistributedOptimizer], None],
    model: nn.Module = MLP.model,
    make: OptimizerFactory = sgd,
    servers: int = 1,
    **wrapper: Any,
) -> State:
    """Run `loop` on a copy of `model` in a one-worker cluster, and return the final state_dict."""

    def train(client: ps.Client) -> State:
        local = copy.deepcopy(model)
        loop(local, DistributedOptimizer(make(local), local, client, **wrapper))
        return local.state_dict()  # waits for pending pulls

    state: State = run(train, servers=servers)[0]
    return state


def run_plain(loop: Callable[[nn.Module, torch.optim.Optimizer], None], model: nn.Module = MLP.model) -> State:
    """Run `loop` on a copy of `model` with plain PyTorch, and return the final state_dict."""
    local = copy.deepcopy(model)
    loop(local, sgd(local))
    return local.state_dict()


def assert_rejected(message: str, model: nn.Module = MLP.model, make: OptimizerFactory = sgd, **options: Any) -> None:
    """Assert that wrapping the model in a cluster with `options` raises an error that matches `message`."""

    def train(client: ps.Client) -> None:
        local = copy.deepcopy(model)
        with pytest.raises(ConfigError, match=message):
            DistributedOptimizer(make(local), local, client)

    run(train, **options)


@pytest.mark.parametrize("options", MODELS, ids=lambda options: ",".join(options.values()))
def test_same_script_trains_under_every_consistency_model(options: dict[str, Any]) -> None:
    values = train_distributed(MLP, with_momentum, 2, 50, seed=1, **options)
    before = MLP.full_loss(flat(MLP.model))
    assert all(MLP.full_loss(tensor) < 0.5 * before for tensor in values)


@pytest.mark.parametrize("inner", [with_momentum, adamw])
@pytest.mark.parametrize("model", ["local", "async_local"])
def test_single_worker_local_steps_match_inner_optimizer(model: str, inner: OptimizerFactory) -> None:
    """With one worker and the outer optimizer `sgd:lr=1`, the servers adopt the worker's parameters exactly."""
    problem = Problem("mlp", dtype=torch.float64)
    values = train_distributed(problem, inner, 1, 12, servers=1, consistency=f"{model}:every=4", optimizer="sgd:lr=1")
    torch.testing.assert_close(values[0], train_reference(problem, inner, 1, 12), rtol=1e-12, atol=1e-14)


@pytest.mark.parametrize(
    ("every", "fragments", "overlap", "mix"), [(4, 2, 0, 0.0), (6, 3, 1, 0.5), (4, 4, 0, 0.25), (5, 1, 4, 0.5)]
)
def test_streaming_diloco_matches_reference(every: int, fragments: int, overlap: int, mix: float) -> None:
    """Compare two workers after 21 steps with algorithm 2 of Douillard et al., arXiv 2501.18512."""
    problem, decay = Problem("mlp", dtype=torch.float64), 0.5

    def bundles(client: ps.Client) -> list[tuple[str, ...]]:
        model = problem.copy()
        DistributedOptimizer(with_momentum(model), model, client)
        return client.bundles

    (slices,) = run(bundles)
    fragment = {name: i % fragments for i, names in enumerate(slices) for name in names}
    assert len(slices) == 3
    models = [problem.copy() for _ in range(2)]
    inner, params = [with_momentum(model) for model in models], [dict(model.named_parameters()) for model in models]
    theta = {name: tensor.detach().clone() for name, tensor in params[0].items()}
    anchor, velocity = dict(theta), {name: torch.zeros_like(tensor) for name, tensor in theta.items()}
    in_flight: list[tuple[int, str, torch.Tensor]] = []
    for clock in range(1, 22):
        for worker, model in enumerate(models):
            model.zero_grad()
            problem.loss(model, clock - 1, worker).backward()
            inner[worker].step()
        with torch.no_grad():
            for name in theta:
                if (clock - fragment[name] * every // fragments) % every == 0:
                    pseudo_grad = anchor[name] - (params[0][name] + params[1][name]) / 2
                    velocity[name] = decay * velocity[name] + pseudo_grad
                    theta[name] = theta[name] - 0.7 * (pseudo_grad + decay * velocity[name])
                    in_flight.append((clock + overlap, name, theta[name]))
            for due, name, values in in_flight:
                if due == clock:
                    anchor[name] = values
                    for local in params:
                        local[name].copy_(mix * local[name] + (1 - mix) * values)
    results = train_distributed(
        problem, with_momentum, 2, 21, optimizer=f"nesterov:lr=0.7,decay={decay}",
        consistency=f"local:every={every},fragments={fragments},overlap={overlap},mix={mix}",
    )  # fmt: skip
    torch.testing.assert_close(results, [flat(model) for model in models], rtol=1e-12, atol=1e-14)


def test_easgd_keeps_local_model_and_momentum() -> None:
    """In the EAMSGD reference, the model and the center move a quarter of the gap toward each other every 2 steps."""
    problem = Problem("mlp", dtype=torch.float64)

    def train(client: ps.Client) -> torch.Tensor:
        model = problem.copy()
        optimizer = DistributedOptimizer(with_momentum(model), model, client)
        for step in range(6):
            optimizer.zero_grad()
            problem.loss(model, step, 0).backward()
            optimizer.step()
        return flat(model)

    with ps.LocalCluster(consistency="easgd:alpha=0.25,every=2", optimizer="add") as cluster:
        (local,) = cluster.run(train)
        center = torch.cat(
            [torch.from_numpy(cluster.pull()[name]).flatten() for name, _ in problem.model.named_parameters()]
        )
    model = problem.copy()
    optimizer, expected_center = with_momentum(model), flat(model)
    for step in range(6):
        optimizer.zero_grad()
        problem.loss(model, step, 0).backward()
        optimizer.step()
        if step % 2:
            move = 0.25 * (flat(model) - expected_center)
            expected_center = expected_center + move
            nn.utils.vector_to_parameters(flat(model) - move, model.parameters())
    torch.testing.assert_close((local, center), (flat(model), expected_center), rtol=1e-12, atol=1e-14)


@pytest.mark.parametrize("mode", ["accumulate", "no_sync"])
def test_gradients_accumulate_as_in_torch(mode: str) -> None:
    def loop(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        no_sync = (
            optimizer.no_sync if mode == "no_sync" and isinstance(optimizer, DistributedOptimizer) else nullcontext
        )
        for step in range(3):
            optimizer.zero_grad()
            with no_sync():
                MLP.loss(model, step, 0).backward()
            MLP.loss(model, step, 1).backward()
            optimizer.step()

    trained = run_distributed(loop, accumulate=2 if mode == "accumulate" else 1)
    torch.testing.assert_close(trained, run_plain(loop))


def test_scaler_skips_overflowed_step() -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0)

    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        before = flat(model)
        scaler.scale(MLP.loss(model, 0, 0) * float("inf")).backward()
        optimizer.step()
        scaler.update()
        assert torch.equal(flat(model), before) and scaler.get_scale() == 1.0
        optimizer.zero_grad()
        loss = MLP.loss(model, 0, 0)
        expected = before - 0.1 * torch.cat([g.flatten() for g in torch.autograd.grad(loss, list(model.parameters()))])
        scaler.scale(MLP.loss(model, 0, 0)).backward()
        optimizer.step()
        torch.testing.assert_close(flat(model), expected)

    run_distributed(loop, scaler=scaler)


class IrregularModel(nn.Module):
    """Tied, frozen, conditionally used and bypassed parameters, and a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(8, 32), nn.Linear(32, 8, bias=False)
        self.head.weight = self.embedding.weight
        self.sometimes, self.bypassed = nn.Linear(32, 32), nn.Linear(32, 32)
        self.norm = nn.BatchNorm1d(32)
        self.fixed = nn.Parameter(torch.full((64, 32), 0.01), requires_grad=False)

    def forward(self, x: torch.Tensor, loop: bool) -> torch.Tensor:
        h = self.norm(nn.functional.linear(self.embedding(x), self.bypassed.weight, self.bypassed.bias))
        if loop:
            h = self.sometimes(h)
        logits: torch.Tensor = self.head(h + self.fixed.sum())
        return logits


def test_tied_frozen_unused_and_bypassed_parameters() -> None:
    def loop(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for step in range(8):
            optimizer.zero_grad()
            x = torch.arange(8).roll(step)
            nn.functional.cross_entropy(model(x, step % 2 == 0), x).backward()
            optimizer.step()

    with torch.random.fork_rng():
        torch.manual_seed(3)
        model = IrregularModel().double()
    trained = run_distributed(loop, model, servers=2)
    torch.testing.assert_close(trained, run_plain(loop, model), rtol=1e-12, atol=1e-12)


def test_state_dicts_round_trip() -> None:
    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        MLP.loss(model, 0, 0).backward()
        optimizer.step()
        optimizer.synchronize()  # allowed without overlap
        model_state, state = model.state_dict(), optimizer.state_dict()
        other = MLP.copy()
        other.load_state_dict(model_state)
        optimizer.load_state_dict(state)
        assert torch.equal(flat(other), flat(model)) and optimizer.param_groups is optimizer.inner.param_groups

    run_distributed(loop)


def test_load_state_dict_warns_only_when_moments_exist(caplog: pytest.LogCaptureFixture) -> None:
    """Accelerate always reloads a fresh optimizer's own state, which must not warn."""

    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        optimizer.load_state_dict(optimizer.state_dict())
        assert "no moments" not in caplog.text
        MLP.loss(model, 0, 0).backward()
        optimizer.step()
        optimizer.load_state_dict(optimizer.state_dict())
        assert "no moments, because the servers hold those" in caplog.text

    run_distributed(loop, make=lambda model: torch.optim.Adam(model.parameters()))


def test_half_precision_parameters() -> None:
    """The servers keep float32 master weights, and workers hold the rounded values."""
    model = nn.Linear(64, 32, dtype=torch.bfloat16)
    nn.init.constant_(model.weight, 0.5)

    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        for _ in range(16):  # a single update is below bfloat16 resolution
            optimizer.zero_grad()
            model(torch.ones(1, 64, dtype=torch.bfloat16)).sum().backward()
            optimizer.step()

    trained = run_distributed(loop, model, lambda model: torch.optim.SGD(model.parameters(), 2.0**-12))
    assert torch.equal(trained["weight"], torch.full((32, 64), 0.5 - 2.0**-8, dtype=torch.bfloat16))


def test_compiled_model_matches_reference() -> None:
    class Compiled(Problem):
        def copy(self) -> nn.Module:
            compiled = torch.compile(super().copy(), backend="eager")
            assert isinstance(compiled, nn.Module)
            return compiled

    torch.testing.assert_close(
        train_distributed(Compiled("mlp"), sgd, 1, 5, servers=1)[0], train_reference(MLP, sgd, 1, 5)
    )


UNSUPPORTED: list[tuple[OptimizerFactory, str]] = [
    (lambda m: torch.optim.LBFGS(m.parameters()), "expected one of torch.optim.SGD, Adam, AdamW, Adagrad, RMSprop"),
    (lambda m: torch.optim.Adam(m.parameters(), amsgrad=True), "Adam: amsgrad: expected False, got True"),
    (lambda m: torch.optim.SGD(m.parameters(), 0.1, 0.9, dampening=0.5), "SGD: dampening: expected 0, got 0.5"),
    (lambda m: torch.optim.SGD(m.parameters(), 0.1, maximize=True), "SGD: maximize: expected False, got True"),
    (lambda m: torch.optim.SGD([nn.Parameter(torch.ones(3))], 0.1), "parameters are not in the model"),
]


@pytest.mark.parametrize(("make", "message"), UNSUPPORTED, ids=range(len(UNSUPPORTED)))
def test_unsupported_optimizer_is_rejected(make: OptimizerFactory, message: str) -> None:
    assert_rejected(re.escape(message), make=make)


def test_conflicting_run_and_script_optimizers_are_rejected() -> None:
    assert_rejected(r"The script uses sgd:lr=0.1, but the run sets adam:lr=1", optimizer="adam:lr=1")


def test_model_mismatch_between_workers_is_reported() -> None:
    def train(client: ps.Client) -> None:
        model = nn.Linear(8, 4 + client.rank)
        DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client)

    with pytest.raises(Error, match=r"worker [01]: register: .*weight.*\(4, 8\)|\(5, 8\)"):
        run(train, workers=2)


def test_optimizer_mismatch_between_workers_is_reported() -> None:
    def train(client: ps.Client) -> None:
        model = nn.Linear(8, 4)
        inner = torch.optim.SGD(model.parameters(), 0.1 * (1 + client.rank))
        DistributedOptimizer(inner, model, client)

    with pytest.raises(Error, match=r"register: optimizer: expected sgd:lr=0\.[12] (as|like) .*, got sgd"):
        run(train, workers=2)


def test_fsdp_model_is_rejected() -> None:
    class FullyShardedDataParallel(nn.Linear):
        pass

    assert_rejected("FullyShardedDataParallel has sharded parameters", FullyShardedDataParallel(2, 2))


def test_converted_and_foreign_parameters_are_rejected() -> None:
    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        MLP.loss(model, 0, 0).backward()
        optimizer.step()
        model.half()
        with pytest.raises(ConfigError, match=r"'0\.weight' changed from \(48, 12\) torch.float32 to .*float16"):
            optimizer.step()
        model.float()
        with pytest.raises(ConfigError, match="parameters are not in the model"):
            optimizer.add_param_group({"params": [nn.Parameter(torch.ones(2))]})

    run_distributed(loop)


def test_nan_gradient_is_dropped_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        before = flat(model)
        (MLP.loss(model, 0, 0) * float("nan")).backward()
        optimizer.step()
        assert torch.equal(flat(model), before)

    run_distributed(loop)
    assert "push at clock 0 dropped: NaN or Inf in 0.weight" in caplog.text


def test_attention_reads_current_values_of_its_submodule() -> None:
    """`MultiheadAttention` reads its output projection's weights without calling that module."""
    attention = nn.MultiheadAttention(512, 4, batch_first=True)
    x = np.random.default_rng(0).standard_normal((1, 4, 512)).astype(np.float32)

    def loop(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for _ in range(4):
            optimizer.zero_grad()
            inputs = torch.from_numpy(x)
            model(inputs, inputs, inputs)[0].square().mean().backward()
            optimizer.step()

    torch.testing.assert_close(run_distributed(loop, attention, servers=2), run_plain(loop, attention))


def test_remaining_worker_takes_over_lr_schedule() -> None:
    """Rank 0 exits after two clocks, and the servers then follow rank 1's learning rate."""

    def train(client: ps.Client) -> float:
        model = copy.deepcopy(MLP.model)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.5), model, client)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        for step in range(2 if client.rank == 0 else 8):
            optimizer.zero_grad()
            MLP.loss(model, step, client.rank).backward()
            optimizer.step()
            schedule.step()
        return client.lr

    _, rate = run(train, workers=2, consistency="async", seed=1)
    assert rate == pytest.approx(0.5 * 0.5**7)


def test_model_without_forward_uses_current_values() -> None:
    class NoForward(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.w = nn.Parameter(torch.ones(()))

    def loop(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for _ in range(5):
            optimizer.zero_grad()
            (model.get_parameter("w").square() / 2).backward()
            optimizer.step()

    state = run_distributed(loop, NoForward(), lambda model: torch.optim.SGD(model.parameters(), 0.5))
    assert state["w"].item() == 0.5**5


def test_sparse_gradient_is_rejected() -> None:
    def loop(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        model(torch.tensor([1, 2])).sum().backward()
        optimizer.step()

    with pytest.raises(ConfigError, match="sparse=False"):
        run_distributed(loop, nn.Embedding(10, 4, sparse=True))
