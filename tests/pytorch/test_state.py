"""A job that is restarted from its parameters and worker state matches an uninterrupted job."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import ps
import ps.torch
from ps.torch.checkpoint_state import from_plain, to_plain
from tests.state_round_trip import checkpoint_round_trip

N, M = 8, 12  # steps before and after the restart; a `local` round has 4
ROWS = 8
Values = dict[str, torch.Tensor]
Saved = tuple[Values, dict[str, Any]]  # parameters and worker state
Train = Callable[[ps.Client, Values | None, dict[str, Any], int, list[Saved]], None]
LOCAL: dict[str, Any] = {"consistency": "local:every=4", "optimizer": "sgd:lr=1"}
COMPRESSED: dict[str, Any] = {"consistency": "bsp", "push_compression": "onebit:min_elements=0"}


def network() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Dropout(0.5), nn.Linear(16, 3))


def run_segment(train: Train, options: dict[str, Any], seed: int, start: Saved | None, steps: int) -> Saved:
    """Train one worker in a fresh cluster. `seed` sets the random state that applies until a state is loaded."""
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
    values, state = (None, {}) if start is None else start
    results: list[Saved] = []
    with ps.LocalCluster(workers=1, seed=1, **options) as cluster:
        cluster.run(partial(_train, train, values, checkpoint_round_trip(state), steps, results))
    return results[0]


def _train(
    train: Train, values: Values | None, state: dict[str, Any], steps: int, results: list[Saved], client: ps.Client
) -> None:
    train(client, values, state, steps, results)


def capture(client: ps.Client, model: nn.Module) -> Saved:
    client.barrier()
    return {name: value.clone() for name, value in model.state_dict().items()}, client.state()


def local_adamw(
    client: ps.Client, values: Values | None, state: dict[str, Any], steps: int, results: list[Saved]
) -> None:
    """Train with AdamW, a scheduler, loss scaling, dropout, and noise from the Python and NumPy generators."""
    rng_state = torch.get_rng_state()
    model = network()
    torch.set_rng_state(rng_state)
    if values is not None:
        model.load_state_dict(values)
    inner = torch.optim.AdamW(model.parameters(), lr=0.02)
    scaler = torch.amp.GradScaler("cpu", init_scale=3.0, growth_factor=1.7, growth_interval=3)
    optimizer = ps.torch.DistributedOptimizer(inner, model, client, scaler=scaler)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, N + M)
    optimizer.register_state(schedule=schedule)
    client.load_state(state)
    for _ in range(steps):
        x = torch.randn(ROWS, 6) + random.random() + float(np.random.standard_normal())
        optimizer.zero_grad()
        loss = model(x).square().mean()
        scaler.scale(loss).backward()
        optimizer.step()
        scaler.update()
        schedule.step()
    results.append(capture(client, model))


def leased_onebit(
    client: ps.Client, values: Values | None, state: dict[str, Any], steps: int, results: list[Saved]
) -> None:
    """Train on leased data with 1-bit gradients and a scheduled server-side optimizer."""
    model = network()
    if values is not None:
        model.load_state_dict(values)
    rng = np.random.default_rng(5)
    data = rng.standard_normal((7 * ROWS, 6)).astype(np.float32)
    optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, client)
    schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [N // 2, N + 2])
    optimizer.register_state(schedule=schedule)
    batches = ps.data.leased((data,), client, batch=ROWS, epochs=4, lease=7 * ROWS)
    client.load_state(state)
    client.barrier()
    for step, (x,) in enumerate(batches):
        if step == steps:
            break
        optimizer.zero_grad()
        model(torch.from_numpy(x)).square().mean().backward()
        optimizer.step()
        schedule.step()
    results.append(capture(client, model))


JOBS: dict[str, tuple[Train, dict[str, Any], set[str]]] = {
    "local_adamw": (local_adamw, LOCAL, {"ps.torch.optimizer", "ps.torch.random", "ps.torch.scaler", "schedule"}),
    "leased_onebit": (
        leased_onebit,
        COMPRESSED,
        {"ps.compression", "ps.data.data", "ps.torch.random", "schedule"},
    ),
}


def equal_values(first: Values, second: Values) -> bool:
    return all(torch.equal(first[name], second[name]) for name in first)


@pytest.mark.parametrize("job", sorted(JOBS))
def test_restarted_job_matches_uninterrupted_job(job: str) -> None:
    train, options, needed = JOBS[job]
    uninterrupted, _ = run_segment(train, options, 7, None, N + M)
    values, state = run_segment(train, options, 7, None, N)
    torch_names = {f"ps.torch.{name}" for name in ("groups", "optimizer", "schedule", "writes", "random_at_forward")}
    assert (
        set(state) - needed <= {"ps.compression", "ps.health", "ps.model.buffers", "ps.model.untrained"} | torch_names
    )
    resumed, _ = run_segment(train, options, 99, (values, state), M)
    assert equal_values(resumed, uninterrupted)
    for name in sorted(needed):
        omitted = {name, f"ps.torch.{name}"}  # a scheduler is also saved without being registered
        without, _ = run_segment(train, options, 99, (values, {k: state[k] for k in state if k not in omitted}), M)
        assert not equal_values(without, uninterrupted), f"omitting {name} must change the result"


def load_modified_state(change: Callable[[dict[str, Any]], Any]) -> None:
    """Take one step, apply `change` to the worker's state, and load the result."""

    def train(client: ps.Client) -> None:
        model = network()
        optimizer = ps.torch.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model, client)
        schedule = torch.optim.lr_scheduler.ConstantLR(optimizer)
        optimizer.register_state(schedule=schedule, average=torch.optim.swa_utils.AveragedModel(nn.Linear(2, 3)))
        model(torch.ones(1, 6)).sum().backward()
        optimizer.step()
        schedule.step()
        state = client.state()
        change(state)
        client.load_state(state)

    with ps.LocalCluster(workers=1, seed=1, **LOCAL) as cluster:
        cluster.run(train)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda s: s["ps.torch.optimizer"].pop("groups"), "'ps.torch.optimizer': Missing key 'groups'"),
        (
            lambda s: s["ps.torch.optimizer"]["groups"].append({}),
            r"'ps.torch.optimizer': groups: expected 1 parameter groups, got 2",
        ),
        (
            lambda s: s["ps.torch.optimizer"]["groups"][0].pop("betas"),
            r"'ps.torch.optimizer': groups\[0\]: expected the option 'betas', got amsgrad, ",
        ),
        (
            lambda s: s["ps.torch.optimizer"]["parameters"]["0.bias"].update(shape=[4]),
            r"'ps.torch.optimizer': parameters.0.bias: expected shape \(16,\), got \(4,\)",
        ),
        (
            lambda s: s["ps.torch.optimizer"]["parameters"].update({"9.bias": {}}),
            r"'ps.torch.optimizer': parameters: The saved parameter '9.bias' is not in this optimizer",
        ),
        (lambda s: s["ps.torch.random"].pop("numpy"), "'ps.torch.random': Missing key 'numpy'"),
        (
            lambda s: s["ps.torch.random"].update(torch={"ps:tensor": np.zeros(3, np.uint8)}),
            "'ps.torch.random': Restoring failed with (Runtime|Type)Error: ",
        ),
        (
            lambda s: s["schedule"].pop("last_epoch"),
            "'schedule': last_epoch: .* lacks this key, which ConstantLR needs",
        ),
        (
            lambda s: s["average"].update({"module.bias": {"ps:tensor": np.zeros(2, np.float32)}}),
            r"'average': module.bias: expected shape \(3,\), got \(2,\)",
        ),
    ],
)
def test_mismatched_state_is_rejected(change: Callable[[dict[str, Any]], Any], message: str) -> None:
    with pytest.raises(ps.ConfigError, match=f"^load_state: {message}"):
        load_modified_state(change)


def test_register_state_requires_state_dict_methods() -> None:
    def train(client: ps.Client) -> None:
        model = network()
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client)
        optimizer.register_state(rng=np.random.default_rng(1))  # type: ignore[arg-type]

    message = "^register_state: rng: Generator lacks state_dict or load_state_dict"
    with ps.LocalCluster(workers=1, seed=1) as cluster, pytest.raises(ps.ConfigError, match=message):
        cluster.run(train)


def test_supported_types_round_trip() -> None:
    value = {
        "numbers": [None, True, 3, 0.1, math.inf, "text", b"bytes"],
        "tuple": (1, (2.5, [3])),
        "numbered": {0: "a", 1: {"b": (2,)}},
        "counter": Counter({30: 1, 60: 2}),
        "array": np.arange(3, dtype=np.uint32),
        "scalar": np.float64(0.5),
    }
    decoded = from_plain(checkpoint_round_trip(to_plain(value, "value")))
    array = decoded.pop("array"), value.pop("array")
    assert array[0].dtype == np.uint32 and (array[0] == array[1]).all() and array[0].flags.writeable
    assert decoded == value and type(decoded["tuple"]) is tuple and type(decoded["counter"]) is Counter


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.bool])
@pytest.mark.parametrize("size", [(), (0,), (3, 2)])
def test_tensors_round_trip_without_sharing_memory(dtype: torch.dtype, size: tuple[int, ...]) -> None:
    tensor = torch.ones(size, dtype=dtype)
    encoded = to_plain(tensor, "tensor")
    tensor.zero_()
    first, second = from_plain(checkpoint_round_trip(encoded)), from_plain(encoded)
    second.zero_()
    assert (
        torch.equal(first, torch.ones(size, dtype=dtype))
        and torch.equal(from_plain(encoded), first)
        and first.dtype == dtype
    )


def test_unsupported_type_error_names_its_path() -> None:
    with pytest.raises(ps.ConfigError, match=r"^state: schedule\.lambdas\[1\]: expected numbers, .* got a function$"):
        to_plain({"lambdas": [1, lambda: 2]}, "schedule")
