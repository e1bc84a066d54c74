"""The data and models of the matrix: a small regression task, with the probe of `journal` in every model."""

from __future__ import annotations

import numpy as np
import torch
from torch import nn

from tests.acceptance.journal import PROBE_SHAPE, take_ticket

EXAMPLES, EPOCHS = 64, 3
IDS = np.arange(EXAMPLES)
_rng = np.random.default_rng(0)
X = _rng.standard_normal((EXAMPLES, 4)).astype(np.float32)
Y = (X @ [0.6, -0.6, 0.4, 0.2] + 0.2 * _rng.standard_normal(EXAMPLES)).astype(np.float32)
FEATURES = (np.tanh(X @ _rng.standard_normal((4, 1024))) / 16).astype(np.float32)
UNTRAINED_LOSS = float(np.mean(Y**2))


class Net(nn.Module):
    """An MLP whose middle layer is large enough to be compressed. Calling it returns the loss on the given examples."""

    def __init__(self, seed, *extra_layers):
        super().__init__()
        torch.manual_seed(seed)
        self.body = nn.Sequential(nn.Linear(4, 32), nn.Tanh(), nn.Linear(32, 32), *extra_layers)
        self.head = nn.Linear(32, 1)
        self.probe = nn.Parameter(torch.zeros(PROBE_SHAPE))

    def predict(self, ids):
        return self.head(self.body(torch.from_numpy(X[np.asarray(ids)])))

    def error(self, ids):
        return nn.functional.mse_loss(self.predict(ids)[:, 0], torch.from_numpy(Y[np.asarray(ids)]))

    def forward(self, ids, epoch=None, **settings):
        counters = {name: buffer for name, buffer in self.named_buffers() if buffer.ndim == 0}
        return self.error(ids) - self.probe[:, take_ticket(ids, epoch, **settings, **counters)].sum()


class TrainerNet(Net):
    def forward(self, ids):
        return {"loss": super().forward(ids)}


def linear_model():
    """Return the initial parameters of the NumPy and JAX scripts."""
    return {"w": np.zeros(1024, np.float32), "probe": np.zeros(PROBE_SHAPE, np.float32)}


def linear_gradients(params, ids, **settings):
    probe = np.zeros(PROBE_SHAPE, np.float32)
    probe[:, take_ticket(ids, **settings)] = -1
    return {"w": FEATURES[ids].T @ (FEATURES[ids] @ np.asarray(params["w"]) - Y[ids]) / len(ids), "probe": probe}


def evaluate(model, values):
    """Return the loss on all examples of a script's model with the given values, which it loads."""
    if not isinstance(model, nn.Module):
        return float(np.mean((FEATURES @ values["w"] - Y) ** 2))
    model.load_state_dict({name: torch.tensor(value) for name, value in values.items()}, strict=False)
    with torch.no_grad():
        return model.eval().error(IDS).item()
