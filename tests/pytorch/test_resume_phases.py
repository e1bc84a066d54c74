"""Resuming scripts that do something between epochs: unfreezing a layer, or averaging the weights."""

from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import ps
from ps.torch import DistributedOptimizer, DistributedSampler

STEPS_PER_EPOCH = 4


def fine_tune(client, is_due, adds_group):
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(8 * STEPS_PER_EPOCH, 6), torch.randn(8 * STEPS_PER_EPOCH, 1))
    model = nn.Sequential(nn.Linear(6, 8).requires_grad_(False), nn.Tanh(), nn.Linear(8, 1))
    sgd = torch.optim.SGD((model[2] if adds_group else model).parameters(), 0.05, momentum=0.9)
    optimizer, sampler = DistributedOptimizer(sgd, model, client), DistributedSampler(data, client=client)
    scheduler, is_unfrozen = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7), False
    for epoch in range(sampler.start_epoch, 5):
        sampler.set_epoch(epoch)
        if is_due(epoch, client.clock) and not is_unfrozen:
            model[0].requires_grad_(is_unfrozen := True)
            if adds_group:
                optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.02})
        for x, y in DataLoader(data, 8, sampler=sampler):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
        scheduler.step()
    return model.state_dict()


def run_and_resume(folder, clock, train):
    for options in ({"checkpoint_every": f"{clock}clocks", "checkpoint_keep": 9}, {"resume": "1"}):
        with ps.LocalCluster(workers=1, seed=1, checkpoint_dir=str(folder), **options) as cluster:
            yield cluster.run(train)[0]


@pytest.mark.parametrize("clock", [8, 14, 16])
@pytest.mark.parametrize(
    ("is_due", "adds_group"),
    [
        (lambda epoch, clock: epoch == 2, False),
        (lambda epoch, clock: epoch >= 2, True),
        (lambda epoch, clock: clock >= 2 * STEPS_PER_EPOCH, True),
    ],
    ids=["requires_grad in one epoch", "group by epoch", "group by clock"],
)
def test_resumed_job_continues_its_phase_bitwise(is_due, adds_group, clock, tmp_path):
    expected, resumed = run_and_resume(tmp_path, clock, partial(fine_tune, is_due=is_due, adds_group=adds_group))
    torch.testing.assert_close(resumed, expected, rtol=0, atol=0)


def test_group_that_the_script_does_not_add_again_is_refused(tmp_path):
    train = partial(fine_tune, is_due=lambda epoch, clock: epoch == 2, adds_group=True)
    with pytest.raises(ps.ConfigError, match=r"has not added the parameter group of '0\.weight' again"):
        list(run_and_resume(tmp_path, 14, train))


def switch_rate(client, is_due, change):
    torch.manual_seed(0)
    data, model = (
        TensorDataset(torch.randn(8 * STEPS_PER_EPOCH, 6), torch.randn(8 * STEPS_PER_EPOCH, 1)),
        nn.Linear(6, 1),
    )
    optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.05), model, client)
    sampler, scheduler, has_switched = DistributedSampler(data, client=client), None, False
    for epoch in range(sampler.start_epoch, 5):
        sampler.set_epoch(epoch)
        if is_due(epoch, client.clock) and not has_switched:
            has_switched = change != "rate in every epoch"
            if change == "scheduler":
                scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
            else:
                optimizer.param_groups[0]["lr"] = 0.01
        for x, y in DataLoader(data, 8, sampler=sampler):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
        if scheduler is not None:
            scheduler.step()
    return model.state_dict()


@pytest.mark.parametrize("clock", [7, 8, 14, 16])
@pytest.mark.parametrize("change", ["scheduler", "rate", "rate in every epoch"])
@pytest.mark.parametrize("by", ["epoch", "clock"])
def test_rate_switch_resumes_bitwise_or_is_refused_if_the_clock_makes_it_early(by, change, clock, tmp_path):
    is_due = {"epoch": lambda epoch, clock: epoch >= 2, "clock": lambda epoch, clock: clock >= 2 * STEPS_PER_EPOCH}[by]
    runs = run_and_resume(tmp_path, clock, partial(switch_rate, is_due=is_due, change=change))
    expected = next(runs)
    if (by, clock) == ("clock", 8) and change != "rate in every epoch":
        with pytest.raises(ps.ConfigError, match="test the epoch instead of the clock"):
            next(runs)
    else:
        torch.testing.assert_close(list(runs), [expected], rtol=0, atol=0)


def average_epochs(client, epochs):
    torch.manual_seed(0)
    data, model = TensorDataset(torch.randn(16, 6), torch.randn(16, 1)), nn.Linear(6, 1)
    optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.05), model, client)
    sampler, average = DistributedSampler(data, client=client), torch.optim.swa_utils.AveragedModel(model)
    optimizer.register_state(average=average)
    for epoch in range(sampler.start_epoch, epochs):
        sampler.set_epoch(epoch)
        for x, y in DataLoader(data, 8, sampler=sampler):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
        average.update_parameters(model)
    client.barrier()
    return deepcopy(average.state_dict())


def test_finished_job_does_not_average_its_last_epoch_again(tmp_path):
    def run(folder, epochs):
        with ps.LocalCluster(workers=1, seed=1, checkpoint_dir=str(tmp_path / folder)) as cluster:
            return cluster.run(partial(average_epochs, epochs=epochs))[0]

    first = run("a", 3)
    torch.testing.assert_close(run("a", 3), first, rtol=0, atol=0)
    torch.testing.assert_close(run("a", 5), run("b", 5), rtol=0, atol=0)
