"""`DistributedOptimizer` with loss scalers, several optimizers, loaded state and optimizers that have modes."""

import copy

import pytest
import torch
from torch import nn

import ps
from ps.torch import DistributedOptimizer


def run(train, workers=2, **options):
    with ps.LocalCluster(workers=workers, seed=1, **options) as cluster:
        return cluster.run(train), cluster.pull()


@pytest.mark.parametrize("unscales", [False, True])
@pytest.mark.parametrize("consistency", ["bsp", "local:every=1"])
def test_overflow_under_scaler_step_ends_the_clock_and_contributes_nothing(consistency, unscales):
    def train(client):
        model, scaler = nn.ParameterList([torch.zeros(1)]), torch.amp.GradScaler("cpu", 256.0)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model, client)
        assert not optimizer._step_supports_amp_scaling  # Lightning would refuse to clip
        for slope in (1.0, torch.inf if client.rank else 1.0, 1.0):
            optimizer.zero_grad()
            scaler.scale((1 + 2 * client.rank) * slope * model[0].sum()).backward()
            if unscales:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_value_(model.parameters(), 9.0)  # removes the Inf
            scaler.step(optimizer)
            scaler.update()
        client.barrier()
        return client.clock, scaler.get_scale(), model[0].item()

    assert run(train, consistency=consistency)[0] == [(3, 256, -2 - 1 - 2), (3, 128, -2 - 1 - 2)]


def test_round_of_local_steps_ends_for_all_optimizers():
    """Two optimizers with 8 clocks per round take the same steps as one with 4."""
    initial = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))

    def train(client, is_split):
        model, generator = copy.deepcopy(initial), torch.Generator().manual_seed(client.rank)
        parts = [model[:2], model[2:]] if is_split else [model]
        optimizers = [DistributedOptimizer(torch.optim.AdamW(part.parameters(), 0.01), part, client) for part in parts]
        for x in torch.randn(12, 8, 4, generator=generator):
            model.zero_grad()
            nn.functional.mse_loss(model(x), x).backward()
            for optimizer in optimizers:
                optimizer.step()
        return copy.deepcopy(model.state_dict())

    outer = "nesterov:lr=0.7,decay=0.9"
    split, _ = run(lambda client: train(client, True), consistency="local:every=8", optimizer=outer)
    whole, _ = run(lambda client: train(client, False), consistency="local:every=4", optimizer=outer)
    torch.testing.assert_close(split, whole)


def test_pull_loads_the_updates_of_other_workers():
    def train(client):
        model = nn.ParameterList([torch.zeros(1)])
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model, client)
        client.spend(1 + client.rank)
        if client.rank:
            optimizer.pull()
        else:
            model[0].sum().backward()
            optimizer.step()
        return model[0].item(), client.clock

    assert run(train, consistency="async")[0] == [(-0.5, 1), (-0.5, 0)]


@pytest.mark.parametrize(
    ("kind", "steps", "consistency", "warns"),
    [
        (torch.optim.AdamW, 1, "bsp", True),
        (torch.optim.AdamW, 1, "local:every=2", False),
        (torch.optim.Adagrad, 0, "bsp", False),  # its constructor creates the state
    ],
)
def test_moments_that_the_servers_lack_are_reported(kind, steps, consistency, warns, caplog):
    def train(client):
        optimizer = kind((model := nn.Linear(2, 1)).parameters())
        for _ in range(steps):
            model(torch.ones(2)).backward()
            optimizer.step()
        DistributedOptimizer(optimizer, model, client)

    run(train, workers=1, consistency=consistency)
    assert ("already has moments" in caplog.text) == warns


def test_train_and_eval_exist_exactly_if_the_optimizer_has_them():
    class WithModes(torch.optim.SGD):
        def eval(self):
            return "evaluating"

    def train(client):
        optimizer = DistributedOptimizer(WithModes((model := nn.Linear(2, 1)).parameters()), model, client)
        return optimizer.eval(), hasattr(optimizer, "train")

    assert run(train, workers=1, consistency="local:every=2")[0] == [("evaluating", False)]
