"""Common training loop idioms give the same result as plain PyTorch, with one worker under `bsp`.

To add an idiom, write a function that gets its optimizers from `wrap(optimizer, model)` and returns the values to
compare. It is run twice: with plain PyTorch and in a cluster.
"""

from __future__ import annotations

import copy
import gc
import math
import threading
import warnings
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune
from torch.optim import lr_scheduler, swa_utils
from torch.utils.checkpoint import checkpoint

import ps
from ps.errors import Error
from ps.torch import DistributedOptimizer
from tests.pytorch.models import flat, run

STEPS = 6
Wrap = Callable[[torch.optim.Optimizer, nn.Module], torch.optim.Optimizer]
Idiom = Callable[[Wrap], Any]
IDIOMS: list[Idiom] = []


def idiom(function: Idiom) -> Idiom:
    IDIOMS.append(function)
    return function


def net(inputs: int = 6, outputs: int = 1) -> nn.Sequential:
    return nn.Sequential(nn.Linear(inputs, 8), nn.Tanh(), nn.Linear(8, outputs))


def batches(steps: int = STEPS) -> Iterator[torch.Tensor]:
    source = torch.Generator().manual_seed(1)
    for _ in range(steps):
        yield torch.randn(16, 6, generator=source)


def compute_loss(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return nn.functional.mse_loss(model(x), x.sum(1, keepdim=True))


def step(model: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor) -> float:
    optimizer.zero_grad()
    loss = compute_loss(model, x)
    loss.backward()
    optimizer.step()
    return loss.item()


def sgd(model: nn.Module, lr: float = 0.05, **options: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr, **options)


def adam(model: nn.Module, lr: float = 0.01, **options: Any) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), lr, **options)


# Multiple networks and optimizers.


def train_gan(
    generator: nn.Module,
    critic: nn.Module,
    generator_optimizer: torch.optim.Optimizer,
    critic_optimizer: torch.optim.Optimizer,
) -> None:
    score = nn.functional.binary_cross_entropy_with_logits
    for x in batches():
        critic_optimizer.zero_grad()
        real, fake = critic(x), critic(generator(x).detach())
        (score(real, torch.ones_like(real)) + score(fake, torch.zeros_like(fake))).backward()
        critic_optimizer.step()
        generator_optimizer.zero_grad()
        fake = critic(generator(x))
        score(fake, torch.ones_like(fake)).backward()
        generator_optimizer.step()


@idiom
def gan(wrap: Wrap) -> Any:
    generator, critic = net(6, 6), net()
    train_gan(generator, critic, wrap(adam(generator, betas=(0.5, 0.9)), generator), wrap(adam(critic, 0.004), critic))
    return generator.state_dict(), critic.state_dict()


@idiom
def gan_in_one_module_with_different_optimizers(wrap: Wrap) -> Any:
    both = nn.ModuleDict({"generator": net(6, 6), "critic": net()})
    generator_optimizer, critic_optimizer = adam(both["generator"]), sgd(both["critic"], momentum=0.9)
    train_gan(both["generator"], both["critic"], wrap(generator_optimizer, both), wrap(critic_optimizer, both))
    return both.state_dict()


@idiom
def optimizers_that_share_layers(wrap: Wrap) -> Any:
    """Actor-critic style: two optimizers with separate moments train one encoder, and a target network tracks it."""
    model = nn.ModuleDict({"encoder": nn.Linear(6, 8), "actor": nn.Linear(8, 1), "critic": nn.Linear(8, 1)})
    target = copy.deepcopy(model)
    actor_optimizer, critic_optimizer = (
        wrap(torch.optim.Adam([*model["encoder"].parameters(), *model[head].parameters()], lr), model)
        for head, lr in (("actor", 0.01), ("critic", 0.03))
    )
    for x in batches():
        with torch.no_grad():
            value = target["critic"](target["encoder"](x)) + x.sum(1, keepdim=True)
        for optimizer, head in ((critic_optimizer, "critic"), (actor_optimizer, "actor")):
            optimizer.zero_grad()
            nn.functional.mse_loss(model[head](model["encoder"](x)), value).backward()
            optimizer.step()
        with torch.no_grad():
            for slow, fast in zip(target.parameters(), model.parameters(), strict=True):
                slow.lerp_(fast, 0.1)
    return model.state_dict(), target.state_dict()


@idiom
def gradient_penalty(wrap: Wrap) -> Any:
    critic = net()
    optimizer = wrap(adam(critic), critic)
    for x in batches():
        optimizer.zero_grad()
        x.requires_grad_()
        out = critic(x)
        (slope,) = torch.autograd.grad(out.sum(), x, create_graph=True)
        (out.mean() + 10 * (slope.norm(dim=1) - 1).square().mean()).backward()
        optimizer.step()
    return critic.state_dict()


# Direct writes to weights.


@idiom
def weight_clipping(wrap: Wrap) -> Any:
    model, history = net(), []
    optimizer = wrap(sgd(model, 0.2), model)
    for x in batches():
        history.append(step(model, optimizer, x))
        for parameter in model.parameters():
            parameter.data.clamp_(-0.2, 0.2)
    return history, model.state_dict()


@idiom
def write_through_numpy(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(sgd(model, momentum=0.9), model)
    for index, x in enumerate(batches()):
        step(model, optimizer, x)
        if index == 2:
            model.get_parameter("0.weight").detach().numpy()[0] = 0.0
    return model.state_dict()


@idiom
def embedding_max_norm(wrap: Wrap) -> Any:
    model = nn.Sequential(nn.Embedding(12, 6, max_norm=0.7), nn.Flatten(), nn.Linear(12, 1))
    optimizer = wrap(sgd(model, 0.3), model)
    for index in range(STEPS):
        optimizer.zero_grad()
        x = (torch.arange(8) + 3 * index).reshape(4, 2) % 12
        (model(x) - 1).square().mean().backward()
        optimizer.step()
    return model.state_dict()


@idiom
def load_best_state_and_train(wrap: Wrap) -> Any:
    model = net()
    optimizer, best_state = wrap(adam(model), model), None
    for index, x in enumerate(batches()):
        step(model, optimizer, x)
        if index == 1:
            best_state = copy.deepcopy(model.state_dict())
        if index == 3:
            assert best_state is not None
            model.load_state_dict(best_state)
    return model.state_dict()


@idiom
def load_best_state_and_evaluate(wrap: Wrap) -> Any:
    model = net()
    optimizer, best_state = wrap(sgd(model), model), copy.deepcopy(model.state_dict())
    for x in batches():
        step(model, optimizer, x)
    model.load_state_dict(best_state)
    return [compute_loss(model, x).item() for x in batches(2)]


@idiom
def vector_to_parameters(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(sgd(model, momentum=0.5), model)
    for x in batches():
        step(model, optimizer, x)
        vector = nn.utils.parameters_to_vector(model.parameters())
        nn.utils.vector_to_parameters(0.9 * vector, model.parameters())
    return model.state_dict()


@idiom
def reinitialize_head(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(adam(model), model)
    for index, x in enumerate(batches()):
        step(model, optimizer, x)
        if index == 2:
            nn.init.constant_(model.get_parameter("2.weight"), 0.1)
    return model.state_dict()


@idiom
def sharpness_aware_steps(wrap: Wrap) -> Any:
    """Perturb the weights along the gradient for a second pass, then restore them."""
    model = net()
    optimizer = wrap(sgd(model), model)
    for x in batches():
        optimizer.zero_grad()
        compute_loss(model, x).backward()
        moves = [0.05 * param.grad.sign() for param in model.parameters() if param.grad is not None]
        with torch.no_grad():
            for parameter, move in zip(model.parameters(), moves, strict=True):
                parameter.add_(move)
        optimizer.zero_grad()
        compute_loss(model, x).backward()
        with torch.no_grad():
            for parameter, move in zip(model.parameters(), moves, strict=True):
                parameter.sub_(move)
        optimizer.step()
    return model.state_dict()


@idiom
def swap_in_ema_for_evaluation(wrap: Wrap) -> Any:
    model, history = net(), []
    optimizer, average = wrap(sgd(model), model), [param.detach().clone() for param in model.parameters()]
    for x in batches():
        step(model, optimizer, x)
        backup = [param.detach().clone() for param in model.parameters()]
        for mean, parameter in zip(average, model.parameters(), strict=True):
            mean.lerp_(parameter.detach(), 0.1)
            parameter.data.copy_(mean)
        history.append(compute_loss(model, x).item())
        for parameter, value in zip(model.parameters(), backup, strict=True):
            parameter.data.copy_(value)
    return history, model.state_dict()


@idiom
def ema_teacher(wrap: Wrap) -> Any:
    """As in MoCo and BYOL, the script updates frozen weights directly."""
    model = nn.ModuleDict({"student": net(), "teacher": net()})
    model["teacher"].requires_grad_(False)
    optimizer = wrap(sgd(model["student"]), model)
    for x in batches():
        optimizer.zero_grad()
        nn.functional.mse_loss(model["student"](x), model["teacher"](x) + x.sum(1, keepdim=True)).backward()
        optimizer.step()
        for teacher, other in zip(model["teacher"].parameters(), model["student"].parameters(), strict=True):
            teacher.data.mul_(0.9).add_(other.data, alpha=0.1)
    return model.state_dict()


# Weights read outside their module.


def _train_reparametrized(norm: Callable[[nn.Module], nn.Module], wrap: Wrap) -> Any:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        model = nn.Sequential(norm(nn.Linear(6, 8)), nn.Tanh(), norm(nn.Linear(8, 1)))
    optimizer = wrap(sgd(model), model)
    return [step(model, optimizer, x) for x in batches()], model.state_dict()


@idiom
def weight_norm(wrap: Wrap) -> Any:
    return _train_reparametrized(nn.utils.weight_norm, wrap)


@idiom
def weight_norm_by_parametrization(wrap: Wrap) -> Any:
    return _train_reparametrized(parametrizations.weight_norm, wrap)


@idiom
def spectral_norm(wrap: Wrap) -> Any:
    return _train_reparametrized(nn.utils.spectral_norm, wrap)


@idiom
def pruned_weights(wrap: Wrap) -> Any:
    return _train_reparametrized(lambda module: prune.l1_unstructured(module, "weight", amount=0.3), wrap)


@idiom
def tied_weights_used_directly(wrap: Wrap) -> Any:
    class Tied(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.tokens, self.head = nn.Embedding(8, 6), nn.Linear(6, 8, bias=False)
            self.head.weight = self.tokens.weight

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            logits: torch.Tensor = self.tokens(x) @ self.head.weight.T
            return logits

    model = Tied()
    optimizer = wrap(adam(model, 0.05), model)
    for index in range(STEPS):
        optimizer.zero_grad()
        x = torch.arange(8).roll(index)
        nn.functional.cross_entropy(model(x), x.roll(1)).backward()
        optimizer.step()
    return model.state_dict()


@idiom
def copies_and_averages_of_the_model(wrap: Wrap) -> Any:
    model = net()
    optimizer, mean = wrap(sgd(model), model), swa_utils.AveragedModel(model)
    copies = []
    for x in batches():
        step(model, optimizer, x)
        mean.update_parameters(model)
        copies.append(copy.deepcopy(model))
    return [snapshot.state_dict() for snapshot in (mean, *copies)], [
        compute_loss(snapshot, x).item() for snapshot in copies
    ]


@idiom
def evaluate_on_second_thread(wrap: Wrap) -> Any:
    model, history = net(), []
    optimizer = wrap(sgd(model), model)

    def test(x: torch.Tensor) -> None:
        with torch.no_grad():
            history.append(compute_loss(model, x).item())

    for x in batches():
        step(model, optimizer, x)
        thread = threading.Thread(target=test, args=(x,))
        thread.start()
        thread.join()
    return history


# Layers that train only in some steps.


@idiom
def unfreeze_and_refreeze(wrap: Wrap) -> Any:
    model, states = net(), []
    model[0].requires_grad_(False)
    optimizer = wrap(adam(model, weight_decay=0.1), model)
    for index, x in enumerate(batches(9)):
        model[0].requires_grad_(3 <= index < 6)
        step(model, optimizer, x)
        states.append(copy.deepcopy(model.state_dict()))
    return states


@idiom
def unfreeze_with_new_group(wrap: Wrap) -> Any:
    model = net()
    model[0].requires_grad_(False)
    optimizer = wrap(torch.optim.Adam((param for param in model.parameters() if param.requires_grad), 0.01), model)
    for index, x in enumerate(batches(9)):
        if index == 4:
            model[0].requires_grad_(True)
            optimizer.add_param_group({"params": list(model[0].parameters()), "lr": 0.002})
        step(model, optimizer, x)
    return model.state_dict()


@idiom
def append_layer(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(sgd(model, momentum=0.9), model)
    for index, x in enumerate(batches()):
        if index == 3:
            model.append(nn.Linear(1, 1))
            nn.init.ones_(model.get_parameter("3.weight"))
            nn.init.zeros_(model.get_parameter("3.bias"))
            optimizer.add_param_group({"params": list(model[3].parameters())})
        step(model, optimizer, x)
    return model.state_dict()


@idiom
def replace_optimizer(wrap: Wrap) -> Any:
    model = net()
    for make in (adam, adam, sgd):
        optimizer = wrap(make(model), model)
        for x in batches(3):
            step(model, optimizer, x)
    return model.state_dict()


@idiom
def replace_optimizer_after_loading_state(wrap: Wrap) -> Any:
    model, states = net(), []
    best_state = copy.deepcopy(model.state_dict())
    for make in (adam, sgd):
        optimizer = wrap(make(model), model)
        for x in batches(3):
            step(model, optimizer, x)
        states.append(copy.deepcopy(model.state_dict()))
        model.load_state_dict(best_state)
    return states


@idiom
def conditionally_used_layer(wrap: Wrap) -> Any:
    first, other, last = net(6, 6), net(6, 6), net()
    model = nn.ModuleList([first, other, last])
    optimizer = wrap(adam(model, weight_decay=0.1), model)
    for index, x in enumerate(batches(8)):
        optimizer.zero_grad()
        hidden = first(x) + (other(x) if index % 3 == 1 else 0)
        nn.functional.mse_loss(last(hidden), x.sum(1, keepdim=True)).backward()
        optimizer.step()
    return model.state_dict()


@idiom
def zero_grad_without_set_to_none(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(sgd(model, momentum=0.9), model)
    for index, x in enumerate(batches()):
        optimizer.zero_grad(set_to_none=False)
        if index % 2 == 0:
            compute_loss(model, x).backward()
        optimizer.step()
    return model.state_dict()


# Gradients modified by the script.


@idiom
def scale_gradients_through_data(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(adam(model), model)
    for index, x in enumerate(batches()):
        optimizer.zero_grad()
        compute_loss(model, x).backward()
        for parameter in model.parameters():
            assert parameter.grad is not None
            parameter.grad.data.mul_(0.5 + index)
            parameter.grad.numpy()[0] *= 2
        optimizer.step()
    return model.state_dict()


@idiom
def gradient_clipping(wrap: Wrap) -> Any:
    model, norms = net(), []
    optimizer = wrap(sgd(model, 0.2), model)
    for x in batches():
        optimizer.zero_grad()
        compute_loss(model, x).backward()
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), 0.5).item())
        nn.utils.clip_grad_value_(model.parameters(), 0.1)
        optimizer.step()
    return norms, model.state_dict()


@idiom
def inner_optimizer_hooks(wrap: Wrap) -> Any:
    model, history = net(), []
    inner = sgd(model)
    inner.register_step_pre_hook(lambda *_: nn.utils.clip_grad_value_(model.parameters(), 0.1))
    inner.register_step_post_hook(lambda *_: history.append(flat(model)))
    optimizer = wrap(inner, model)
    for x in batches():
        step(model, optimizer, x)
    return history


@idiom
def skip_bad_batches(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(adam(model), model)
    for index, x in enumerate(batches()):
        optimizer.zero_grad()
        (compute_loss(model, x) * (math.nan if index == 2 else 1)).backward()
        if index in (2, 3):
            continue
        optimizer.step()
    return model.state_dict()


@idiom
def accumulation_with_remainder(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(sgd(model), model)
    for _ in range(2):
        for index, x in enumerate(batches(5)):
            (compute_loss(model, x) / 2).backward()
            if index % 2 == 1:
                optimizer.step()
                optimizer.zero_grad()
    return model.state_dict()


@idiom
def grad_scaler_step(wrap: Wrap) -> Any:
    model, scaler = net(), torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
    optimizer = wrap(sgd(model), model)
    for index, x in enumerate(batches()):
        optimizer.zero_grad()
        scaler.scale(compute_loss(model, x) * (math.inf if index == 3 else 1)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
    return scaler.get_scale(), model.state_dict()


@idiom
def step_with_closure(wrap: Wrap) -> Any:
    model, history = net(), []
    optimizer = wrap(sgd(model), model)
    for x in batches():

        def closure(x: torch.Tensor = x) -> torch.Tensor:
            optimizer.zero_grad()
            loss = compute_loss(model, x)
            loss.backward()
            return loss

        history.append(optimizer.step(closure).item())  # type: ignore[attr-defined,call-overload]
    return history, model.state_dict()


# Changing learning rates and options.


def _train_scheduled(make: Callable[[torch.optim.Optimizer], Any], wrap: Wrap, before: bool = False) -> Any:
    model = net()
    groups = [{"params": model[0].parameters()}, {"params": model[2].parameters(), "lr": 0.02}]
    inner = torch.optim.AdamW(groups, 0.01)
    schedule = make(inner) if before else None
    optimizer = wrap(inner, model)
    schedule = schedule or make(optimizer)
    for x in batches(8):
        step(model, optimizer, x)
        schedule.step()
    return model.state_dict(), [group["lr"] for group in optimizer.param_groups]


@idiom
def warmup_from_zero(wrap: Wrap) -> Any:
    return _train_scheduled(lambda inner: lr_scheduler.LambdaLR(inner, lambda index: min(index / 4, 1.0)), wrap)


@idiom
def scheduler_created_before_wrapping(wrap: Wrap) -> Any:
    return _train_scheduled(
        lambda inner: lr_scheduler.LambdaLR(inner, lambda index: min(index / 4, 1.0)), wrap, before=True
    )


@idiom
def per_group_schedule(wrap: Wrap) -> Any:
    return _train_scheduled(
        lambda inner: lr_scheduler.LambdaLR(inner, [lambda index: 0.5**index, lambda index: 1 + index]), wrap
    )


@idiom
def one_cycle_schedule(wrap: Wrap) -> Any:
    return _train_scheduled(lambda inner: lr_scheduler.OneCycleLR(inner, 0.02, total_steps=10), wrap)


@idiom
def layerwise_learning_rates(wrap: Wrap) -> Any:
    """Like timm's layer decay. There are more groups than the limit on in-flight pushes."""
    model = nn.Sequential(*(nn.Linear(6, 6) for _ in range(39)), nn.Linear(6, 1))
    groups = [{"params": layer.parameters(), "lr": 0.01 * 0.9**index} for index, layer in enumerate(model)]
    inner = torch.optim.Adam(groups)
    optimizer = wrap(inner, model)
    schedule = lr_scheduler.CosineAnnealingLR(inner, 10)
    for x in batches(3):
        step(model, optimizer, x)
        schedule.step()
    return model.state_dict()


@idiom
def selective_weight_decay(wrap: Wrap) -> Any:
    """As in nanoGPT, with its warm-up, accumulation and clipping."""
    model = nn.Sequential(nn.Linear(6, 8), nn.LayerNorm(8), nn.GELU(), nn.Linear(8, 1))
    matrices, others = ([param for param in model.parameters() if (param.dim() > 1) is kind] for kind in (True, False))
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]
    optimizer = wrap(torch.optim.AdamW(groups, 0.01, betas=(0.9, 0.95)), model)
    for index, x in enumerate(batches()):
        for group in optimizer.param_groups:
            group["lr"] = 0.01 * min((index + 1) / 3, 1.0)
        for micro_batch in x.chunk(2):
            (compute_loss(model, micro_batch) / 2).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
    return model.state_dict()


@idiom
def manual_option_changes(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(sgd(model, momentum=0.5), model)
    for index, x in enumerate(batches()):
        if index == 3:
            optimizer.param_groups[0].update(lr=0.01, momentum=0.9, weight_decay=0.1)
        if index == 4:
            optimizer.param_groups[0]["nesterov"] = True
        step(model, optimizer, x)
    return model.state_dict()


# Ways to call the model.


@idiom
def compiled_model(wrap: Wrap) -> Any:
    model = net()
    compiled = torch.compile(model, backend="eager")
    assert isinstance(compiled, nn.Module)
    optimizer = wrap(sgd(model), compiled)
    return [step(compiled, optimizer, x) for x in batches()], model.state_dict()


@idiom
def activation_checkpointing(wrap: Wrap) -> Any:
    model = net()
    optimizer = wrap(sgd(model), model)

    def recompute(x: torch.Tensor) -> torch.Tensor:
        out: torch.Tensor = checkpoint(model, x, use_reentrant=False)
        return out

    for x in batches():
        optimizer.zero_grad()
        nn.functional.mse_loss(recompute(x), x.sum(1, keepdim=True)).backward()
        optimizer.step()
    return model.state_dict()


@idiom
def several_passes_in_one_step(wrap: Wrap) -> Any:
    model = net(6, 6)
    optimizer = wrap(sgd(model), model)
    for x in batches():
        optimizer.zero_grad()
        once = model(x)
        loss = once.square().mean()
        loss.backward(retain_graph=True)
        (model(once) - x).square().mean().backward()
        optimizer.step()
    return model.state_dict()


# Comparison with plain PyTorch.


def run_plain(loop: Idiom) -> Any:
    return loop(lambda optimizer, model: optimizer)


def run_distributed(loop: Idiom, **options: Any) -> Any:
    def train(client: ps.Client) -> Any:
        return loop(lambda optimizer, model: DistributedOptimizer(optimizer, model, client))

    return run(train, **options)[0]


@pytest.fixture(autouse=True)
def _in_double_precision() -> Iterator[None]:
    torch.set_default_dtype(torch.float64)
    with torch.random.fork_rng():
        yield
    torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize("loop", IDIOMS, ids=lambda loop: loop.__name__)
def test_idiom_matches_plain_torch(loop: Idiom) -> None:
    torch.manual_seed(0)
    expected = run_plain(loop)
    torch.manual_seed(0)
    torch.testing.assert_close(run_distributed(loop, servers=2), expected, rtol=1e-11, atol=1e-13)


# Multiple workers.


class WritingLoop:
    """A training loop in which each worker calls `write` on the first weight after the third step."""

    def __init__(self, write: Callable[[int, torch.Tensor], Any], lr: float = 0.3) -> None:
        self.model, self.write, self.lr = net(), write, lr  # created once: threads share PyTorch's random state

    def __call__(self, client: ps.Client) -> torch.Tensor:
        model = copy.deepcopy(self.model)
        optimizer = DistributedOptimizer(sgd(model, self.lr), model, client)
        for index, x in enumerate(batches()):
            step(model, optimizer, x + client.rank)
            if index == 2:
                self.write(client.rank, model.get_parameter("0.weight").data)
        return flat(model)


def test_identical_writes_on_all_workers_are_kept() -> None:
    workers = WritingLoop(lambda _, weight: weight.clamp_(-0.1, 0.1))
    results = run(workers, workers=2)
    model = workers.model
    inner = sgd(model, workers.lr)
    for index, x in enumerate(batches()):
        inner.zero_grad()
        ((compute_loss(model, x) + compute_loss(model, x + 1)) / 2).backward()
        inner.step()
        if index == 2:
            model.get_parameter("0.weight").data.clamp_(-0.1, 0.1)
    torch.testing.assert_close(results, [flat(model)] * 2, rtol=1e-11, atol=1e-13)


def test_write_by_one_worker_reaches_all() -> None:
    workers = WritingLoop(lambda rank, weight: rank or weight[0].fill_(0.125), lr=0.0)
    results, expected = run(workers, workers=2), flat(workers.model)
    expected[:6] = 0.125
    assert all(torch.equal(result, expected) for result in results)


def test_conflicting_writes_between_workers_are_rejected() -> None:
    with pytest.raises(Error, match=r"'0.weight'.* got 0 from worker 0 and 1 from worker 1 at clock 3"):
        run(WritingLoop(lambda rank, weight: weight.fill_(rank)), workers=2)


@pytest.mark.parametrize("consistency", ["async", "ssp:staleness=2", "quorum:n=1"])
def test_write_without_bsp_is_discarded_with_warning(consistency: str, caplog: pytest.LogCaptureFixture) -> None:
    """This is not an error, because `max_norm` embeddings and evaluation code also write to parameters."""
    workers = WritingLoop(lambda _, weight: weight.fill_(0.5), lr=0.0)
    results = run(workers, workers=2, consistency=consistency)
    assert all(torch.equal(result, flat(workers.model)) for result in results)
    messages = [message for message in caplog.messages if "this step discards the change" in message]
    assert len(messages) == 2 and all("'0.weight'" in message and consistency in message for message in messages)


def test_pull_by_another_optimizer_is_not_a_write() -> None:
    """Two optimizers share layers, so each sees values that the other pulled."""

    def train(client: ps.Client) -> Any:
        return optimizers_that_share_layers(lambda optimizer, model: DistributedOptimizer(optimizer, model, client))

    assert len(run(train, workers=2, consistency="async")) == 2


def test_dropped_optimizer_is_garbage_collected() -> None:
    def train(client: ps.Client) -> Any:
        model = net()
        first = weakref.ref(DistributedOptimizer(sgd(model), model, client))
        last = DistributedOptimizer(sgd(model), model, client)
        gc.collect()
        assert first() is None
        client.load_state(client.state())
        return last.worker.clock

    assert run(train) == [0]
