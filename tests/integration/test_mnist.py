"""Four workers and two servers reach single-process MNIST accuracy under each consistency model.

All models use the same learning rate. The targets are those in the datasets' README minus 0.5 points. One worker is
slow, so that gradients are stale. The runs are simulated, so failures are reproducible.
"""

from __future__ import annotations

import gzip
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

import ps

SEED = 1
STEP_S = 0.010  # simulated compute time per step
Array = np.ndarray[Any, Any]
Values = dict[str, Array]


class Mnist(NamedTuple):
    """The MNIST splits. Each image is a row of 784 standardized float32 values."""

    train: tuple[Array, Array]
    test: tuple[Array, Array]


class Network(NamedTuple):
    """A ReLU multilayer perceptron and its training settings."""

    units: tuple[int, ...]  # layer widths, starting with the input
    lr: float  # the same for every consistency model
    batch: int  # examples per worker and clock
    epochs: int
    expected: float  # test accuracy


SOFTMAX = Network((784, 10), lr=0.15, batch=100, epochs=2, expected=0.92 - 0.005)
MLP = Network((784, 128, 10), lr=0.3, batch=100, epochs=8, expected=0.975 - 0.005)


@pytest.fixture(scope="module")
def mnist(data_dir: Path) -> Mnist:
    folder = data_dir / "mnist"
    if not folder.is_dir():
        pytest.skip(f"MNIST not found. Put train-images-idx3-ubyte.gz and the other three files in {folder}.")

    def read(name: str, header: int) -> Array:
        return np.frombuffer(gzip.decompress((folder / name).read_bytes()), np.uint8, offset=header)

    def load_split(name: str) -> tuple[Array, Array]:
        pixels = read(f"{name}-images-idx3-ubyte.gz", 16).reshape(-1, 784)
        images = (pixels / np.float32(255) - np.float32(0.1307)) / np.float32(0.3081)
        return images, read(f"{name}-labels-idx1-ubyte.gz", 8).astype(np.int64)

    return Mnist(load_split("train"), load_split("t10k"))


def initial_values(network: Network, seed: int) -> Values:
    """Return He-normal weights, or zeros if there is no hidden layer and thus no symmetry to break."""
    rng = np.random.default_rng(seed)
    values: Values = {}
    for layer, (inputs, outputs) in enumerate(zip(network.units, network.units[1:], strict=False)):
        scale = np.sqrt(2 / inputs) if len(network.units) > 2 else 0.0
        values[f"w{layer}"] = (rng.standard_normal((inputs, outputs)) * scale).astype(np.float32)
        values[f"b{layer}"] = np.zeros(outputs, np.float32)
    return values


def activations(values: Values, images: Array) -> list[Array]:
    """Return the activations of every layer, from the images to the class scores."""
    outputs, layers = [images], len(values) // 2
    for layer in range(layers):
        scores = outputs[-1] @ values[f"w{layer}"] + values[f"b{layer}"]
        outputs.append(np.maximum(scores, 0) if layer < layers - 1 else scores)
    return outputs


def gradients(values: Values, images: Array, labels: Array) -> Values:
    """Return the gradients of the mean cross-entropy."""
    *inputs, scores = activations(values, images)
    delta = np.exp(scores - scores.max(axis=1, keepdims=True))
    delta /= delta.sum(axis=1, keepdims=True)
    delta[np.arange(len(labels)), labels] -= 1
    delta /= len(labels)
    grads = {}
    for layer in reversed(range(len(inputs))):
        grads[f"w{layer}"], grads[f"b{layer}"] = inputs[layer].T @ delta, delta.sum(axis=0)
        delta = (delta @ values[f"w{layer}"].T) * (inputs[layer] > 0) if layer else delta
    return grads


def train_and_evaluate(
    network: Network, consistency: str, mnist: Mnist, seed: int, compression: str = "none"
) -> tuple[float, int, int]:
    """Train with four workers, one at half speed. Returns test accuracy and worker 0's pushed and pulled bytes."""

    def train(client: ps.Client) -> tuple[int, int]:
        client.register(initial_values(network, client.seed))
        for images, labels in ps.data.shard(mnist.train, client, batch=network.batch, epochs=network.epochs):
            grads = gradients(client.pull(), images, labels)
            client.spend(2 * STEP_S if client.rank == 3 else STEP_S)
            client.push(grads, weight=len(labels))
            client.tick()
        client.barrier()  # leaving early would raise the other workers' share of the learning rate
        counters = client.metrics.snapshot().counters
        pushed = counters["push_bytes", (("direction", "sent"),)]
        return int(pushed), int(counters["pull_bytes", (("direction", "received"),)])

    options: dict[str, Any] = {"consistency": consistency, "optimizer": f"sgd:lr={network.lr}", "seed": seed}
    with ps.LocalCluster(servers=2, workers=4, compression=compression, **options) as cluster:
        pushed, pulled = cluster.run(train)[0]
        images, labels = mnist.test
        return float((activations(cluster.pull(), images)[-1].argmax(axis=1) == labels).mean()), pushed, pulled


@pytest.mark.parametrize(
    ("consistency", "network"),
    [
        pytest.param("bsp", SOFTMAX, id="bsp-softmax"),
        pytest.param("ssp:staleness=3", SOFTMAX, id="ssp-softmax"),
        pytest.param("async", SOFTMAX, id="async-softmax"),
        pytest.param("bsp", MLP, id="bsp-mlp", marks=pytest.mark.soak),  # the onebit test covers this network
        pytest.param("ssp:staleness=3", MLP, id="ssp-mlp", marks=pytest.mark.soak),  # less stale than async
        pytest.param("async", MLP, id="async-mlp", marks=pytest.mark.soak),  # the multi-process tests cover this
    ],
)
def test_mnist_reaches_its_known_accuracy(consistency: str, network: Network, mnist: Mnist) -> None:
    accuracy, _, _ = train_and_evaluate(network, consistency, mnist, SEED)
    assert accuracy >= network.expected, (
        f"{consistency}, units {network.units}, lr {network.lr}, seed {SEED}: "
        f"{accuracy:.2%} test accuracy, expected {network.expected:.2%}"
    )


def test_onebit_keeps_accuracy_and_sends_expected_bytes(mnist: Mnist) -> None:
    network = MLP._replace(epochs=3)
    accuracy, pushed, pulled = train_and_evaluate(network, "bsp", mnist, SEED, "onebit")
    assert accuracy >= 0.965, f"{accuracy:.2%} test accuracy"
    frames = sum(20 + n // 64 * (2 + 8) for n in (784 * 128, 128 * 10))
    raw, dense = 4 * (128 + 10), 4 * (784 * 128 + 128 * 10)
    clocks = network.epochs * len(mnist.train[0]) // (4 * network.batch)
    padding = 128 * (2 + 2) - 128 * 10 // 64 * (2 + 8)  # pushes give each row of 10 its own block of 16
    assert pushed == clocks * (frames + padding + 128 + 10 + raw)  # with one scale per column
    assert pulled == dense + (clocks - 1) * frames + (clocks + 1) * raw  # `register` pulls uncompressed
    assert (dense + raw) / (frames + raw) > 24
