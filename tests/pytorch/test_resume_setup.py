"""Resuming a PyTorch job whose setup code writes state, or whose settings have changed."""

from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, StepLR
from torch.utils.data import DataLoader

import ps
from ps.checkpoint.export import export
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.torch import DistributedOptimizer, DistributedSampler
from tests.sim.helpers import restart, simulate

STEPS = 20


class Preempted(Exception):
    pass


def launch(folder, train, **options):
    with ps.LocalCluster(seed=1, checkpoint_dir=str(folder), checkpoint_every="10clocks", **options) as cluster:
        try:
            return cluster.run(train)[0]
        except Preempted:
            return None


def climb(client, *, lr=1.0, until=-1, setup=lambda client, model, optimizer: None):
    """Train one weight that grows by the learning rate in each step, and return its values."""
    model, weights = nn.Linear(1, 1, bias=False), []
    nn.init.zeros_(model.weight)
    optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), lr), model, client)
    after_step = setup(client, model, optimizer) or (lambda: None)
    while client.clock < STEPS:
        if client.clock == until:
            raise Preempted
        client.spend(0.1)
        optimizer.zero_grad()
        (-model(torch.ones(1))).backward()
        optimizer.step()
        after_step()
        weights.append(model.weight.item())
    return weights


@pytest.mark.parametrize("on_purpose", [False, True])
def test_setup_writes_are_discarded_unless_setup_is_ended(tmp_path, caplog, on_purpose):
    def load_pretrained(client, model, optimizer):
        if on_purpose:
            client.end_setup()
        nn.init.constant_(model.weight, 100.0)

    launch(tmp_path, partial(climb, until=15, setup=load_pretrained))
    weights = launch(tmp_path, partial(climb, setup=load_pretrained))
    assert weights[-1] == (110 if on_purpose else 120)
    assert ("Discarded the setup code's writes to weight" in caplog.text) is not on_purpose


@pytest.mark.parametrize(("lr", "length"), [(0.5, STEPS), (1.0, 2 * STEPS)])
def test_changed_schedule_continues_as_plain_pytorch_would_have_run_it(tmp_path, caplog, lr, length):
    def cosine(length):
        return lambda client, model, optimizer: CosineAnnealingLR(optimizer, length).step

    launch(tmp_path, partial(climb, until=15, setup=cosine(STEPS)))
    weights = torch.tensor(launch(tmp_path, partial(climb, lr=lr, setup=cosine(length))))
    expected = lr * (1 + torch.cos(torch.pi * torch.arange(11, STEPS) / length)) / 2
    torch.testing.assert_close(weights.diff(), expected, rtol=0, atol=1e-5)
    assert ("lr of group 0 changes from 1.0 to 0.5" if lr < 1 else "T_max: 20 -> 40") in caplog.text


def test_changed_lambda_applies_from_the_first_resumed_step(tmp_path, caplog):
    def linear(length):
        return lambda client, model, optimizer: LambdaLR(optimizer, lambda step: max(1 - step / length, 0)).step

    launch(tmp_path, partial(climb, until=12, setup=linear(10)), workers=1)
    weights = launch(tmp_path, partial(climb, setup=linear(20)), workers=1)
    assert weights[0] == pytest.approx(5.5 + 0.5) and "lr_lambda" in caplog.text


def test_only_worker_recovers_its_schedule_from_the_published_snapshot():
    train = partial(climb, setup=lambda client, model, optimizer: StepLR(optimizer, 5, 0.5).step)
    plan = partial(restart, rank=0, train=train, at=1.5, after=0.1)
    run = simulate(train, seed=1, workers=1, optimizer=None, on_worker_loss="wait", plan=plan)
    assert len(run.results[0]) < STEPS and run.results[0][-1] == 5 * (1 + 0.5 + 0.25 + 0.125)


def test_restarted_worker_with_its_own_step_counter_cannot_set_the_rate(caplog):
    def train(client):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model, client)
        for step, _ in enumerate(ps.data.shard((torch.zeros(2 * STEPS),), client, batch=1, epochs=1)):
            optimizer.param_groups[0]["lr"] = 0.5 ** (step // 5)
            client.spend(0.1)
            optimizer.zero_grad()
            (-model.weight.sum()).backward()
            optimizer.step()

    plan = partial(restart, rank=0, train=train, at=1.5, after=0.1)
    run = simulate(train, seed=1, workers=2, optimizer=None, on_worker_loss="wait", plan=plan)
    assert run.final()["weight"].item() == 5 * (1 + 0.5 + 0.25 + 0.125)
    assert "This worker does not change the servers' learning rate" in caplog.text
    assert "enumerate counts the batches from the start again" in caplog.text


def test_export_has_the_whole_model(tmp_path):
    def build():
        model = nn.Sequential(
            nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 1).requires_grad_(False)
        )
        model[2].weight = model[0].weight
        return model

    def train(client):
        model = build()
        optimizer = DistributedOptimizer(torch.optim.SGD(model[:3].parameters(), 0.01), model, client)
        while client.clock < 10:
            client.spend(0.1)
            optimizer.zero_grad()
            model(torch.randn(8, 4) + 3).square().mean().backward()
            optimizer.step()
            model[3].bias.data += 1  # no optimizer has it
        return model.state_dict()

    expected, store = launch(tmp_path / "run", train), CheckpointStore(str(tmp_path / "run"))
    export(store, CheckpointSeries(store).newest()[0], tmp_path / "model.safetensors")
    build().load_state_dict(exported := load_file(tmp_path / "model.safetensors"), strict=True)
    torch.testing.assert_close(exported, dict(expected), rtol=0, atol=0)


def test_sampler_gives_the_global_batches_of_pytorchs_sampler():
    def epochs(sampler):
        return [[batch.tolist() for batch in DataLoader(range(36), 4, sampler=sampler)] for _ in each_epoch(sampler)]

    def each_epoch(sampler):
        for epoch in range(2):
            sampler.set_epoch(epoch)
            yield

    def merged(workers):
        return [
            [sorted(i for batch in step for i in batch) for step in zip(*epoch, strict=True)]
            for epoch in zip(*workers, strict=True)
        ]

    with ps.LocalCluster(workers=3, seed=1) as cluster:
        ours = cluster.run(lambda client: epochs(DistributedSampler(range(36), seed=5, client=client)))
    theirs = [epochs(torch.utils.data.DistributedSampler(range(36), 3, rank, seed=5)) for rank in range(3)]
    assert merged(ours) == merged(theirs)


def test_resumed_sampler_refuses_to_train_without_set_epoch(tmp_path):
    def train(client, until=-1):
        model = nn.Linear(1, 1)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, client)
        loader = DataLoader(torch.ones(8, 1), sampler=DistributedSampler(range(8), client=client))
        for x in (x for _ in range(3) for x in loader):
            if client.clock == until:
                raise Preempted
            client.spend(0.1)
            model(x).sum().backward()
            optimizer.step()

    launch(tmp_path, partial(train, until=15))
    with pytest.raises(ps.ConfigError, match=r"continues in epoch 1, .* Call sampler\.set_epoch"):
        launch(tmp_path, train)


def test_resumed_schedule_from_an_own_step_counter_is_refused(tmp_path):
    def train(client, until=-1):
        model = nn.Linear(1, 1)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model, client)
        for step, (x,) in enumerate(ps.data.shard((torch.ones(2 * STEPS, 1),), client, batch=1, epochs=1)):
            if step == until:
                raise Preempted
            optimizer.param_groups[0]["lr"] = 0.5 ** (step // 5)
            client.spend(0.1)
            model(x).sum().backward()
            optimizer.step()

    launch(tmp_path, partial(train, until=15))
    with pytest.raises(ps.ConfigError, match=r"learning rate schedule starts over at 1\. Derive the rate"):
        launch(tmp_path, train)
