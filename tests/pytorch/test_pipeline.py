"""A model that is cut into parts against the same model in one piece, by torch alone."""

from __future__ import annotations

import copy
import pickle
from typing import Any

import pytest
import torch
from torch import nn

import ps
import ps.torch
from ps.sim.loop import Simulator
from ps.sim.script_threads import Script
from ps.types import PeerId, worker_peer
from tests.pytorch.models import run
from tests.sim.helpers import restart, simulate

ROWS, STEPS = 10, 4


def letters() -> nn.Sequential:
    """Whole numbers come in; no layer of the middle part has parameters of its own but one."""
    return nn.Sequential(nn.Embedding(9, 6), nn.Flatten(), nn.Linear(18, 12), nn.Tanh(), nn.Linear(12, 5))


def mlp() -> nn.Sequential:
    return nn.Sequential(nn.Linear(7, 11), nn.ReLU(), nn.Linear(11, 8), nn.Tanh(), nn.Linear(8, 5), nn.Identity())


def inplace() -> nn.Sequential:
    """The second part begins with a layer that writes into what it gets."""
    return nn.Sequential(
        nn.Linear(7, 8), nn.ReLU(inplace=True), nn.Linear(8, 8), nn.ReLU(inplace=True), nn.Linear(8, 5)
    )


def problem(kind: str) -> tuple[nn.Sequential, torch.Tensor, torch.Tensor]:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = {"letters": letters, "mlp": mlp, "inplace": inplace}[kind]().double()
        x = torch.randint(0, 9, (STEPS, ROWS, 3)) if kind == "letters" else torch.randn(STEPS, ROWS, 7).double()
        return model, x, torch.randint(0, 5, (STEPS, ROWS))


def weighted(out: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    """Its mean is over weights, so those of micro-batches do not add up to it."""
    return nn.functional.cross_entropy(out, y, weight=torch.tensor([1, 5, 0.1, 3, 2]).double(), ignore_index=4)


@pytest.mark.parametrize("kind", ["letters", "mlp", "inplace"])
@pytest.mark.parametrize(("parts", "micro_batches"), [(1, 1), (2, 1), (2, 3), (3, 4), (3, 99)])
def test_gradients_are_those_of_the_uncut_model(kind: str, parts: int, micro_batches: int) -> None:
    model, x, y = problem(kind)
    loss = weighted(model(x[0]), y[0])
    loss.backward()
    expected = {name: parameter.grad for name, parameter in model.named_parameters()}

    def train(client: ps.Client) -> tuple[float | None, dict[str, Any], Any]:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, micro_batches=micro_batches)
        pipe.zero_grad()
        value = pipe.backward(x[0], y[0], weighted)
        return value, {name: parameter.grad for name, parameter in pipe.named_parameters()}, pipe(x[1])

    *others, last = run(train, parts, parts=parts, seed=1)
    assert last[0] == pytest.approx(loss.item(), rel=1e-12) and [other[0] for other in others] == [None] * (parts - 1)
    torch.testing.assert_close(last[2], model(x[1]).detach(), rtol=1e-12, atol=1e-14)
    found = {name: grad for _, grads, _ in [*others, last] for name, grad in grads.items()}
    assert found.keys() == expected.keys()
    for name, grad in found.items():
        torch.testing.assert_close(grad, expected[name], rtol=1e-11, atol=1e-14)


@pytest.mark.parametrize("consistency", ["bsp", "async"])
def test_it_trains_as_the_uncut_model(consistency: str) -> None:
    """Two copies of the model under bsp, one under async; with the norm clipped over all parts."""
    replicas = 2 if consistency == "bsp" else 1
    model, x, y = problem("mlp")

    def train(client: ps.Client) -> dict[str, torch.Tensor]:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, parts=(2, 4))
        own = torch.optim.SGD(pipe.parameters(), 0.5, momentum=0.9)
        optimizer = ps.torch.DistributedOptimizer(own, pipe, client)
        for step in range(STEPS):
            optimizer.zero_grad()
            pipe.backward(x[step], y[(step + client.data_rank) % STEPS], weighted)
            assert pipe.clip_grad_norm_(0.3) > 0.3
            optimizer.step()
        return pipe.state_dict()

    got = run(train, 2 * replicas, parts=2, seed=1, consistency=consistency)
    optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)
    for step in range(STEPS):
        total = [torch.zeros_like(parameter) for parameter in model.parameters()]
        for replica in range(replicas):
            optimizer.zero_grad()
            weighted(model(x[step]), y[(step + replica) % STEPS]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            for one, parameter in zip(total, model.parameters(), strict=True):
                one += parameter.grad / replicas
        for one, parameter in zip(total, model.parameters(), strict=True):
            parameter.grad = one
        optimizer.step()
    for own, name in ((got[0], "0.weight"), (got[1], "2.weight"), (got[1], "4.bias"), (got[-2], "0.bias")):
        torch.testing.assert_close(own[name], model.state_dict()[name], rtol=1e-9, atol=1e-12)
    assert got[0].keys() | got[1].keys() == model.state_dict().keys()


@pytest.mark.parametrize("at", [0.05, 1.5, 2.5])
def test_other_replicas_go_on_where_a_part_is_lost(at: float) -> None:
    """Whatever the rest of its replica was at: it leaves without an error, which would end the run."""
    model, x, y = problem("mlp")

    def train(client: ps.Client) -> int:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client)
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(pipe.parameters(), 0.1), pipe, client)
        while client.clock < STEPS and not client.should_stop:
            optimizer.zero_grad()
            pipe.backward(x[0], y[0], weighted)
            client.spend(0.5 + client.part)
            pipe.clip_grad_norm_(1.0)
            optimizer.step()
        pipe(x[1])
        return client.clock

    clocks = simulate(
        train, seed=1, workers=4, parts=2, plan=lambda sim: sim.at(at, lambda: sim.kill_worker(3))
    ).results
    assert clocks[:2] == [STEPS] * 2 and clocks[2] < STEPS and clocks[3] is None


@pytest.mark.parametrize("at", [0.8, 1.1, 1.4, 1.7, 2.1])
def test_what_was_sent_to_be_evaluated_is_never_trained_on(at: float) -> None:
    """A part that is started again begins behind the evaluation, whose arrays it is sent again."""
    model, x, y = problem("mlp")

    def train(client: ps.Client) -> None:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, micro_batches=1)
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(pipe.parameters(), 0.1), pipe, client)
        while client.clock < STEPS:
            optimizer.zero_grad()
            pipe.backward(x[client.clock], y[client.clock], weighted)
            client.spend(0.5)
            optimizer.step()
            pipe(x[0])

    options: dict[str, Any] = {"workers": 2, "parts": 2, "on_worker_loss": "wait"}
    expected = simulate(train, seed=1, **options).final()
    run = simulate(train, seed=1, plan=lambda sim: restart(sim, 1, train, at), **options)
    for name, value in expected.items():
        torch.testing.assert_close(run.final()[name], value, rtol=1e-9, atol=1e-12)


def clipped(client: ps.Client) -> None:
    """Three parts that compute for a while between the calls in which they wait for each other."""
    model, x, y = problem("mlp")
    pipe = ps.torch.Pipeline(copy.deepcopy(model), client, micro_batches=2)
    optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(pipe.parameters(), 0.1), pipe, client)
    for xb, yb in ps.data.shard((x.flatten(0, 1), y.flatten()), client, batch=4, epochs=2):
        optimizer.zero_grad()
        pipe.backward(xb, yb, weighted)
        client.spend(0.05)
        pipe.clip_grad_norm_(0.5)
        optimizer.step()


def test_a_run_that_is_stopped_ends_in_order() -> None:
    """Some parts have seen it and left, while others are in the middle of a clock."""
    for seed in (16, 22, 27, 30, 43, 52):  # at others the stop comes between two clocks

        def stop(sim: Simulator, at: float = 0.1 + 0.0331 * seed) -> None:
            sim.at(at, lambda: sim.stop("enough", False))

        assert simulate(clipped, seed=seed, workers=6, parts=3, plan=stop).sim.now < 5, f"seed {seed}"


@pytest.mark.parametrize("consistency", ["bsp", "local:every=4"])
def test_a_part_that_leaves_at_a_signal_and_comes_back_changes_nothing(consistency: str) -> None:
    options: dict[str, Any] = {"workers": 3, "parts": 3, "consistency": consistency, "on_worker_loss": "wait"}
    options["optimizer"] = "sgd:lr=1" if consistency != "bsp" else "sgd:lr=0.1"
    expected = simulate(clipped, seed=0, **options).final()
    for seed in range(6):
        clients: dict[int, ps.Client] = {}

        def train(client: ps.Client, clients: dict[int, ps.Client] = clients) -> None:
            clients[client.rank] = client
            clipped(client)

        def signal(sim: Simulator, rank: int = seed % 3, at: float = 0.2 + 0.1 * seed, clients: Any = clients) -> None:
            def body(script: Script) -> None:
                script.spend(at)
                clients[rank]._worker.leaves = True  # as the handler of SIGTERM does
                while not sim.scripts[worker_peer(rank)].is_over:
                    script.spend(0.01)
                script.spend(0.3)
                sim.run_worker(rank, clipped)

            sim.spawn(PeerId("signal:0"), body)

        run = simulate(train, seed=seed, plan=signal, **options)
        for name, value in expected.items():
            torch.testing.assert_close(run.final()[name], value, rtol=1e-9, atol=1e-12, msg=run.say(name))


def test_a_copy_has_layers_of_its_own_and_can_be_asked() -> None:
    model, x, _ = problem("mlp")

    def train(client: ps.Client) -> tuple[Any, Any]:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client)
        average = copy.deepcopy(pipe)
        with torch.no_grad():
            for parameter in pipe.parameters():
                parameter.zero_()
        saved = pickle.loads(pickle.dumps(average))  # as torch.save of a whole model
        return average(x[0]), list(saved.state_dict())

    (_, first), (scores, second) = run(train, 2, parts=2, seed=1)
    torch.testing.assert_close(scores, model(x[0]).detach(), rtol=1e-12, atol=1e-14)
    assert first + second == list(model.state_dict())


def test_layers_without_memory_get_it_where_they_belong() -> None:
    with torch.device("meta"):
        model = nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4), nn.Linear(4, 2))

    def train(client: ps.Client) -> list[Any]:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, parts=(2, 1))
        ps.torch.DistributedOptimizer(torch.optim.SGD(pipe.parameters(), 0.1), pipe, client)
        assert all(layer.weight.is_meta for layer in model)
        return [parameter.clone() for parameter in pipe.parameters()]

    first, second, third, fourth = run(train, 4, parts=2, seed=1)
    assert [tuple(one.shape) for one in first + second] == [(4, 4), (4,), (4,), (4,), (2, 4), (2,)]
    assert first[0].std() > 0.01 and first[2].tolist() == [1] * 4
    assert all(torch.equal(one, other) for one, other in zip(first + second, third + fourth, strict=True))


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda c: ps.torch.Pipeline(nn.Linear(2, 2), c), "model: expected a torch.nn.Sequential, got Linear"),
        (lambda c: ps.torch.Pipeline(mlp(), c, parts=3), "expected 2, as the run has it, got 3; .* --parts 3"),
        (lambda c: ps.torch.Pipeline(mlp(), c, parts=(1, 1)), r"2 numbers >= 1 that add up to 6 layers, got \[1, 1\]"),
        (lambda c: ps.torch.Pipeline(mlp(), c, parts=(5, 1)), "at least one layer with parameters in each of 2 parts"),
        (lambda c: ps.torch.Pipeline(mlp(), c, micro_batches=0), "micro_batches: expected >= 1, got 0"),
    ],
)
def test_a_cut_that_cannot_be_is_refused(make: Any, text: str) -> None:
    with pytest.raises(ps.ConfigError, match=text):
        run(make, 2, parts=2, seed=1)


@pytest.mark.parametrize(
    ("wrapper", "text"),
    [({}, "those of this part of the model alone"), ({"clip_norm": 1.0}, "clip_norm: .* with pipeline parallelism")],
)
def test_a_whole_model_on_each_part_is_refused(wrapper: dict[str, Any], text: str) -> None:
    def train(client: ps.Client) -> None:
        model = nn.Linear(2, 2)
        ps.torch.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, **wrapper)

    with pytest.raises(ps.ConfigError, match=text):
        run(train, 2, parts=2, seed=1)


@pytest.mark.parametrize(
    ("options", "shift", "text"),
    [
        ({}, 1, "expected the batch of part 0, got other targets on part 1; give all parts the same batches"),
        ({"micro_batches": 2}, 0, r"expected micro_batches=4, parts=\(2, 4\) as on part 0, got micro_batches=2"),
        ({"parts": (3, 3)}, 0, r"as on part 0, got micro_batches=4, parts=\(3, 3\)"),
    ],
)
def test_a_part_that_does_other_things_than_the_first_is_named(options: dict[str, Any], shift: int, text: str) -> None:
    """All of these have the right shapes: the model would learn nothing, or lack a layer."""
    model, x, y = problem("mlp")

    def train(client: ps.Client) -> None:
        pipe = ps.torch.Pipeline(copy.deepcopy(model), client, **{"parts": (2, 4), **(options if client.part else {})})
        pipe.backward(x[0], y[0].roll(client.part * shift), weighted)

    with pytest.raises(ps.ConfigError, match=text):
        run(train, 2, parts=2, seed=1)


def test_forgotten_parts_are_told(caplog: pytest.LogCaptureFixture) -> None:
    """It trains, as data-parallel workers do; but the model may have been too large for that."""
    run(lambda client: ps.torch.Pipeline(mlp(), client), 2, seed=1)
    assert caplog.text.count("each of 2 workers has the whole model; psctl run --parts N cuts it") == 1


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
        pipe.backward(x[0], y[0], weighted)
        optimizer.step()
        return pipe.state_dict()

    first, second = run(train, 2, parts=2, seed=1)
    weighted(model(x[0]), y[0]).backward()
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
