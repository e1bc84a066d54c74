"""Pipeline-parallel training compared with the unsplit model in plain PyTorch."""

from __future__ import annotations

import copy
import pickle
from typing import Any

import pytest
import torch
from torch import nn

import ps
import ps.torch
from ps.sim.script_threads import Script
from ps.sim.simulator import Simulator
from ps.types import PeerId, worker_peer
from tests.pytorch.models import run
from tests.sim.helpers import restart, simulate

ROWS, STEPS = 10, 4


def token_model() -> nn.Sequential:
    """Build a model with integer inputs and several layers without parameters."""
    return nn.Sequential(nn.Embedding(9, 6), nn.Flatten(), nn.Linear(18, 12), nn.Tanh(), nn.Linear(12, 5))


def mlp() -> nn.Sequential:
    return nn.Sequential(nn.Linear(7, 11), nn.ReLU(), nn.Linear(11, 8), nn.Tanh(), nn.Linear(8, 5), nn.Identity())


def inplace() -> nn.Sequential:
    """Build a model whose second stage starts with an in-place layer."""
    return nn.Sequential(
        nn.Linear(7, 8), nn.ReLU(inplace=True), nn.Linear(8, 8), nn.ReLU(inplace=True), nn.Linear(8, 5)
    )


def problem(kind: str) -> tuple[nn.Sequential, torch.Tensor, torch.Tensor]:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = {"token_model": token_model, "mlp": mlp, "inplace": inplace}[kind]().double()
        x = torch.randint(0, 9, (STEPS, ROWS, 3)) if kind == "token_model" else torch.randn(STEPS, ROWS, 7).double()
        return model, x, torch.randint(0, 5, (STEPS, ROWS))


def weighted_loss(out: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    """Compute a class-weighted loss, which is not the mean of the micro-batch losses."""
    return nn.functional.cross_entropy(out, y, weight=torch.tensor([1, 5, 0.1, 3, 2]).double(), ignore_index=4)


@pytest.mark.parametrize("kind", ["token_model", "mlp", "inplace"])
@pytest.mark.parametrize(("parts", "micro_batches"), [(1, 1), (2, 1), (2, 3), (3, 4), (3, 99)])
def test_gradients_match_unsplit_model(kind: str, parts: int, micro_batches: int) -> None:
    model, x, y = problem(kind)
    loss = weighted_loss(model(x[0]), y[0])
    loss.backward()
    expected = {name: parameter.grad for name, parameter in model.named_parameters()}

    def train(client: ps.Client) -> tuple[float | None, dict[str, Any], Any]:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, micro_batches=micro_batches)
        pipe.zero_grad()
        value = pipe.backward(x[0], y[0], weighted_loss)
        return value, {name: parameter.grad for name, parameter in pipe.named_parameters()}, pipe(x[1])

    *others, last = run(train, parts, parts=parts, seed=1)
    assert last[0] == pytest.approx(loss.item(), rel=1e-12) and [other[0] for other in others] == [None] * (parts - 1)
    torch.testing.assert_close(last[2], model(x[1]).detach(), rtol=1e-12, atol=1e-14)
    actual = {name: grad for _, grads, _ in [*others, last] for name, grad in grads.items()}
    assert actual.keys() == expected.keys()
    for name, grad in actual.items():
        torch.testing.assert_close(grad, expected[name], rtol=1e-11, atol=1e-14)


@pytest.mark.parametrize("consistency", ["bsp", "async"])
def test_training_matches_unsplit_model(consistency: str) -> None:
    """Uses two pipelines under bsp and one under async, and clips the gradient norm across stages."""
    pipelines = 2 if consistency == "bsp" else 1
    model, x, y = problem("mlp")

    def train(client: ps.Client) -> dict[str, torch.Tensor]:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, parts=(2, 4))
        local = torch.optim.SGD(pipe.parameters(), 0.5, momentum=0.9)
        optimizer = ps.torch.DistributedOptimizer(local, pipe, client)
        for step in range(STEPS):
            optimizer.zero_grad()
            pipe.backward(x[step], y[(step + client.data_rank) % STEPS], weighted_loss)
            assert pipe.clip_grad_norm_(0.3) > 0.3
            optimizer.step()
        return pipe.state_dict()

    states = run(train, 2 * pipelines, parts=2, seed=1, consistency=consistency)
    optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)
    for step in range(STEPS):
        total = [torch.zeros_like(parameter) for parameter in model.parameters()]
        for pipeline in range(pipelines):
            optimizer.zero_grad()
            weighted_loss(model(x[step]), y[(step + pipeline) % STEPS]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            for grad, parameter in zip(total, model.parameters(), strict=True):
                grad += parameter.grad / pipelines
        for grad, parameter in zip(total, model.parameters(), strict=True):
            parameter.grad = grad
        optimizer.step()
    for local, name in (
        (states[0], "0.weight"),
        (states[1], "2.weight"),
        (states[1], "4.bias"),
        (states[-2], "0.bias"),
    ):
        torch.testing.assert_close(local[name], model.state_dict()[name], rtol=1e-9, atol=1e-12)
    assert states[0].keys() | states[1].keys() == model.state_dict().keys()


@pytest.mark.parametrize("at_s", [0.05, 1.5, 2.5])
def test_other_pipelines_continue_when_stage_is_lost(at_s: float) -> None:
    """The surviving stage must exit cleanly from any call, because an error would end the run."""
    model, x, y = problem("mlp")

    def train(client: ps.Client) -> int:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client)
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(pipe.parameters(), 0.1), pipe, client)
        while client.clock < STEPS and not client.should_stop:
            optimizer.zero_grad()
            pipe.backward(x[0], y[0], weighted_loss)
            client.spend(0.5 + client.part)
            pipe.clip_grad_norm_(1.0)
            optimizer.step()
        pipe(x[1])
        return client.clock

    clocks = simulate(
        train, seed=1, workers=4, parts=2, plan=lambda sim: sim.at(at_s, lambda: sim.kill_worker(3))
    ).results
    assert clocks[:2] == [STEPS] * 2 and clocks[2] < STEPS and clocks[3] is None


@pytest.mark.parametrize("at_s", [0.8, 1.1, 1.4, 1.7, 2.1])
def test_evaluation_activations_are_not_used_for_training(at_s: float) -> None:
    """A restarted stage resumes after the evaluation, but still receives the evaluation's activations again."""
    model, x, y = problem("mlp")

    def train(client: ps.Client) -> None:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, micro_batches=1)
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(pipe.parameters(), 0.1), pipe, client)
        while client.clock < STEPS:
            optimizer.zero_grad()
            pipe.backward(x[client.clock], y[client.clock], weighted_loss)
            client.spend(0.5)
            optimizer.step()
            pipe(x[0])

    options: dict[str, Any] = {"workers": 2, "parts": 2, "on_worker_loss": "wait"}
    expected = simulate(train, seed=1, **options).final()
    run = simulate(train, seed=1, plan=lambda sim: restart(sim, 1, train, at_s), **options)
    for name, value in expected.items():
        torch.testing.assert_close(run.final()[name], value, rtol=1e-9, atol=1e-12)


def train_with_clipping(client: ps.Client) -> None:
    """Train with gradient clipping, spending compute time between the calls that synchronize the stages."""
    model, x, y = problem("mlp")
    pipe = ps.torch.Pipeline(copy.deepcopy(model), client, micro_batches=2)
    optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(pipe.parameters(), 0.1), pipe, client)
    for xb, yb in ps.data.shard((x.flatten(0, 1), y.flatten()), client, batch=4, epochs=2):
        optimizer.zero_grad()
        pipe.backward(xb, yb, weighted_loss)
        client.spend(0.05)
        pipe.clip_grad_norm_(0.5)
        optimizer.step()


def test_stopped_run_shuts_down_gracefully() -> None:
    """Some stages see the stop and exit while others are in the middle of a clock."""
    for seed in (16, 22, 27, 30, 43, 52):  # with other seeds, the stop falls between clocks

        def stop(sim: Simulator, at_s: float = 0.1 + 0.0331 * seed) -> None:
            sim.at(at_s, lambda: sim.stop("enough", False))

        run = simulate(train_with_clipping, seed=seed, workers=6, parts=3, plan=stop)
        assert run.sim.now < 30, f"seed {seed}: a wait ran into the 60 s timeout"


@pytest.mark.parametrize("consistency", ["bsp", "local:every=4"])
def test_stage_restart_after_signal_does_not_change_result(consistency: str) -> None:
    options: dict[str, Any] = {"workers": 3, "parts": 3, "consistency": consistency, "on_worker_loss": "wait"}
    options["optimizer"] = "sgd:lr=1" if consistency != "bsp" else "sgd:lr=0.1"
    expected = simulate(train_with_clipping, seed=0, **options).final()
    for seed in range(6):
        clients: dict[int, ps.Client] = {}

        def train(client: ps.Client, clients: dict[int, ps.Client] = clients) -> None:
            clients[client.rank] = client
            train_with_clipping(client)

        def signal(
            sim: Simulator, rank: int = seed % 3, at_s: float = 0.2 + 0.1 * seed, clients: Any = clients
        ) -> None:
            def body(script: Script) -> None:
                script.spend(at_s)
                clients[rank]._worker.is_leaving = True  # like the SIGTERM handler
                while not sim.scripts[worker_peer(rank)].is_over:
                    script.spend(0.01)
                script.spend(0.3)
                sim.run_worker(rank, train_with_clipping)

            sim.spawn(PeerId("signal:0"), body)

        run = simulate(train, seed=seed, plan=signal, **options)
        for name, value in expected.items():
            torch.testing.assert_close(run.final()[name], value, rtol=1e-9, atol=1e-12, msg=run.describe(name))


def test_deepcopy_is_independent_and_can_evaluate() -> None:
    model, x, _ = problem("mlp")

    def train(client: ps.Client) -> tuple[Any, Any]:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client)
        average = copy.deepcopy(pipe)
        with torch.no_grad():
            for parameter in pipe.parameters():
                parameter.zero_()
        saved = pickle.loads(pickle.dumps(average))  # like torch.save(model)
        return average(x[0]), list(saved.state_dict())

    (_, first), (scores, second) = run(train, 2, parts=2, seed=1)
    torch.testing.assert_close(scores, model(x[0]).detach(), rtol=1e-12, atol=1e-14)
    assert first + second == list(model.state_dict())


def test_meta_layers_are_materialized_on_their_stage() -> None:
    with torch.device("meta"):
        model = nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4), nn.Linear(4, 2))

    def train(client: ps.Client) -> list[Any]:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, parts=(2, 1))
        ps.torch.DistributedOptimizer(torch.optim.SGD(pipe.parameters(), 0.1), pipe, client)
        assert all(layer.weight.is_meta for layer in model)
        return [parameter.clone() for parameter in pipe.parameters()]

    first, second, third, fourth = run(train, 4, parts=2, seed=1)
    assert [tuple(tensor.shape) for tensor in first + second] == [(4, 4), (4,), (4,), (4,), (2, 4), (2,)]
    assert first[0].std() > 0.01 and first[2].tolist() == [1] * 4
    assert all(torch.equal(tensor, other) for tensor, other in zip(first + second, third + fourth, strict=True))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda c: ps.torch.Pipeline(nn.Linear(2, 2), c), "model: expected a torch.nn.Sequential, got Linear"),
        (lambda c: ps.torch.Pipeline(mlp(), c, parts=3), "expected the run's 2 stages, got 3. .* --pipeline-stages 3"),
        (lambda c: ps.torch.Pipeline(mlp(), c, parts=(1, 1)), r"2 numbers >= 1 that add up to 6 layers, got \[1, 1\]"),
        (lambda c: ps.torch.Pipeline(mlp(), c, parts=(5, 1)), "at least one layer with parameters in each of 2 stages"),
        (lambda c: ps.torch.Pipeline(mlp(), c, micro_batches=0), "micro_batches: expected >= 1, got 0"),
    ],
)
def test_invalid_split_is_rejected(make: Any, message: str) -> None:
    with pytest.raises(ps.ConfigError, match=message):
        run(make, 2, parts=2, seed=1)


@pytest.mark.parametrize(
    ("wrapper", "message"),
    [({}, "registered by another pipeline stage"), ({"clip_norm": 1.0}, "clip_norm: .* with pipeline parallelism")],
)
def test_unsplit_model_in_pipelined_run_is_rejected(wrapper: dict[str, Any], message: str) -> None:
    def train(client: ps.Client) -> None:
        model = nn.Linear(2, 2)
        ps.torch.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, **wrapper)

    with pytest.raises(ps.ConfigError, match=message):
        run(train, 2, parts=2, seed=1)


@pytest.mark.parametrize(
    ("options", "shift", "message"),
    [
        ({}, 1, "Stage 1 has different targets than stage 0. Give all stages the same batches"),
        ({"micro_batches": 2}, 0, r"expected micro_batches=4, parts=\(2, 4\) as on stage 0, got micro_batches=2"),
        ({"parts": (3, 3)}, 0, r"as on stage 0, got micro_batches=4, parts=\(3, 3\)"),
    ],
)
def test_stage_that_disagrees_with_first_is_reported(options: dict[str, Any], shift: int, message: str) -> None:
    """The shapes match in every case, so without the check the model would silently mistrain or lose a layer."""
    model, x, y = problem("mlp")

    def train(client: ps.Client) -> None:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, **{"parts": (2, 4), **(options if client.part else {})})
        pipe.backward(x[0], y[0].roll(client.part * shift), weighted_loss)

    with pytest.raises(ps.ConfigError, match=message):
        run(train, 2, parts=2, seed=1)


def test_missing_parts_option_warns(caplog: pytest.LogCaptureFixture) -> None:
    """Training still works as data parallelism, but the model may be too large for that."""
    run(lambda client: ps.torch.Pipeline(mlp(), client), 2, seed=1)
    assert caplog.text.count("Each of the 2 workers holds the whole model. Use --pipeline-stages N to split it.") == 1


def model_with_reuse(kind: str) -> nn.Sequential:
    """Build a model whose layers 0 and 2 share state, and which uses one activation module three times."""
    first = second = nn.BatchNorm1d(7, affine=False) if kind == "buffers" else nn.Linear(7, 7)
    if kind == "tied":
        second = nn.Linear(7, 7)
        second.weight = first.weight
    if kind == "nested":
        second = nn.Sequential(first)
    activation = nn.Tanh()
    return nn.Sequential(first, nn.Linear(7, 7), second, activation, activation, nn.Linear(7, 5), activation).double()


@pytest.mark.parametrize("kind", ["layer", "buffers", "tied", "nested"])
def test_reused_layers_train_like_unsplit_model(kind: str) -> None:
    model, (_, x, y) = model_with_reuse(kind), problem("mlp")

    def train(client: ps.Client) -> dict[str, torch.Tensor]:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, micro_batches=1)
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(pipe.parameters(), 0.5), pipe, client)
        pipe.backward(x[0], y[0], weighted_loss)
        optimizer.step()
        return pipe.state_dict()

    first, second = run(train, 2, parts=2, seed=1)
    weighted_loss(model(x[0]), y[0]).backward()
    torch.optim.SGD(model.parameters(), 0.5).step()
    torch.testing.assert_close(first | second, model.state_dict(), rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("kind", ["layer", "buffers", "tied", "nested"])
def test_reused_state_across_stages_is_rejected(kind: str) -> None:
    with pytest.raises(ps.ConfigError, match="Layers 0 and 2 share"):
        run(lambda client: ps.torch.Pipeline(model_with_reuse(kind), client, parts=(2, 5)), 2, parts=2, seed=1)


def test_reused_state_that_prevents_any_split_is_rejected() -> None:
    with pytest.raises(ps.ConfigError, match="Layers 0 and 2 share"):
        run(lambda client: ps.torch.Pipeline(model_with_reuse("tied")[:3], client), 2, parts=2, seed=1)


@pytest.mark.parametrize("kind", ["layer", "tied", "nested"])
def test_reused_meta_parameters_stay_tied(kind: str) -> None:
    with torch.device("meta"):
        model = model_with_reuse(kind)
    count = len(list(model.parameters()))
    [pipe] = run(lambda client: ps.torch.Pipeline(model, client), seed=1)
    assert [parameter.is_meta for parameter in pipe.parameters()] == [False] * count


class Scale(nn.Module):
    def __init__(self, growth: float) -> None:
        super().__init__()
        self.growth = growth
        self.register_buffer("factor", torch.tensor(2.0))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.factor.data += self.growth
        return x * self.factor


def test_reused_buffer_may_cross_stages_only_while_constant() -> None:
    scale, x = Scale(0), torch.ones(1, 2)
    model = nn.Sequential(scale, nn.Linear(2, 2), nn.Linear(2, 2), scale)

    def evaluate(client: ps.Client) -> Any:
        return ps.torch.Pipeline(copy.deepcopy(model), client)(x)

    torch.testing.assert_close(run(evaluate, 2, parts=2, seed=1)[1], model(x))
    scale.growth = 1
    with pytest.raises(ps.ConfigError, match=r"Layers 0 and 3 share Scale\.factor"):
        run(evaluate, 2, parts=2, seed=1)
