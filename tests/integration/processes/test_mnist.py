"""Tests that MNIST reaches its reference accuracy under `psctl run` with every consistency model."""

from __future__ import annotations

import gzip
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.integration.processes.helpers import ProcessHarness
from tests.integration.test_mnist import SOFTMAX, activations

SEED = 1
BATCH = 200  # twice the in-process tests' batch size: half the clocks for the same accuracy
Array = np.ndarray[Any, Any]


@pytest.fixture(scope="module")
def mnist(data_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the train and test sets as .npy files, which the workers memory-map."""
    source = data_dir / "mnist"
    if not source.is_dir():
        pytest.skip(f"MNIST not found: {source} must contain train-images-idx3-ubyte.gz and the other three files")
    folder = tmp_path_factory.mktemp("mnist")

    def read(name: str, header: int) -> Array:
        return np.frombuffer(gzip.decompress((source / name).read_bytes()), np.uint8, offset=header)

    np.save(folder / "images.npy", read("train-images-idx3-ubyte.gz", 16).reshape(-1, 784))
    np.save(folder / "labels.npy", read("train-labels-idx1-ubyte.gz", 8).astype(np.int64))
    np.save(folder / "test-images.npy", read("t10k-images-idx3-ubyte.gz", 16).reshape(-1, 784))
    np.save(folder / "test-labels.npy", read("t10k-labels-idx1-ubyte.gz", 8).astype(np.int64))
    return folder


@pytest.mark.parametrize(
    ("consistency", "expected"),
    [
        # test_models.py shows that BSP matches the in-process run bitwise.
        pytest.param("bsp", SOFTMAX.expected, marks=pytest.mark.soak),
        # Stale gradients make runs nondeterministic: async reaches 91.4 to 91.7%.
        pytest.param("ssp:staleness=3", SOFTMAX.expected - 0.005, marks=pytest.mark.soak),
        ("async", SOFTMAX.expected - 0.005),
    ],
)
def test_mnist_reaches_reference_accuracy(
    harness: ProcessHarness, mnist: Path, consistency: str, expected: float
) -> None:
    flags = dict(workers=4, servers=2, consistency=consistency, optimizer=f"sgd:lr={SOFTMAX.lr}", seed=SEED)
    code, _, err = harness.psctl("mnist.py", mnist, SOFTMAX.epochs, BATCH, **flags).wait()
    assert code == 0, err
    images = (np.load(mnist / "test-images.npy") / np.float32(255) - np.float32(0.1307)) / np.float32(0.3081)
    correct = activations(harness.result("values"), images)[-1].argmax(axis=1) == np.load(mnist / "test-labels.npy")
    assert correct.mean() >= expected, f"{consistency}: {correct.mean():.2%}, expected {expected:.2%}"
