"""Trainer subclasses with their own samplers and loaders, and a Trainer that trains twice."""

import os

os.environ["HF_HUB_OFFLINE"] = "1"

import pytest
import torch
import transformers
from torch.utils.data import DataLoader

import ps
from ps.huggingface import Trainer
from tests.huggingface.test_trainer import make_arguments

ROWS = [{"x": torch.tensor([float(row)])} for row in range(16)]


class Recorder(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.w, self.seen = torch.nn.Parameter(torch.ones(1)), []

    def forward(self, x):
        self.seen.append(x[:, 0].int().tolist())
        return {"loss": (self.w * x).square().mean()}


class Grouping(transformers.Trainer):
    def _get_train_sampler(self, dataset=None):
        return [row for row in range(len(ROWS)) for _ in range(4)]


class Loading(transformers.Trainer):
    def get_train_dataloader(self):
        return DataLoader(ROWS, 4)


def run(base, folder, workers):
    def train(client):
        kind = type("Combined", (Trainer, base), {})
        kind(model := Recorder(), make_arguments(folder, max_steps=2), train_dataset=ROWS, client=client).train()
        return model.seen

    with ps.LocalCluster(workers=workers, seed=1) as cluster:
        return cluster.run(train)


def test_own_sampler_is_kept_by_one_worker_and_refused_by_several(tmp_path):
    assert run(Grouping, tmp_path, 1) == [[[0] * 4, [1] * 4]]
    with pytest.raises(ps.ConfigError, match=r"Grouping has a sampler of its own.*psctl torchrun"):
        run(Grouping, tmp_path, 2)


def test_own_loader_is_reported(tmp_path, caplog):
    run(Loading, tmp_path, 2)
    assert caplog.text.count("Loading builds its own loader") == 1


def test_second_training_with_a_new_model_goes_through_the_servers(tmp_path):
    def train(client):
        arguments = make_arguments(tmp_path, max_steps=4)
        trainer = Trainer(model_init=lambda: Recorder(), args=arguments, train_dataset=ROWS, client=client)
        trainer.train()
        trainer.train()
        return client.clock, trainer.model.w.item()

    with ps.LocalCluster(workers=2, seed=1) as cluster:
        first, second = cluster.run(train)
    assert first == second and first[0] == 8 and first[1] < 1
