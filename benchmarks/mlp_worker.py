"""Per-worker training throughput of a 784-1024-1024-10 MLP (1.9M parameters) with the client API.

Uses synthetic batches of 64 images. Start it with `psctl run`, or with `psctl worker` on each host to use real links.
Gradients are computed on one thread, with PyTorch if it is installed and otherwise with NumPy.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1")
import numpy as np

import ps

UNITS, BATCH, WARM_UP, LR = (784, 1024, 1024, 10), 64, 20, 0.01
Array = np.ndarray[Any, Any]


def init_params() -> dict[str, Array]:
    rng = np.random.default_rng(0)
    values: dict[str, Array] = {}
    for layer, (inputs, outputs) in enumerate(pairwise(UNITS)):
        values[f"w{layer}"] = (rng.standard_normal((inputs, outputs)) * np.sqrt(2 / inputs)).astype(np.float32)
        values[f"b{layer}"] = np.zeros(outputs, np.float32)
    return values


class ByNumpy:
    """A manual forward and backward pass in NumPy."""

    def __init__(self) -> None:
        self.biases: dict[str, Array] = {}

    def layers(self, p: dict[str, Array], x: Array, y: Array) -> Iterator[dict[str, Array]]:
        """Yield the mean cross-entropy gradients from the last layer to the first, which includes all biases."""
        inputs = [x]
        for layer in range(2):
            inputs.append(np.maximum(inputs[-1] @ p[f"w{layer}"] + p[f"b{layer}"], 0))
        logits = inputs[-1] @ p["w2"] + p["b2"]
        grad = np.exp(logits - logits.max(axis=1, keepdims=True))
        grad /= grad.sum(axis=1, keepdims=True)
        grad[np.arange(BATCH), y] -= 1
        grad /= np.float32(BATCH)
        for layer in (2, 1, 0):
            self.biases[f"b{layer}"] = grad.sum(axis=0)
            yield {f"w{layer}": inputs[layer].T @ grad, **({} if layer else self.biases)}
            if layer:
                grad = (grad @ p[f"w{layer}"].T) * (inputs[layer] > 0)


class ByTorch:
    """The same network using torch autograd, sharing memory with the NumPy parameters."""

    def __init__(self, torch: Any) -> None:
        self.torch = torch
        torch.set_num_threads(1)

    def layers(self, p: dict[str, Array], x: Array, y: Array) -> Iterator[dict[str, Array]]:
        torch = self.torch
        tensors = {name: torch.from_numpy(value).requires_grad_() for name, value in p.items()}
        h = torch.from_numpy(x)
        for layer in range(3):
            h = torch.addmm(tensors[f"b{layer}"], h, tensors[f"w{layer}"])
            h = torch.relu(h) if layer < 2 else h
        torch.nn.functional.cross_entropy(h, torch.from_numpy(y)).backward()
        for names in (["w2"], ["w1"], ["w0", "b0", "b1", "b2"]):
            yield {name: tensors[name].grad.numpy() for name in names}


def select_backend() -> ByTorch | ByNumpy:
    try:
        import torch
    except ImportError:
        return ByNumpy()
    return ByTorch(torch)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--alone", action="store_true", help="the same steps without communication")
    options = parser.parse_args()
    rng = np.random.default_rng(1)
    x, y = rng.standard_normal((BATCH, 784)).astype(np.float32), rng.integers(0, 10, BATCH)
    backend, p = select_backend(), init_params()
    client = None if options.alone else ps.connect()
    if client is not None:
        client.register(p)
        client.pull(out=p)
    start = 0.0
    for step in range(WARM_UP + options.steps):
        if step == WARM_UP:
            start = time.perf_counter()
        grads: dict[str, Array] = {}
        for layer in backend.layers(p, x, y):
            grads.update(layer)
        if client is not None:
            client.push_pull(grads, weight=BATCH, out=p)
        else:
            for name, grad in grads.items():
                p[name] -= LR * grad
    seconds = time.perf_counter() - start
    sizes: dict[str, float] = {}
    if client is not None:
        client.barrier()
        counters = client.metrics.snapshot().counters
        sizes["pushed"] = counters["push_bytes", (("direction", "sent"),)]
        sizes["pulled"] = counters["pull_bytes", (("direction", "received"),)]
        client.close()
    backend_name = type(backend).__name__
    print(json.dumps({"images_per_s": BATCH * options.steps / seconds, "by": backend_name, **sizes}), flush=True)


if __name__ == "__main__":
    main()
