"""Expose PyTorch tensors to the client as NumPy arrays: zero-copy on the CPU, through a host copy on a GPU."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar, cast

import ml_dtypes
import numpy as np
import torch

from ps.errors import ConfigError

Array = np.ndarray[Any, Any]
F = TypeVar("F", bound=Callable[..., Any])
BUCKET_BYTES = 25 << 20  # bytes per collective, as in DistributedDataParallel


class ParameterMirror:
    """A parameter and its NumPy counterpart: the same memory if it is contiguous on the CPU, otherwise a host copy."""

    def __init__(self, name: str, parameter: torch.nn.Parameter) -> None:
        self.name, self.parameter = name, parameter
        data = parameter.data
        if data.layout != torch.strided or data.is_complex():
            kind = str(data.layout if data.layout != torch.strided else data.dtype).removeprefix("torch.")
            raise ConfigError(f"parameter {name!r}: expected a dense tensor of real numbers, got {kind}")
        self._dtype, self._shape = data.dtype, data.shape
        self._host_copy: Array | None = None

    @property
    def array(self) -> Array:
        """The array to pull into before calling `load`.

        It is looked up on every access, because a script may replace the parameter's storage at any time.
        """
        data = self.parameter.data
        self.check_unconverted(data)
        if data.device.type == "cpu" and data.is_contiguous():
            self._host_copy = None
            return to_array(data)
        if self._host_copy is None:
            self._host_copy = to_array(torch.empty_like(data, device="cpu", memory_format=torch.contiguous_format))
        return self._host_copy

    def check_unconverted(self, data: torch.Tensor) -> None:
        """Raise ConfigError if the parameter's `data` has another dtype or shape than when it was wrapped."""
        if data.dtype != self._dtype or data.shape != self._shape:
            expected, got = (
                f"{tuple(shape)} {dtype}" for shape, dtype in ((self._shape, self._dtype), (data.shape, data.dtype))
            )
            raise ConfigError(
                f"Parameter {self.name!r} changed from {expected} to {got} after it was wrapped. "
                "Convert the model (.half, .double) before wrapping it or its optimizer."
            )

    def read(self) -> Array:
        """Return the parameter's current value as an array, refreshing the host copy if there is one."""
        array = self.array
        if self._host_copy is not None:
            from_array(array).copy_(self.parameter.data)
        return array

    def load(self) -> None:
        """Copy the array into the parameter, unless they already share memory."""
        if self._host_copy is not None:
            self.parameter.data.copy_(from_array(self._host_copy))


def run_eagerly(function: F) -> F:
    """Exclude a function from `torch.compile` graphs, so that it always runs eagerly."""
    return cast(F, torch.compiler.disable(function))


def unwrap_compiled(model: torch.nn.Module) -> torch.nn.Module:
    """Return the original module inside a `torch.compile` wrapper, or `model` itself if it is not compiled."""
    return cast(torch.nn.Module, getattr(model, "_orig_mod", model))


def gradient_array(mirror: ParameterMirror) -> Array:
    """Return a parameter's gradient as an array, without copying on the CPU. Raise ConfigError if it is sparse."""
    grad = mirror.parameter.grad
    assert grad is not None
    if grad.layout != torch.strided:
        raise ConfigError(
            f"gradient of {mirror.name!r}: expected a dense tensor, got {str(grad.layout).removeprefix('torch.')}. "
            "Use sparse=False, or ps.torch.Embedding, which transfers only the rows of each batch."
        )
    return to_array(grad.detach().to("cpu").contiguous())


@torch.no_grad()
def exchange_in_buckets(tensors: Iterable[torch.Tensor], exchange: Callable[[torch.Tensor], Any]) -> None:
    """Apply the in-place collective `exchange` to tensors, flattened in order into buckets per dtype and device."""
    buckets_by_kind: dict[tuple[torch.dtype, torch.device], list[list[torch.Tensor]]] = {}
    for tensor in tensors:
        buckets = buckets_by_kind.setdefault((tensor.dtype, tensor.device), [[]])
        if buckets[-1] and sum(item.nbytes for item in buckets[-1]) + tensor.nbytes > BUCKET_BYTES:
            buckets.append([])
        buckets[-1].append(tensor)
    for bucket in (item for buckets in buckets_by_kind.values() for item in buckets):
        if len(bucket) == 1 and bucket[0].is_contiguous():
            exchange(bucket[0].view(-1))
            continue
        flat = torch.cat([tensor.reshape(-1) for tensor in bucket])
        exchange(flat)
        for tensor, segment in zip(bucket, flat.split([tensor.numel() for tensor in bucket]), strict=True):
            tensor.copy_(segment.view_as(tensor))


def to_array(tensor: torch.Tensor) -> Array:
    """Return a NumPy view of a CPU tensor, including bfloat16."""
    if tensor.dtype == torch.bfloat16:
        bits: Array = tensor.view(torch.int16).numpy()
        array: Array = bits.view(ml_dtypes.bfloat16)
        return array
    return tensor.numpy()


def from_array(array: Array) -> torch.Tensor:
    """Return a tensor that shares memory with a NumPy array, including bfloat16."""
    if array.dtype == ml_dtypes.bfloat16:
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)
