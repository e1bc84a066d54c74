"""A JAX script resumes Streaming DiLoCo bitwise, and may change its rate or switch between `bsp` and DiLoCo."""

from __future__ import annotations

import jax
import numpy as np

import ps
import ps.jax


def run(folder, until, spec="adam:lr=0.125", **options):
    def train(client):
        optimizer = ps.jax.DistributedOptimizer(spec, {name: np.zeros(1024, np.float32) for name in "ab"}, client)
        while client.clock < until:
            slope = 0.1 * client.rank if "fragments" in client.config.consistency else 0
            optimizer.step(jax.tree.map(lambda leaf, slope=slope: 1 + slope * leaf, optimizer.params))
            client.spend(0.05)

    with ps.LocalCluster(1, 2, seed=1, slice_elements=1024, checkpoint_dir=str(folder), **options) as cluster:
        cluster.run(train)
        return cluster.pull()


def test_streaming_diloco_resumes_bitwise(tmp_path):
    options = {"consistency": "local:every=6,fragments=2,overlap=2", "optimizer": "nesterov:lr=0.7"}
    expected = run(tmp_path, 14, checkpoint_every="9clocks", **options)
    np.testing.assert_equal(run(tmp_path, 14, resume="must", **options), expected)


def test_warm_up_then_diloco_then_synchronous_steps(tmp_path):
    """On a constant gradient, each step of Adam moves a parameter by the learning rate."""
    run(tmp_path, 3, checkpoint_every="3clocks")
    run(tmp_path, 8, consistency="local:every=4", optimizer="sgd:lr=2", checkpoint_every="8clocks")
    values = run(tmp_path, 10, "adam:lr=0.5")
    np.testing.assert_allclose(values["a"], -(3 * 0.125 + 2 * 5 * 0.125 + 2 * 0.5), rtol=1e-4)
