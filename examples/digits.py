"""Train a small NumPy network on handwritten digits, standalone or under `psctl run`.

    python examples/digits.py                                                # one worker, in-process cluster
    psctl run --servers 2 --workers 4 --optimizer sgd:lr=1 examples/digits.py --slow 4 --step-ms 10

The script uses only NumPy, so every step is visible. With PyTorch or JAX, a backward pass would replace `gradients`.
"""

from __future__ import annotations

import argparse
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import ps
from ps.files import read_idx

HIDDEN = 128  # units of the hidden layer
LOG_INTERVAL_S = 0.2

Array = np.ndarray[Any, Any]
Params = dict[str, Array]


# ---- Data ----
class Data(NamedTuple):
    """A dataset with its per-worker batch size and default epoch count.

    Images are float32 rows in [0, 1]; labels are 0 to 9.
    """

    name: str
    train: tuple[Array, Array]
    test: tuple[Array, Array]
    batch: int
    epochs: int


def load(folder: Path | None) -> Data:
    """Load MNIST from `folder`, or scikit-learn's digits if `folder` is None."""
    return small_digits() if folder is None else mnist(folder)


def small_digits() -> Data:
    """Load scikit-learn's 1,797 images of 8 x 8 pixels, holding out a fixed fifth as the test set."""
    from sklearn.datasets import load_digits

    images, labels = load_digits(return_X_y=True)
    order = np.random.default_rng(0).permutation(len(labels))
    images, labels = (images[order] / 16).astype(np.float32), labels[order]
    train, test = (images[360:], labels[360:]), (images[:360], labels[:360])
    return Data("scikit-learn's digits", train, test, batch=32, epochs=32)


def mnist(folder: Path) -> Data:
    """Load the four MNIST IDX files from `folder` or `folder/mnist`. Exit with an error message on failure."""
    folder = folder / "mnist" if (folder / "mnist").is_dir() else folder
    try:
        splits = []
        for split in ("train", "t10k"):
            images = read_idx(folder / f"{split}-images-idx3-ubyte")
            labels = read_idx(folder / f"{split}-labels-idx1-ubyte")
            splits.append((images.reshape(len(labels), 784) / np.float32(255), labels.astype(np.int64)))
    except ValueError as error:
        script = Path(sys.argv[0]).stem
        sys.exit(f"{script}: --data: Cannot load MNIST (train-images-idx3-ubyte.gz, ...): {error}")
    return Data("MNIST", splits[0], splits[1], batch=64, epochs=3)


# ---- Two-layer network ----
def initial_values(features: int, seed: int) -> Params:
    rng = np.random.default_rng(seed)
    hidden = rng.standard_normal((features, HIDDEN)) * np.sqrt(2 / features)
    output = rng.standard_normal((HIDDEN, 10)) * np.sqrt(1 / HIDDEN)
    params = {"hidden/w": hidden, "hidden/b": np.zeros(HIDDEN), "output/w": output, "output/b": np.zeros(10)}
    return {name: array.astype(np.float32) for name, array in params.items()}


def forward(params: Params, images: Array) -> tuple[Array, Array]:
    """Return the hidden activations and the logits of the ten classes."""
    hidden = np.maximum(images @ params["hidden/w"] + params["hidden/b"], 0)
    return hidden, hidden @ params["output/w"] + params["output/b"]


def gradients(params: Params, images: Array, labels: Array) -> tuple[Params, float]:
    """Return the gradients of the batch's mean cross-entropy loss, and the loss itself."""
    hidden, logits = forward(params, images)
    probs = np.exp(logits - logits.max(axis=1, keepdims=True))
    probs /= probs.sum(axis=1, keepdims=True)
    row = np.arange(len(labels))
    loss = -np.log(probs[row, labels] + 1e-9).mean()
    probs[row, labels] -= 1
    grad_logits = probs / np.float32(len(labels))
    grad_hidden = (grad_logits @ params["output/w"].T) * (hidden > 0)
    grads = {"hidden/w": images.T @ grad_hidden, "hidden/b": grad_hidden.sum(axis=0)}
    return {**grads, "output/w": hidden.T @ grad_logits, "output/b": grad_logits.sum(axis=0)}, float(loss)


def accuracy(params: Params, test: tuple[Array, Array]) -> float:
    return float((forward(params, test[0])[1].argmax(axis=1) == test[1]).mean())


# ---- Training ----
def train(client: ps.Client, data: Data, args: argparse.Namespace) -> None:
    """Run one worker's training loop, which works for any consistency model and number of workers."""
    client.register(initial_values(data.train[0].shape[1], client.seed))
    step_s = args.step_ms / 1000 * (args.slow if client.rank == client.size - 1 else 1)
    steps_per_epoch = ps.data.steps_per_epoch(len(data.train[1]), client.size, data.batch)
    batches = ps.data.shard(data.train, client, batch=data.batch, epochs=args.epochs or data.epochs)
    if client.clock == 0:
        client.barrier()  # optional: starting together makes timings comparable
    start, last_log = client.now, -LOG_INTERVAL_S
    for images, labels in batches:  # ends early on client.should_stop (stop rule, Ctrl-C, or a failed peer)
        params = client.pull()  # may block, depending on the consistency model
        grads, loss = gradients(params, images, labels)
        if (now := client.now - start) >= last_log + LOG_INTERVAL_S:  # logging costs more than a step
            last_log = now
            client.log(loss=loss, epoch=client.clock // steps_per_epoch)
            if client.is_chief:
                client.log(seconds=now, accuracy=accuracy(params, data.test))  # demo.py relies on this order
        client.spend(step_s)
        client.push(grads, weight=len(labels))
        client.tick()
    if client.should_stop:
        return
    client.barrier()  # wait until all workers' pushes are applied
    if client.is_chief:
        print(f"test accuracy: {accuracy(client.pull(), data.test):.1%} ({len(data.test[1]):,} images)")


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--data", type=Path, metavar="DIR", help="MNIST folder or its parent (default: scikit-learn's digits)")
    add("--epochs", type=int, help="passes over the data (default 32 for digits, 3 for MNIST)")
    add("--step-ms", type=float, default=0.0, metavar="MS", help="sleep time per step (default %(default)g)")
    add("--slow", type=float, default=1.0, metavar="X", help="multiply the last worker's sleep by X (default 1)")
    return parser.parse_args()


def main() -> None:
    args = parse_args()
    data = load(args.data)  # load before connecting, so that other workers do not wait for file I/O
    with ps.connect() as client, suppress(ps.StoppedError):  # raised by a blocked call when the job stops
        train(client, data, args)


if __name__ == "__main__":
    main()
