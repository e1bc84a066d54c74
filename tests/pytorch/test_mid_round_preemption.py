"""A DiLoCo job with AdamW and a schedule that is preempted within a long round."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch

import ps
import ps.torch
from tests.sim.oracles.test_final_checkpoint import launch, manifests, no_fsync, stop  # noqa: F401

OPTIONS = {"consistency": "local:every=12", "optimizer": "nesterov:lr=0.7,decay=0.9", "workers": 2, "resend_s": 30}
EPOCHS = 3


def train(client, step_s, log):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(80, 6, generator=generator)
    data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True).sin(), torch.arange(80))
    model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, generator=generator)
    optimizer = ps.torch.DistributedOptimizer(torch.optim.AdamW(model.parameters(), 0.01), model, client)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10 * EPOCHS)
    sampler = ps.torch.DistributedSampler(data, client=client)
    loader = torch.utils.data.DataLoader(data, batch_size=4, sampler=sampler)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for inputs, targets, indices in loader:
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(inputs), targets).backward()
            client.spend(step_s[client.rank])
            log.append((client.rank, client.clock, indices.tolist(), optimizer.param_groups[0]["lr"]))
            optimizer.step()
            scheduler.step()
            if client.should_stop:
                return
        client.barrier()


def finish(folder, step_s, log):
    with ps.LocalCluster(seed=0, servers=2, slice_elements=1024, checkpoint_dir=str(folder), **OPTIONS) as cluster:
        cluster.run(partial(train, step_s=step_s, log=log))
        return cluster.pull()


@pytest.mark.parametrize(("step_s", "is_bitwise"), [((3, 3), True), ((2, 20), False)], ids=["equal", "straggler"])
def test_preempted_job_trains_each_batch_at_its_learning_rate(step_s, is_bitwise, tmp_path):
    log, expected_log = [], []
    launch(partial(train, step_s=step_s, log=log), tmp_path / "a", stop, 13.5 * max(step_s), **OPTIONS)
    [manifest] = manifests(tmp_path / "a")
    assert 12 < manifest.clock < 20 and manifest.has_unsent_steps == is_bitwise
    values, expected = finish(tmp_path / "a", step_s, log), finish(tmp_path / "b", step_s, expected_log)
    assert sorted(log) == sorted(expected_log)
    if is_bitwise:
        np.testing.assert_equal(values, expected)
