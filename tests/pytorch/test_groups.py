"""Process groups as workers: two groups of two ranks, compared with a single-process reference."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from torch import nn

from ps.errors import ConfigError, DeadlineError, StoppedError
from ps.torch import DistributedOptimizer
from tests.pytorch.groups import RANKS, GroupHarness, RankContext, RankFailure, assert_succeeded
from tests.pytorch.models import OptimizerFactory, Problem, distance, flat
from tests.pytorch.test_wrapper import IrregularModel

OPTIMIZERS: dict[str, OptimizerFactory] = {
    "sgd": lambda model: torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.05),
    "momentum": lambda model: torch.optim.SGD(model.parameters(), 0.05, momentum=0.9),
    "adam": lambda model: torch.optim.Adam(model.parameters(), 2e-3, betas=(0.8, 0.99), eps=1e-6),
}


@dataclass(frozen=True)
class Case:
    """A training setup. `batches` holds each rank's batch size, and `backwards` the backward passes per step."""

    make: str = "sgd"
    steps: int = 20
    batches: tuple[int, ...] = (8, 8, 8, 8)
    backwards: int = 1
    decays: bool = False
    wrapper: Mapping[str, Any] = field(default_factory=dict)
    problem: Problem = field(default_factory=lambda: Problem("mlp", dtype=torch.float64))

    def schedule(self, optimizer: torch.optim.Optimizer) -> Any:
        return torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5 if self.decays else 1.0)

    def gradients(self, model: nn.Module, step: int, rank: int) -> None:
        """Accumulate one rank's gradients for a step into the model."""
        for turn in range(self.backwards):
            self.problem.loss(model, step + 100 * turn, rank, self.batches[rank]).backward()


PLAIN = Case()  # created on the main thread, because PyTorch's random state is process-wide
SINGLE_PRECISION = Case(problem=Problem("mlp"))  # codecs skip float64


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GroupHarness]:
    harness = GroupHarness(tmp_path_factory.mktemp("world"))
    yield harness
    harness.close()


# Training loops.


def wrap(context: RankContext, case: Case = PLAIN, **overrides: Any) -> tuple[nn.Module, DistributedOptimizer]:
    """Create a rank's model and optimizer. Only rank 0 of worker 0 starts with the correct values."""
    model = case.problem.copy()
    if context.index:
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(1.0)
    wrapper = {**case.wrapper, **overrides}
    return model, DistributedOptimizer(
        OPTIMIZERS[case.make](model), model, context.client, process_group=context.group, **wrapper
    )


def train(context: RankContext, case: Case) -> torch.Tensor:
    model, optimizer = wrap(context, case)
    assert optimizer.worker == (context.index // 2, 2, 0, False)
    scheduler = case.schedule(optimizer)
    optimizer.examples = case.batches[context.index]
    for step in range(case.steps):
        optimizer.zero_grad()
        case.gradients(model, step, context.index)
        optimizer.step()
        scheduler.step()
    assert optimizer.worker.clock == case.steps
    return flat(model)


def group_gradient(case: Case, model: nn.Module, step: int, group: int) -> list[torch.Tensor]:
    """Return the weighted mean gradient of a group's two ranks, clipped if the case asks for it."""
    ranks = [2 * group, 2 * group + 1]
    contributions = []
    for rank in ranks:
        model.zero_grad()
        case.gradients(model, step, rank)
        contributions.append([p.grad * case.batches[rank] for p in model.parameters() if p.grad is not None])
    model.zero_grad()
    rows = sum(case.batches[rank] for rank in ranks)
    for parameter, first, other in zip(model.parameters(), *contributions, strict=True):
        parameter.grad = (first + other) / rows
    if "clip_norm" in case.wrapper:
        nn.utils.clip_grad_norm_(model.parameters(), case.wrapper["clip_norm"])
    return [p.grad for p in model.parameters() if p.grad is not None]


def reference(case: Case) -> torch.Tensor:
    """Train in one process, averaging by example count within each group and then across groups."""
    model = case.problem.copy()
    optimizer = OPTIMIZERS[case.make](model)
    scheduler = case.schedule(optimizer)
    rows = [sum(case.batches[:2]), sum(case.batches[2:])]
    for step in range(case.steps):
        contributions = [group_gradient(case, model, step, group) for group in range(2)]
        for parameter, first, other in zip(model.parameters(), *contributions, strict=True):
            parameter.grad = (rows[0] * first + rows[1] * other) / sum(rows)
        optimizer.step()
        scheduler.step()
    return flat(model)


# Equivalence with the reference.

CASES = {
    "sgd": Case(),
    "adam": Case("adam"),
    "unequal examples": Case("adam", batches=(12, 4, 6, 2)),
    "a scheduler": Case("momentum", decays=True),
    "clipped": Case(batches=(12, 4, 6, 2), wrapper={"clip_norm": 0.05}),
    "accumulated": Case(backwards=2, wrapper={"accumulate": 2}),
}


TORCHRUN = Case("adam", batches=(12, 4, 6, 2))  # used by group_script.py


@pytest.mark.parametrize("name", CASES)
def test_two_groups_match_reference(world: GroupHarness, name: str) -> None:
    values = assert_succeeded(world.run(train, CASES[name], servers=2))
    assert all(torch.equal(values[0], other) for other in values)
    assert distance(values[0], reference(CASES[name])) < 1e-12


def test_groups_match_diloco_reference(world: GroupHarness) -> None:
    """A group's ranks step with a shared gradient, and the outer Nesterov step uses the groups' pseudo-gradients."""
    every, case = 5, Case("adam")
    values = assert_succeeded(
        world.run(train, case, consistency=f"local:every={every}", optimizer="nesterov:lr=0.7,decay=0.5", servers=2)
    )
    global_model = case.problem.copy()
    outer = torch.optim.SGD(global_model.parameters(), 0.7, momentum=0.5, nesterov=True)
    models = [case.problem.copy() for _ in range(2)]
    inner = [OPTIMIZERS["adam"](model) for model in models]
    for step in range(case.steps):
        for group, model in enumerate(models):
            group_gradient(case, model, step, group)
            inner[group].step()
        if (step + 1) % every == 0:
            for parameter, first, other in zip(
                global_model.parameters(), *(m.parameters() for m in models), strict=True
            ):
                parameter.grad = parameter.detach() - (first.detach() + other.detach()) / 2
            outer.step()
            for model in models:
                model.load_state_dict(global_model.state_dict())
    assert all(torch.equal(values[0], other) for other in values)
    assert distance(values[0], flat(global_model)) < 1e-12


def train_uneven(context: RankContext, model: nn.Module) -> dict[str, torch.Tensor]:
    """Train a model with a layer that only rank 1 uses, and only in even steps."""
    local = IrregularModel().double()
    local.load_state_dict(model.state_dict())
    optimizer = DistributedOptimizer(OPTIMIZERS["sgd"](local), local, context.client, process_group=context.group)
    for step in range(6):
        optimizer.zero_grad()
        x = torch.arange(8).roll(step)
        nn.functional.cross_entropy(local(x, step % 2 == 0 and context.index % 2 == 1), x).backward()
        optimizer.step()
    return {name: parameter.detach() for name, parameter in local.named_parameters()}


def test_tied_frozen_and_unused_parameters(world: GroupHarness) -> None:
    """All ranks use the same batch, so their batch norm statistics agree."""
    with torch.random.fork_rng():
        torch.manual_seed(3)
        model, reference_model = IrregularModel().double(), IrregularModel().double()
    reference_model.load_state_dict(model.state_dict())
    optimizer = OPTIMIZERS["sgd"](reference_model)
    for step in range(6):
        optimizer.zero_grad()
        x = torch.arange(8).roll(step)
        for used in (False, step % 2 == 0):
            (nn.functional.cross_entropy(reference_model(x, used), x) / 2).backward()
        optimizer.step()
    expected = {name: parameter.detach() for name, parameter in reference_model.named_parameters()}
    for values in assert_succeeded(world.run(train_uneven, model, servers=2)):
        torch.testing.assert_close(values, expected, rtol=1e-12, atol=1e-12)


def train_with_overflow(context: RankContext) -> tuple[torch.Tensor, float]:
    """Train for two steps. In the first, the gradient overflows on rank 1 of worker 0."""
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    model, optimizer = wrap(context, scaler=scaler)
    for factor in (float("inf") if context.index == 1 else 1.0, 1.0):
        optimizer.zero_grad()
        scaler.scale(PLAIN.problem.loss(model, 0, context.index) * factor).backward()
        optimizer.step()
        scaler.update()
    return flat(model), scaler.get_scale()


def test_overflow_skips_step_for_whole_group(world: GroupHarness) -> None:
    """Only the other group contributes to the first step. Both contribute to the second."""
    outcomes = assert_succeeded(world.run(train_with_overflow))
    assert [scale for _, scale in outcomes] == [2.0, 2.0, 4.0, 4.0]
    model = PLAIN.problem.copy()
    for groups in ([1], [0, 1]):
        contributions = [group_gradient(PLAIN, model, 0, group) for group in groups]
        with torch.no_grad():
            for parameter, *grads in zip(model.parameters(), *contributions, strict=True):
                parameter -= 0.05 * torch.stack(grads).mean(0)
    assert all(distance(values, flat(model)) < 1e-12 for values, _ in outcomes)


def state_names(context: RankContext) -> list[str]:
    _, optimizer = wrap(context, scaler=torch.amp.GradScaler("cpu"))
    optimizer.register_state(schedule=torch.optim.lr_scheduler.StepLR(optimizer, 5))
    return [] if context.client is None else sorted(context.client.state())


def test_worker_state_is_kept_by_rank_0(world: GroupHarness) -> None:
    kinds = "groups", "optimizer", "random", "random_at_forward", "scaler", "schedule", "writes"
    torch_names = [f"ps.torch.{kind}" for kind in kinds]
    names = ["ps.compression", "ps.health", "ps.model.buffers", "ps.model.untrained", *torch_names, "schedule"]
    assert assert_succeeded(world.run(state_names)) == [names, [], names, []]


# Stopping and errors.


def step_once(model: nn.Module, optimizer: DistributedOptimizer, index: int) -> None:
    optimizer.zero_grad()
    PLAIN.problem.loss(model, 0, index).backward()
    optimizer.step()


def until_stopped(context: RankContext) -> tuple[int, bool]:
    """Train until the job stops. Return the step count and whether `step` raised StoppedError."""
    model, optimizer = wrap(context)
    steps = 0
    try:
        while not optimizer.worker.should_stop:
            step_once(model, optimizer, context.index)
            steps += 1
            if steps == 3 and context.index == 0:
                assert context.client is not None
                context.client.stop("enough")
    except StoppedError:
        return steps, True
    return steps, False


def test_stop_reaches_all_ranks_in_same_step(world: GroupHarness) -> None:
    outcomes = assert_succeeded(world.run(until_stopped))
    assert outcomes[0] == outcomes[1] and outcomes[2] == outcomes[3] and min(outcomes)[0] >= 3


def step_after_close(context: RankContext) -> None:
    model, optimizer = wrap(context)
    if context.client is not None:
        context.client.close()
    step_once(model, optimizer, context.index)


def test_config_error_on_rank_0_is_raised_on_all_ranks(world: GroupHarness) -> None:
    for outcome in world.run(step_after_close):
        assert outcome.kind == "ConfigError" and "This client is closed" in outcome.text


def step_with_error(context: RankContext, error: Exception) -> None:
    model, optimizer = wrap(context)
    client: Any = context.client
    if client is not None:

        def fail(*_: Any, **__: Any) -> None:
            raise error

        client.push_pull = fail
    step_once(model, optimizer, context.index)


@pytest.mark.parametrize("text", ["unexpected failure", "with umlauts äöü " * 1000])
def test_other_error_on_rank_0_becomes_peer_error(world: GroupHarness, text: str) -> None:
    outcomes = world.run(step_with_error, RuntimeError(text))
    assert outcomes[::2] == [RankFailure("RuntimeError", text)] * 2
    assert outcomes[1::2] == [RankFailure("PeerError", f"rank 0 of process_group: RuntimeError: {text}")] * 2


def test_deadline_on_rank_0_is_raised_on_all_ranks(world: GroupHarness) -> None:
    outcomes = world.run(step_with_error, DeadlineError("after 30 s: server 0 has not answered"))
    assert [outcome.kind for outcome in outcomes] == ["DeadlineError"] * 4
    assert outcomes[1].text == f"rank 0 of process_group: {outcomes[0].text}"


def write_and_step(context: RankContext, identical: bool) -> torch.Tensor:
    model, optimizer = wrap(context)
    step_once(model, optimizer, context.index)
    next(model.parameters()).data.fill_(0.5 if identical else context.index)
    for group in optimizer.param_groups:
        group["lr"] = 0.0
    step_once(model, optimizer, context.index)
    return next(model.parameters()).detach()


def test_identical_writes_on_all_ranks_are_kept(world: GroupHarness) -> None:
    assert all((weight == 0.5).all() for weight in world.run(write_and_step, True))


def test_conflicting_writes_between_ranks_are_rejected(world: GroupHarness) -> None:
    for outcome in world.run(write_and_step, False):
        assert isinstance(outcome, RankFailure) and "wrote different values into their parameters" in outcome.text


def misconfigure(context: RankContext, mode: str) -> None:
    client: Any = context.client
    if mode == "everywhere":
        client = client or object()
    elif mode == "nowhere":
        client = None
    model = nn.Linear(4, 3 if mode == "model" and context.index % 2 else 2)
    inner = torch.optim.SGD(model.parameters(), 0.1)
    DistributedOptimizer(inner, model, client, process_group=context.group)


@pytest.mark.parametrize(
    ("mode", "message"),
    [
        ("everywhere", "client: Only rank 0 of process_group must have a client, but found one on ranks 0, 1. Use: "),
        ("nowhere", "client: Only rank 0 of process_group must have a client, but found one on no rank. Use: "),
        ("model", "model: The parameters on rank 1 of process_group differ from rank 0. Their names, shapes and"),
    ],
)  # fmt: skip
def test_invalid_setup_is_rejected_on_all_ranks(world: GroupHarness, mode: str, message: str) -> None:
    outcomes: Sequence[RankFailure] = world.run(misconfigure, mode)
    assert len(outcomes) == RANKS
    assert all(outcome.kind == "ConfigError" and outcome.text.startswith(message) for outcome in outcomes), outcomes


def test_client_is_required_without_process_group() -> None:
    model = nn.Linear(2, 2)
    with pytest.raises(ConfigError, match=r"client: expected the result of ps.connect\(\), got None. None is for"):
        DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, None)


def test_nested_ddp_and_fsdp_modules_are_rejected() -> None:
    class DistributedDataParallel(nn.Linear):
        pass

    class FSDPLinear(nn.Linear):
        def unshard(self) -> None: ...

    for inner, message in (
        (DistributedDataParallel(2, 2), "DistributedDataParallel exchanges gradients itself. Pass the inner module"),
        (FSDPLinear(2, 2), "FSDPLinear has sharded parameters, which are not supported. Pass the module without FSDP"),
    ):
        model = nn.Sequential(inner)
        with pytest.raises(ConfigError, match=message):
            DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, None)


def train_with_barriers(context: RankContext) -> tuple[dict[str, bytes], dict[str, bytes]]:
    model, optimizer = wrap(context, SINGLE_PRECISION)
    for step in range(4):
        optimizer.zero_grad()
        SINGLE_PRECISION.gradients(model, step, context.index)
        optimizer.step()
        optimizer.barrier()
    pulled = {} if context.client is None else context.client.pull()
    own = {name: parameter.detach().numpy().tobytes() for name, parameter in model.named_parameters()}
    return own, {name: array.tobytes() for name, array in pulled.items()}


@pytest.mark.parametrize("consistency", ["bsp", "async", "local:every=2"])
def test_barrier_refreshes_all_ranks(world: GroupHarness, consistency: str) -> None:
    results = assert_succeeded(world.run(train_with_barriers, consistency=consistency, compression="onebit"))
    assert all(own == results[0][1] for own, _ in results)


def train_named_model(context: RankContext, name: str) -> list[float]:
    model = nn.ParameterDict({name: torch.zeros(2)})
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    optimizer = DistributedOptimizer(optimizer, model, context.client, process_group=context.group)
    for _ in range(2):
        optimizer.zero_grad()
        model[name].sum().backward()
        optimizer.step()
    return model[name].tolist()


def test_a_group_trains_another_model_in_a_second_job(world: GroupHarness) -> None:
    for name in ("first", "second"):
        assert world.run(train_named_model, name, consistency="local:every=2") == [[-2, -2]] * 4
