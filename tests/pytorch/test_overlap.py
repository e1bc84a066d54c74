"""Gradients that leave during `backward`, and values that come when somebody looks: the same training, or an error."""

from __future__ import annotations

import copy
import io
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from torch import nn

import ps
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.torch import DistributedOptimizer
from tests.pytorch.models import Optimizers, Problem, alone, flat, run, together
from tests.runs import MODELS

OVERLAP = {"overlap": True}
WIDE = 1200  # its square takes more than a message, so that gradients leave before `step`


def with_momentum(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 0.01)


def wide(layers: int = 2) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDE, WIDE) for _ in range(layers)), nn.Linear(WIDE, 1)).double()


def backward(model: nn.Module, scale: float = 1.0) -> None:
    (scale * model(torch.linspace(-1, 1, 2 * WIDE, dtype=torch.float64).reshape(2, WIDE)).square().mean()).backward()


def trained(use: Callable[[nn.Module, DistributedOptimizer], Any], **options: Any) -> Any:
    """What `use` gives with a wide model and its wrapped optimizer, in a cluster of one worker."""

    def train(client: ps.Client) -> Any:
        model = wide()
        return use(model, DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, **options))

    return run(train)[0]


@pytest.mark.parametrize("make", [with_momentum, adamw])
@pytest.mark.parametrize("kind", ["mlp", "cnn", "gpt"])
def test_a_run_ends_in_the_same_bytes(kind: str, make: Optimizers) -> None:
    problem = Problem(kind, dtype=torch.float64)
    plain, *_ = together(problem, make, 2, 8)
    for values in together(problem, make, 2, 8, wrapper=OVERLAP):
        assert torch.equal(values, plain)
    assert torch.allclose(plain, alone(problem, make, 2, 8), rtol=0, atol=1e-9)


ON_SERVERS = [one for one in MODELS if not RunConfig(**one).model().cadence.accumulates]


@pytest.mark.parametrize("options", ON_SERVERS, ids=lambda options: ",".join(options.values()))
def test_every_model_whose_servers_step_learns(options: dict[str, Any]) -> None:
    problem = Problem("mlp")
    values = together(problem, with_momentum, 2, 50, seed=1, wrapper=OVERLAP, **options)
    before = problem.whole_loss(flat(problem.model))
    assert all(problem.whole_loss(one) < 0.5 * before for one in values)


def test_gradients_leave_before_the_step() -> None:
    def train(client: ps.Client) -> list[float]:
        model = wide()
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=True)
        sent = client.metrics.counter("push_bytes", direction="sent")
        seen = []
        for _ in range(2):
            before = sent.n
            backward(model)
            seen.append(sent.n - before)
            optimizer.step()
        return seen

    assert min(run(train)[0]) >= 8 * WIDE**2


def average(model: nn.Module) -> Mapping[str, torch.Tensor]:
    average = torch.optim.swa_utils.AveragedModel(copy.deepcopy(model))
    average.update_parameters(model)
    state: Mapping[str, torch.Tensor] = average.module.state_dict()
    return state


def saved(model: nn.Module) -> Mapping[str, torch.Tensor]:
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    state: Mapping[str, torch.Tensor] = torch.load(file, weights_only=False).state_dict()
    return state


def loaded(model: nn.Module) -> Mapping[str, torch.Tensor]:
    other = wide()
    other.load_state_dict(model.state_dict())
    return other.state_dict()


def called(model: nn.Module) -> Mapping[str, torch.Tensor]:
    x = torch.ones(1, WIDE, dtype=torch.float64)
    output = torch.func.functional_call(model, dict(model.named_parameters()), x)
    return {**model.state_dict(), "output": output}


def by_threads(model: nn.Module) -> Mapping[str, torch.Tensor]:
    with ThreadPoolExecutor(4) as pool:
        found = [pool.submit(lambda: {name: one.detach() for name, one in model.named_parameters()}) for _ in range(4)]
        first, *others = (one.result() for one in found)
    assert all(torch.equal(other[name], first[name]) for other in others for name in first)
    return first


LOOKS: dict[str, Callable[[nn.Module], Mapping[str, torch.Tensor]]] = {
    "state_dict": lambda model: model.state_dict(),
    "deepcopy": lambda model: copy.deepcopy(model).state_dict(),
    "torch.save": saved,
    "data": lambda model: {name: one.data for name, one in model.named_parameters()},
    "numpy": lambda model: {name: torch.tensor(one.detach().numpy()) for name, one in model.named_parameters()},
    "foreach": lambda model: dict(
        zip(dict(model.named_parameters()), torch._foreach_add(list(model.parameters()), 0.0), strict=True)
    ),
    "an average": average,
    "another model": loaded,
    "functional_call": called,
    "four threads": by_threads,
}


@pytest.mark.parametrize("look", LOOKS)
def test_whoever_looks_sees_the_new_values(look: str) -> None:
    """Right behind `step`, when nothing of them can have been waited for."""

    def use(model: nn.Module, optimizer: DistributedOptimizer) -> list[dict[str, torch.Tensor]]:
        seen = []
        for _ in range(2):
            optimizer.zero_grad()
            backward(model)
            optimizer.step()
            seen.append({name: one.detach().clone() for name, one in LOOKS[look](model).items()})
            assert all(type(one) is nn.Parameter for one in model.parameters())
        return seen

    for seen, plain in zip(trained(use, overlap=True), trained(use), strict=True):
        assert seen.keys() == plain.keys()
        assert all(torch.equal(seen[name], plain[name]) for name in plain)


@pytest.mark.filterwarnings("ignore:.*torch.jit:DeprecationWarning")
def test_what_passes_python_by_gets_no_old_values() -> None:
    def use(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        x = torch.ones(1, WIDE, dtype=torch.float64)
        script = torch.jit.script(model)
        backward(model)
        optimizer.step()
        assert script(x).isnan().all()
        optimizer.synchronize()
        assert torch.equal(script(x), model(x))

    trained(use, overlap=True)


class Scale(torch.autograd.Function):
    """Torch does not ask a parameter's class before `apply`."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(x, weight)
        return x * weight

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> tuple[torch.Tensor, torch.Tensor]:
        x, weight = ctx.saved_tensors
        return grads[0] * weight, (grads[0] * x).sum(0)


class Odd(nn.Module):
    """What models have beside layers: frozen parameters, one of a class of its own, one for a function of its own."""

    class Own(nn.Parameter):
        pass

    def __init__(self) -> None:
        super().__init__()
        self.layers = wide()
        self.layers[0].requires_grad_(False)
        self.scale = nn.Parameter(torch.ones(WIDE, dtype=torch.float64))
        self.own = self.Own(torch.ones(WIDE, dtype=torch.float64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.layers(Scale.apply(x, self.scale) + self.own)  # type: ignore[no-untyped-call]
        return y


def test_odd_parameters_train_as_always() -> None:
    def train(client: ps.Client, **options: bool) -> torch.Tensor:
        model = Odd()
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, **options)
        for _ in range(3):
            optimizer.zero_grad()
            backward(model)
            optimizer.step()
        assert type(model.own) is Odd.Own
        return flat(model)

    assert torch.equal(run(lambda client: train(client, overlap=True))[0], run(train)[0])


def test_a_batch_that_is_dropped_before_anything_has_left_does_no_harm() -> None:
    def train(client: ps.Client) -> torch.Tensor:
        model = nn.Linear(3, 1).double()
        with torch.no_grad():
            model.weight.fill_(1.0)
            model.bias.fill_(0.0)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=True)
        for clock in range(4):
            model(torch.ones(1, 3, dtype=torch.float64)).sum().backward()
            if clock % 2:
                optimizer.zero_grad()  # and no step
                continue
            optimizer.step()
            optimizer.zero_grad()
        return flat(model)

    assert torch.allclose(run(train)[0], torch.tensor([0.8, 0.8, 0.8, -0.2], dtype=torch.float64))


def test_a_model_is_of_use_after_a_script_has_failed(caplog: pytest.LogCaptureFixture) -> None:
    """Whatever has come of the last step is there, and a line says so."""
    models = []

    def train(client: ps.Client) -> None:
        model = wide()
        models.append(model)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=True)
        backward(model)
        optimizer.step()
        raise ValueError("of the script")

    with pytest.raises(ValueError, match="of the script"):
        run(train)
    assert all(value.isfinite().all() for value in models[0].state_dict().values())
    assert "have not all come" in caplog.text


def test_the_values_of_the_last_step_are_there_when_the_client_is_closed() -> None:
    def train(client: ps.Client) -> nn.Module:
        model = wide()
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=True)
        backward(model)
        optimizer.step()
        return model

    plain = wide()
    backward(plain)
    torch.optim.SGD(plain.parameters(), 0.1).step()
    for one, other in zip(run(train)[0].parameters(), plain.parameters(), strict=True):
        assert torch.allclose(one, other, rtol=0, atol=1e-6)


@pytest.mark.parametrize("how", ["accumulate", "no_sync"])
def test_several_backward_in_a_step_add_up(how: str) -> None:
    def use(model: nn.Module, optimizer: DistributedOptimizer) -> torch.Tensor:
        for _ in range(2):
            optimizer.zero_grad()
            if how == "accumulate":
                backward(model, 0.25)
            else:
                with optimizer.no_sync():
                    backward(model, 0.25)
            backward(model, 0.75)
            optimizer.step()
        return flat(model)

    options = {"accumulate": 2} if how == "accumulate" else {}
    assert torch.allclose(trained(use, overlap=True, **options), trained(use), rtol=0, atol=1e-7)


def clips(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    nn.utils.clip_grad_norm_(model.parameters(), 1e-3)


def clips_by_a_factor_of_one(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    """So that a script hears of it in its first step, not in the first one that clips."""
    backward(model)
    nn.utils.clip_grad_norm_(model.parameters(), 1e9)


def clips_without_torch_seeing_it(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    for parameter in model.parameters():
        assert parameter.grad is not None
        parameter.grad.data.clamp_(-1e-9, 1e-9)


def leaves_out_a_step(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    optimizer.zero_grad()
    backward(model)


def forgets_a_gradient(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    optimizer.zero_grad()


def writes(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    for parameter in model.parameters():
        parameter.data.mul_(0.9)


def changes_the_rate(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    optimizer.param_groups[0]["lr"] = 0.2


def counts_late(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    optimizer.examples = 7


@pytest.mark.parametrize(
    ("careless", "words"),
    [
        (clips, "gradient of '.*': expected it as backward.* has left it"),
        (clips_without_torch_seeing_it, "gradient of '.*': expected it as backward.* has left it"),
        (clips_by_a_factor_of_one, "gradient of '.*': expected it as backward.* has left it"),
        (leaves_out_a_step, "gradient of '.*': expected step.* before the next backward"),
        (forgets_a_gradient, "gradient of '.*': expected it as backward.* has left it"),
        (writes, "expected parameters and options of groups as they were when the first gradients left"),
        (changes_the_rate, "expected parameters and options of groups as they were when the first gradients left"),
        (counts_late, "examples: expected 1, as when the first gradients left, got 7; set it before backward"),
    ],
)
def test_what_comes_too_late_is_an_error(careless: Callable[..., None], words: str) -> None:
    def use(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        careless(model, optimizer)
        optimizer.step()

    with pytest.raises(ConfigError, match=words):
        trained(use, overlap=True)


@pytest.mark.parametrize(
    ("wrapper", "cluster", "words"),
    [
        ({"clip_norm": 1.0}, {}, "overlap: .* with DistributedOptimizer.clip_norm"),
        ({"scaler": torch.amp.GradScaler("cpu")}, {}, "overlap: .* with a GradScaler"),
        ({}, {"clip_norm": 1.0}, "overlap: .* with gradient norm clipping"),
        ({}, {"consistency": "local:every=5"}, "overlap: .* with accumulated pushes"),
    ],
)
def test_what_needs_all_gradients_first_is_refused(
    wrapper: dict[str, Any], cluster: dict[str, Any], words: str
) -> None:
    def train(client: ps.Client) -> None:
        model = nn.Linear(2, 2)
        with pytest.raises(ConfigError, match=words):
            DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=True, **wrapper)

    run(train, **cluster)


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize("clusters", [1, 2])
def test_an_optimizer_takes_the_place_of_another(clusters: int, overlap: bool) -> None:
    """In the same run, or in the next one of a notebook, where both are alive."""
    model, optimizers = wide(), list[DistributedOptimizer]()

    def train(client: ps.Client) -> None:
        for _ in range(2 // clusters):
            now = overlap if not optimizers else not overlap
            optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=now)
            optimizers.append(optimizer)
            backward(model)
            optimizer.step()
            optimizer.zero_grad()

    plain = wide()
    for _ in range(2):
        backward(plain)
        torch.optim.SGD(plain.parameters(), 0.1).step()
        plain.zero_grad()
    for _ in range(clusters):
        run(train)
    assert torch.allclose(flat(model), flat(plain), rtol=0, atol=1e-9)


def test_gradients_that_would_count_in_the_step_of_another_optimizer_are_an_error() -> None:
    """As those of a generator in the step of its critic."""

    def train(client: ps.Client) -> None:
        one, other = wide(), nn.Linear(1, 1).double()
        first = DistributedOptimizer(torch.optim.SGD(one.parameters(), 0.1), one, client, overlap=True)
        optimizer = DistributedOptimizer(torch.optim.SGD(other.parameters(), 0.1), other, client)
        other(one(torch.ones(1, WIDE, dtype=torch.float64))).sum().backward()
        optimizer.step()
        first.step()

    with pytest.raises(ConfigError, match="expected gradients of this optimizer alone"):
        run(train)
