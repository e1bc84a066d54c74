"""Capture the gradients of linear layers as sufficient factors (G = U^T V) when those are cheaper to send.

Shapes: M output features, N input features, K input rows in one step (batch size times positions, over all calls), P
random probe vectors.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

from ps.client.client import Client
from ps.compression.factors import Factors
from ps.torch.numpy_bridge import ParameterMirror

log = logging.getLogger("ps")

# The chance of seeing less than 1% of a real difference is 1 in 125 with one probe, and 1 in 5 x 10^7 with four.
PROBES = 4
# Relative to |U| |V|: 64 float32 rounding errors. The largest observed is 16 (K = 4096, all values positive).
TOLERANCE = 2.0**-18


class TransientHook:
    """A module hook that becomes a no-op when the model is copied or pickled, because it belongs to this worker."""

    def __init__(self, callback: Callable[..., None]) -> None:
        self._callback = callback

    def __call__(self, *args: Any) -> None:
        self._callback(*args)

    def __reduce__(self) -> tuple[Callable[[], Any], tuple[()]]:
        return _left_behind, ()


def _left_behind() -> Callable[..., None]:
    """Unpickle a hook as a no-op. Saved models refer to this function and to `_nothing` by name."""
    return _nothing


def _nothing(*_: Any) -> None:
    """Ignore a hook call in a copied or unpickled model."""


class LinearFactors:
    """A recorder of the output gradients (U) and inputs (V) of eligible `nn.Linear` layers.

    The factors replace the gradient that autograd computed only if U^T V matches it up to rounding. A mismatch reveals
    another contribution, such as a tied embedding, a hook or an edit by the script, and that weight is sent dense from
    then on. Nothing is recorded when the dense gradient is cheaper.
    """

    def __init__(self, model: nn.Module, trained: dict[str, ParameterMirror], client: Client) -> None:
        self.client = client
        self._rows: dict[str, list[tuple[torch.Tensor, torch.Tensor]] | None] = {}  # None: dense in this clock
        self._is_cheaper: dict[tuple[str, int], bool] = {}  # cached cost decisions by (name, K)
        self._dense: set[str] = set()  # weights that are permanently sent dense
        self._random = torch.Generator().manual_seed(0)  # leaves the script's random state untouched
        mirror_by_id = {id(mirror.parameter): mirror for mirror in trained.values()}
        linear = [
            (module, mirror_by_id.get(id(module.weight))) for module in model.modules() if type(module) is nn.Linear
        ]
        layers = [(module, mirror) for module, mirror in linear if mirror and self._is_eligible(mirror)]
        self._hooks = [
            module.register_forward_hook(TransientHook(self._make_forward_hook(mirror)), with_kwargs=True)
            for module, mirror in layers
        ]
        if layers:
            client.measure_link()

    @torch.no_grad()
    def take(self, mirror: ParameterMirror) -> Factors | None:
        """Return verified factors for a parameter's gradient, or None if the dense gradient should be sent."""
        name, grad = mirror.name, mirror.parameter.grad
        rows = self._rows.pop(name, None)
        if not rows or grad is None:
            return None
        u_KM, v_KN = (torch.cat(blocks) for blocks in zip(*rows, strict=True))
        # Refresh the cached decision, because the end of a codec's warm-up changes the costs.
        is_cheaper = self._is_cheaper[name, len(u_KM)] = self.client.factors_pay(name, len(u_KM))
        if not is_cheaper:
            return None
        error = self._relative_error(grad.detach(), u_KM, v_KN)
        if error <= TOLERANCE:
            return Factors(u_KM.numpy(), v_KN.numpy())
        if math.isfinite(error):
            self._dense.add(name)
            reason = "because its gradient differs from the product of the layer's factors"
            log.info("worker %d: %r: dense, %s", self.client.rank, name, reason)
        return None

    def clear(self) -> None:
        """Discard the recorded factors at the end of a clock."""
        self._rows.clear()

    def remove_hooks(self) -> None:
        """Remove the forward hooks to stop recording factors."""
        for hook in self._hooks:
            hook.remove()

    def _is_eligible(self, mirror: ParameterMirror) -> bool:
        weight = mirror.parameter
        return weight.dtype == torch.float32 and weight.device.type == "cpu" and self.client.factors_pay(mirror.name, 1)

    def _make_forward_hook(self, mirror: ParameterMirror) -> Callable[..., None]:
        name, weight = mirror.name, mirror.parameter

        def forward_hook(module: nn.Linear, args: Any, kwargs: Any, output: Any) -> None:
            if torch.compiler.is_compiling() or not torch.is_grad_enabled() or name in self._dense:
                return
            if module.weight is not weight:  # a copy of the model, or torch.func.functional_call
                return
            x = args[0] if args else kwargs["input"]
            if _is_factorable(x, output) and self._may_be_cheaper(name, x.shape[:-1].numel()):
                output.register_hook(partial(self._on_backward, name, x.detach()))
            else:
                self._rows[name] = None

        return forward_hook

    def _on_backward(self, name: str, x: torch.Tensor, grad: torch.Tensor) -> None:
        rows = self._rows.setdefault(name, [])
        if rows is None:
            return
        rows.append((grad.detach().reshape(-1, grad.shape[-1]), x.reshape(-1, x.shape[-1])))
        if not self._may_be_cheaper(name, sum(len(u) for u, _ in rows)):
            self._rows[name] = None

    def _may_be_cheaper(self, name: str, k: int) -> bool:
        if (name, k) not in self._is_cheaper:
            self._is_cheaper[name, k] = self.client.factors_pay(name, k)
        return self._is_cheaper[name, k]

    def _relative_error(self, grad_MN: torch.Tensor, u_KM: torch.Tensor, v_KN: torch.Tensor) -> float:
        """Estimate |G - U^T V| / (|U| |V|) in the Frobenius norm using random probes (Freivalds, 1977)."""
        probe_NP = torch.randn(grad_MN.shape[1], PROBES, generator=self._random)
        residual_MP = grad_MN @ probe_NP - u_KM.T @ (v_KN @ probe_NP)
        size = float(u_KM.norm()) * float(v_KN.norm())
        residual = float(residual_MP.norm()) / math.sqrt(PROBES)
        return residual / size if size else residual


def _is_factorable(x: Any, output: Any) -> bool:
    """Return whether a layer call is differentiable, in float32 (no autocast) and not reshaped by a hook."""
    tensors = isinstance(x, torch.Tensor) and isinstance(output, torch.Tensor) and output.requires_grad
    return tensors and x.dtype == output.dtype == torch.float32 and x.shape[:-1] == output.shape[:-1]
