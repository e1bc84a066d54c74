"""Models that earlier releases saved whole with `torch.save` still run."""

import pickle

import torch

import ps
import ps.torch


def test_pipeline_pickled_without_guards_runs():
    def evaluate(client):
        model = ps.torch.Pipeline(torch.nn.Sequential(torch.nn.Linear(2, 1)), client)
        expected = model(torch.ones(4, 2))
        del model._guards
        loaded = pickle.loads(pickle.dumps(model))
        loaded.client = client
        assert torch.equal(loaded(torch.ones(4, 2)), expected)

    with ps.LocalCluster(workers=1) as cluster:
        cluster.run(evaluate, timeout=60)
