"""First steps: write `train` once, run it under three consistency models.

    python examples/first_steps.py

Four workers train a softmax regression on scikit-learn's handwritten digits. The whole cluster runs inside this
process and needs no setup. To run the same `train` function in separate processes:

    psctl run --workers 4 --consistency ssp:staleness=3 --optimizer sgd:lr=0.5 examples/first_steps.py
"""

import os
from typing import Any

import numpy as np
from sklearn.datasets import load_digits

import ps

IMAGES, LABELS = load_digits(return_X_y=True)  # 1,797 images of 8 x 8 pixels with intensities from 0 to 16
ORDER = np.random.default_rng(0).permutation(len(LABELS))
IMAGES, LABELS = (IMAGES[ORDER] / 16).astype(np.float32), LABELS[ORDER]
TEST_SIZE = 360  # images held out at the end of the dataset

Params = dict[str, np.ndarray[Any, Any]]


def forward(params: Params, images: Any) -> Any:
    """Return the logits: one row per image, one column per class."""
    return images @ params["weights"] + params["bias"]


def gradients(params: Params, images: Any, labels: Any) -> Params:
    """Return the gradients of the mean cross-entropy. With PyTorch or JAX, this would be the backward pass."""
    probs = np.exp(forward(params, images))
    probs /= probs.sum(axis=1, keepdims=True)
    probs[np.arange(len(labels)), labels] -= 1
    probs /= len(labels)
    return {"weights": images.T @ probs, "bias": probs.sum(axis=0)}


def train(client: ps.Client) -> None:
    """Run one worker's training loop. `client` is the worker's connection to the parameter servers."""
    # Every worker registers the same names and shapes. Rank 0 provides the initial values.
    client.register({"weights": np.zeros((64, 10), np.float32), "bias": np.zeros(10, np.float32)})

    # Iterate over this worker's data shard, selected by `client.rank` and `client.size` and reshuffled every epoch.
    for images, labels in ps.data.shard((IMAGES[:-TEST_SIZE], LABELS[:-TEST_SIZE]), client, batch=32, epochs=20):
        params = client.pull()  # may wait for slower workers, depending on the consistency model
        grads = gradients(params, images, labels)
        client.push(grads, weight=len(labels))  # non-blocking; the servers run the optimizer
        client.tick()  # end the step and advance this worker's clock

    client.barrier()  # wait until all workers' pushes are applied


def format_accuracy(params: Params) -> str:
    correct = forward(params, IMAGES[-TEST_SIZE:]).argmax(axis=1) == LABELS[-TEST_SIZE:]
    return f"test accuracy: {correct.mean():.1%} ({TEST_SIZE} images)"


def main() -> None:
    # bsp: workers run in lockstep. ssp: they stay within 3 clocks of each other. async: they never wait.
    for model in ("bsp", "ssp:staleness=3", "async"):
        # A seed selects the deterministic simulator. Without one, the workers run as threads in real time.
        with ps.LocalCluster(servers=1, workers=4, consistency=model, optimizer="sgd:lr=0.5", seed=1) as cluster:
            cluster.run(train)
            print(f"{model:15} {format_accuracy(cluster.pull())}")


if __name__ == "__main__":
    if os.environ.get("PS_CONTROLLER"):  # started as a worker by `psctl run`
        with ps.connect() as client:
            train(client)
            if client.is_chief:
                print(format_accuracy(client.pull()))
    else:
        main()
