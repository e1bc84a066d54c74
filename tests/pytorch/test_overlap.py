"""With `overlap=True`, training either gives the same result as without it or raises an error."""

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
from tests.pytorch.models import OptimizerFactory, Problem, flat, run, train_distributed, train_reference
from tests.run_configs import MODELS

OVERLAP = {"overlap": True}
WIDE = 1200  # a WIDE x WIDE gradient exceeds one chunk, so it is pushed before `step`


def with_momentum(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 0.01)


def wide_model(layers: int = 2) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDE, WIDE) for _ in range(layers)), nn.Linear(WIDE, 1)).double()


def backward(model: nn.Module, scale: float = 1.0) -> None:
    (scale * model(torch.linspace(-1, 1, 2 * WIDE, dtype=torch.float64).reshape(2, WIDE)).square().mean()).backward()


def run_loop(loop: Callable[[nn.Module, DistributedOptimizer], Any], **options: Any) -> Any:
    """Return `loop(model, optimizer)` for a wide model on a one-worker cluster."""

    def train(client: ps.Client) -> Any:
        model = wide_model()
        return loop(model, DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, **options))

    return run(train)[0]


@pytest.mark.parametrize("make", [with_momentum, adamw])
@pytest.mark.parametrize("kind", ["mlp", "cnn", "gpt"])
def test_overlap_is_bitwise_identical(kind: str, make: OptimizerFactory) -> None:
    problem = Problem(kind, dtype=torch.float64)
    plain, *_ = train_distributed(problem, make, 2, 8)
    for values in train_distributed(problem, make, 2, 8, wrapper=OVERLAP):
        assert torch.equal(values, plain)
    assert torch.allclose(plain, train_reference(problem, make, 2, 8), rtol=0, atol=1e-9)


ON_SERVERS = [options for options in MODELS if not RunConfig(**options).model().cadence.accumulates]


@pytest.mark.parametrize("options", ON_SERVERS, ids=lambda options: ",".join(options.values()))
def test_overlap_trains_under_every_server_side_consistency_model(options: dict[str, Any]) -> None:
    problem = Problem("mlp")
    values = train_distributed(problem, with_momentum, 2, 50, seed=1, wrapper=OVERLAP, **options)
    before = problem.full_loss(flat(problem.model))
    assert all(problem.full_loss(tensor) < 0.5 * before for tensor in values)


def test_gradients_are_pushed_before_step() -> None:
    def train(client: ps.Client) -> list[float]:
        model = wide_model()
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


def read_via_save(model: nn.Module) -> Mapping[str, torch.Tensor]:
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    state: Mapping[str, torch.Tensor] = torch.load(file, weights_only=False).state_dict()
    return state


def read_via_load(model: nn.Module) -> Mapping[str, torch.Tensor]:
    other = wide_model()
    other.load_state_dict(model.state_dict())
    return other.state_dict()


def read_via_functional_call(model: nn.Module) -> Mapping[str, torch.Tensor]:
    x = torch.ones(1, WIDE, dtype=torch.float64)
    output = torch.func.functional_call(model, dict(model.named_parameters()), x)
    return {**model.state_dict(), "output": output}


def read_from_threads(model: nn.Module) -> Mapping[str, torch.Tensor]:
    with ThreadPoolExecutor(4) as pool:
        futures = [
            pool.submit(lambda: {name: tensor.detach() for name, tensor in model.named_parameters()}) for _ in range(4)
        ]
        first, *others = (future.result() for future in futures)
    assert all(torch.equal(other[name], first[name]) for other in others for name in first)
    return first


READERS: dict[str, Callable[[nn.Module], Mapping[str, torch.Tensor]]] = {
    "state_dict": lambda model: model.state_dict(),
    "deepcopy": lambda model: copy.deepcopy(model).state_dict(),
    "torch.save": read_via_save,
    "data": lambda model: {name: tensor.data for name, tensor in model.named_parameters()},
    "numpy": lambda model: {name: torch.tensor(tensor.detach().numpy()) for name, tensor in model.named_parameters()},
    "foreach": lambda model: dict(
        zip(dict(model.named_parameters()), torch._foreach_add(list(model.parameters()), 0.0), strict=True)
    ),
    "an average": average,
    "another model": read_via_load,
    "functional_call": read_via_functional_call,
    "four threads": read_from_threads,
}


@pytest.mark.parametrize("reader", READERS)
def test_every_kind_of_read_sees_new_values(reader: str) -> None:
    """Each read happens directly after `step`, while the parameters are still pending."""

    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> list[dict[str, torch.Tensor]]:
        seen = []
        for _ in range(2):
            optimizer.zero_grad()
            backward(model)
            optimizer.step()
            seen.append({name: tensor.detach().clone() for name, tensor in READERS[reader](model).items()})
            assert all(type(tensor) is nn.Parameter for tensor in model.parameters())
        return seen

    for seen, plain in zip(run_loop(loop, overlap=True), run_loop(loop), strict=True):
        assert seen.keys() == plain.keys()
        assert all(torch.equal(seen[name], plain[name]) for name in plain)


@pytest.mark.filterwarnings("ignore:.*torch.jit:DeprecationWarning")
def test_torchscript_never_reads_stale_values() -> None:
    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        x = torch.ones(1, WIDE, dtype=torch.float64)
        script = torch.jit.script(model)
        backward(model)
        optimizer.step()
        assert script(x).isnan().all()
        optimizer.synchronize()
        assert torch.equal(script(x), model(x))

    run_loop(loop, overlap=True)


class Scale(torch.autograd.Function):
    """A custom autograd function. `apply` does not dispatch through `__torch_function__`."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(x, weight)
        return x * weight

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> tuple[torch.Tensor, torch.Tensor]:
        x, weight = ctx.saved_tensors
        return grads[0] * weight, (grads[0] * x).sum(0)


class UnusualModel(nn.Module):
    """A model with frozen parameters, a `Parameter` subclass and a parameter used by a custom autograd function."""

    class CustomParameter(nn.Parameter):
        pass

    def __init__(self) -> None:
        super().__init__()
        self.layers = wide_model()
        self.layers[0].requires_grad_(False)
        self.scale = nn.Parameter(torch.ones(WIDE, dtype=torch.float64))
        self.custom = self.CustomParameter(torch.ones(WIDE, dtype=torch.float64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.layers(Scale.apply(x, self.scale) + self.custom)  # type: ignore[no-untyped-call]
        return y


def test_unusual_parameters_train_identically() -> None:
    def train(client: ps.Client, **options: bool) -> torch.Tensor:
        model = UnusualModel()
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, **options)
        for _ in range(3):
            optimizer.zero_grad()
            backward(model)
            optimizer.step()
        assert type(model.custom) is UnusualModel.CustomParameter
        return flat(model)

    assert torch.equal(run(lambda client: train(client, overlap=True))[0], run(train)[0])


def test_batch_can_be_skipped_before_any_push() -> None:
    def train(client: ps.Client) -> torch.Tensor:
        model = nn.Linear(3, 1).double()
        with torch.no_grad():
            model.weight.fill_(1.0)
            model.bias.fill_(0.0)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=True)
        for clock in range(4):
            model(torch.ones(1, 3, dtype=torch.float64)).sum().backward()
            if clock % 2:
                optimizer.zero_grad()  # skip the step
                continue
            optimizer.step()
            optimizer.zero_grad()
        return flat(model)

    assert torch.allclose(run(train)[0], torch.tensor([0.8, 0.8, 0.8, -0.2], dtype=torch.float64))


def test_model_is_usable_after_script_error(caplog: pytest.LogCaptureFixture) -> None:
    """The parameters keep whatever values arrived, and a warning is logged."""
    models = []

    def train(client: ps.Client) -> None:
        model = wide_model()
        models.append(model)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=True)
        backward(model)
        optimizer.step()
        raise ValueError("script failed")

    with pytest.raises(ValueError, match="script failed"):
        run(train)
    assert all(value.isfinite().all() for value in models[0].state_dict().values())
    assert "The last step's pull did not finish" in caplog.text


def test_last_step_is_applied_when_client_closes() -> None:
    def train(client: ps.Client) -> nn.Module:
        model = wide_model()
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=True)
        backward(model)
        optimizer.step()
        return model

    plain = wide_model()
    backward(plain)
    torch.optim.SGD(plain.parameters(), 0.1).step()
    for tensor, other in zip(run(train)[0].parameters(), plain.parameters(), strict=True):
        assert torch.allclose(tensor, other, rtol=0, atol=1e-6)


@pytest.mark.parametrize("mode", ["accumulate", "no_sync"])
def test_multiple_backward_calls_accumulate(mode: str) -> None:
    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> torch.Tensor:
        for _ in range(2):
            optimizer.zero_grad()
            if mode == "accumulate":
                backward(model, 0.25)
            else:
                with optimizer.no_sync():
                    backward(model, 0.25)
            backward(model, 0.75)
            optimizer.step()
        return flat(model)

    options = {"accumulate": 2} if mode == "accumulate" else {}
    assert torch.allclose(run_loop(loop, overlap=True, **options), run_loop(loop), rtol=0, atol=1e-7)


def clips(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    nn.utils.clip_grad_norm_(model.parameters(), 1e-3)


def clips_by_a_factor_of_one(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    """Clip with no effect. This must fail in the first step, not only once a gradient exceeds the norm."""
    backward(model)
    nn.utils.clip_grad_norm_(model.parameters(), 1e9)


def clips_through_data(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    for parameter in model.parameters():
        assert parameter.grad is not None
        parameter.grad.data.clamp_(-1e-9, 1e-9)


def skips_step(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    optimizer.zero_grad()
    backward(model)


def clears_gradients(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    optimizer.zero_grad()


def writes_parameters(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    for parameter in model.parameters():
        parameter.data.mul_(0.9)


def changes_lr(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    optimizer.param_groups[0]["lr"] = 0.2


def sets_examples_late(model: nn.Module, optimizer: DistributedOptimizer) -> None:
    backward(model)
    optimizer.examples = 7


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (clips, "gradient of '.*' was modified after backward.* pushed it"),
        (clips_through_data, "gradient of '.*' was modified after backward.* pushed it"),
        (clips_by_a_factor_of_one, "gradient of '.*' was modified after backward.* pushed it"),
        (skips_step, "ran again after the gradient of '.*' was pushed. Call step"),
        (clears_gradients, "gradient of '.*' was modified after backward.* pushed it"),
        (writes_parameters, "Parameters or group options changed after the first gradients were pushed"),
        (changes_lr, "Parameters or group options changed after the first gradients were pushed"),
        (
            sets_examples_late,
            "examples changed from 1 to 7 after the first gradients were pushed. Set it before backward",
        ),
    ],
)
def test_change_after_push_is_rejected(misuse: Callable[..., None], message: str) -> None:
    def loop(model: nn.Module, optimizer: DistributedOptimizer) -> None:
        misuse(model, optimizer)
        optimizer.step()

    with pytest.raises(ConfigError, match=message):
        run_loop(loop, overlap=True)


@pytest.mark.parametrize(
    ("wrapper", "cluster", "message"),
    [
        ({"clip_norm": 1.0}, {}, "overlap: .* with DistributedOptimizer.clip_norm"),
        ({"scaler": torch.amp.GradScaler("cpu")}, {}, "overlap: .* with a GradScaler"),
        ({}, {"clip_norm": 1.0}, "overlap: .* with gradient norm clipping"),
        ({}, {"consistency": "local:every=5"}, "overlap: .* with accumulated pushes"),
    ],
)
def test_options_that_need_all_gradients_are_rejected(
    wrapper: dict[str, Any], cluster: dict[str, Any], message: str
) -> None:
    def train(client: ps.Client) -> None:
        model = nn.Linear(2, 2)
        with pytest.raises(ConfigError, match=message):
            DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=True, **wrapper)

    run(train, **cluster)


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize("clusters", [1, 2])
def test_optimizer_can_be_replaced(clusters: int, overlap: bool) -> None:
    """The old optimizer stays alive. The new one is in the same run or, as in a notebook, in a later run."""
    model, optimizers = wide_model(), list[DistributedOptimizer]()

    def train(client: ps.Client) -> None:
        for _ in range(2 // clusters):
            enabled = overlap if not optimizers else not overlap
            optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client, overlap=enabled)
            optimizers.append(optimizer)
            backward(model)
            optimizer.step()
            optimizer.zero_grad()

    plain = wide_model()
    for _ in range(2):
        backward(plain)
        torch.optim.SGD(plain.parameters(), 0.1).step()
        plain.zero_grad()
    for _ in range(clusters):
        run(train)
    assert torch.allclose(flat(model), flat(plain), rtol=0, atol=1e-9)


def test_gradients_pushed_for_another_optimizer_are_rejected() -> None:
    """For example, a critic's backward pass reaches an undetached generator."""

    def train(client: ps.Client) -> None:
        generator, critic = wide_model(), nn.Linear(1, 1).double()
        first = DistributedOptimizer(torch.optim.SGD(generator.parameters(), 0.1), generator, client, overlap=True)
        optimizer = DistributedOptimizer(torch.optim.SGD(critic.parameters(), 0.1), critic, client)
        critic(generator(torch.ones(1, WIDE, dtype=torch.float64))).sum().backward()
        optimizer.step()
        first.step()

    with pytest.raises(ConfigError, match="already pushed gradients for another optimizer"):
        run(train)
