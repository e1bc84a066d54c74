"""Steps with NaN or Inf leave no trace in a PyTorch worker."""

import copy

import pytest
import torch

import ps
import ps.torch


def run(train, **options):
    with ps.LocalCluster(seed=1, **options) as cluster:
        return cluster.run(train)[0]


def fit(model, optimizer, batches):
    for batch in batches:
        optimizer.zero_grad()
        model(batch).sin().sum().backward()
        optimizer.step()


@pytest.mark.parametrize(("model_spec", "overlap"), [("bsp", False), ("bsp", True), ("local:every=100", False)])
def test_bad_batch_equals_plain_training_without_it(model_spec, overlap):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 2))
    reference, batches = copy.deepcopy(model), list(torch.randn(4, 5, 3))
    fit(reference, torch.optim.Adam(reference.parameters(), 0.1), batches)

    def train(client):
        inner = torch.optim.Adam(model.parameters(), 0.1)
        optimizer = ps.torch.DistributedOptimizer(inner, model, client, overlap=overlap)
        fit(model, optimizer, [*batches[:2], torch.full((5, 3), torch.nan), *batches[2:]])
        return copy.deepcopy(model.state_dict()), client.metrics.snapshot().total("skipped_steps")

    state, skipped = run(train, consistency=model_spec)
    assert skipped == 1
    torch.testing.assert_close(state | {"0.num_batches_tracked": torch.tensor(4)}, reference.state_dict())


def test_local_step_that_overflows_is_undone():
    def train(client):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1e-30, 0.9), model, client)
        weights = []
        for grad in (3e38, 3e38, 1.0):  # the momentum overflows in the second step
            model.weight.grad = torch.full((1, 1), grad)
            optimizer.step()
            weights.append(model.weight.item())
        return weights, optimizer.state[model.weight]["momentum_buffer"].item()

    weights, momentum = run(train, consistency="local:every=100")
    assert weights == pytest.approx([-3e8] * 3) and momentum == 1


@pytest.mark.parametrize("model_spec", ["bsp", "local:every=4"])
def test_scaler_overflows_are_quiet_until_the_limit(model_spec, caplog):
    def train(client, size):
        model, scaler = torch.nn.Linear(1, 1), torch.amp.GradScaler("cpu")
        optimizer = ps.torch.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0), model, client, scaler=scaler)
        for _ in range(20):
            optimizer.zero_grad()
            scaler.scale(model(torch.ones(1)).sum() * size).backward()
            optimizer.step()
            scaler.update()
        return client.metrics.snapshot().total("skipped_steps")

    assert run(lambda client: train(client, 2.0**127), consistency=model_spec) == 16  # the scale falls from 2^16 to 1
    assert not caplog.records
    with pytest.raises(ps.DivergenceError, match="the scaled gradients overflowed"):
        run(lambda client: train(client, torch.nan), consistency=model_spec, max_skipped_steps=18)
