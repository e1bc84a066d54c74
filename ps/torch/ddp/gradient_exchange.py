"""Averaging a model's gradients through the servers, which is what DDP's all-reduce does. It requires `bsp`.

Each parameter has a *slot* on the servers that holds the latest mean. A pull codec encodes the change of a value, so a
slot with compressed pulls holds a decaying sum of the means instead. The change of that sum is the gradient, and what
the codec omits in one step arrives in the next (as in DoubleSqueeze: Tang et al., ICML 2019).

Shape letters: P parameters, W workers, F flags.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress

import numpy as np
import torch
import xxhash

from ps import kernels
from ps.checkpoint.worker_state_keys import GRADIENT_FLAGS, GRADIENT_PREFIX
from ps.keyspace import Options
from ps.torch.ddp.group import WorkerGroup
from ps.torch.ddp.masked_gradients import SharedZeros
from ps.types import Array

SUM_DECAY = 2.0**-7  # keeps the sum small enough for float32 to resolve the latest gradient
SUM_OPTIMIZER = f"sgd:lr=1,weight_decay={SUM_DECAY}"
DIGEST_MODULUS = 1 << 20  # so that float64 sums the squares of all workers exactly
STALE_ROUNDS = 2  # a checkpoint from the middle of a step holds pushes for at most this many clocks


class GradientExchange:
    """The all-reduce of one model's gradients. Creating it is a collective call.

    Attributes:
        has_diverged: The workers received different gradients in the previous step, which compressed pulls allow after
            a failover. It is the same on all workers.
    """

    def __init__(self, group: WorkerGroup, parameters: Mapping[str, torch.nn.Parameter]) -> None:
        self._group, client = group, group.client
        self._parameters = {GRADIENT_PREFIX + name: parameter for name, parameter in parameters.items()}
        self._flags_name = GRADIENT_FLAGS + next(iter(parameters))
        self._staging: dict[str, torch.Tensor] = {}  # for gradients that cannot be sent from their own memory
        self._digest, self.has_diverged = 0, False
        slots = {
            name: np.zeros(parameter.shape, np.float64 if parameter.dtype == torch.float64 else np.float32)
            for name, parameter in self._parameters.items()
        }
        # The run's rules for parameters select codecs by the model's own names.
        rules = {name: client.config.options_of(name, Options()) for name in parameters}
        options = {
            GRADIENT_PREFIX + name: Options(
                push_compression=rule.push_compression, pull_compression=rule.pull_compression
            )
            for name, rule in rules.items()
        }
        slots[self._flags_name] = np.zeros(3 * len(parameters) + group.size + 2)
        client.register(slots, options, optimizer="average", out=slots)
        for _ in range(STALE_ROUNDS if client._worker.start_clock else 0):
            client.tick()
            client.pull(list(slots), out=slots)
        keyspace, codecs = client._worker.keyspace, client._worker.arrays.codecs
        self._sums = {
            name: slots[name]
            for name in self._parameters
            if slots[name].size and any(codecs.pull_codec(keyspace.slices[i]) for i in keyspace.slices_of[name])
        }
        self._zeros = SharedZeros(group, self._sums)
        if self._sums:
            client.step_by(self._sums, SUM_OPTIMIZER, 1.0)

    @torch.no_grad()
    def average(self) -> None:
        """Replace each gradient with the mean over the workers, and end the clock.

        A missing gradient counts as zero, and stays missing if all workers lack it. A gradient with NaN or Inf on any
        worker becomes NaN on all, so that their loss scalers agree.
        """
        group, count = self._group, len(self._parameters)
        flags_F = np.zeros(3 * count + group.size + 2)
        used_P, nonfinite_P, masked_P, present_W, digests = np.split(flags_F, [count, 2 * count, 3 * count, -2])
        present_W[group.rank], digests[:] = 1, (self._digest, self._digest**2)
        arrays = {self._flags_name: flags_F}
        for index, (name, parameter) in enumerate(self._parameters.items()):
            array = arrays[name] = self._read(name, parameter)
            used_P[index] = parameter.grad is not None
            if not kernels.all_finite(array.reshape(-1)):  # the servers would reject the whole push
                nonfinite_P[index] = 1
                array.fill(0)
            masked_P[index] = name in self._sums and self._zeros.observe(name, array)
        group.client._exchange_finite(arrays)
        group.check_present("backward", np.flatnonzero(present_W).tolist())
        if self._sums:
            self.has_diverged |= bool(digests[1] != digests[0] ** 2)  # their variance is zero only if all are equal
            masked = list(compress(self._parameters, masked_P))
            self._differentiate(arrays, self._zeros.gather(masked) if masked else {})
        for index, (name, parameter) in enumerate(self._parameters.items()):
            if nonfinite_P[index]:
                arrays[name].fill(np.nan)
            if used_P[index] and name in self._staging:
                self._write(parameter, self._staging[name])

    def _read(self, name: str, parameter: torch.nn.Parameter) -> Array:
        grad, dtype = parameter.grad, torch.float64 if parameter.dtype == torch.float64 else torch.float32
        if grad is not None and grad.is_cpu and not grad.is_sparse and grad.dtype == dtype and grad.is_contiguous():
            self._staging.pop(name, None)
            return grad.detach().numpy()
        if name not in self._staging:
            self._staging[name] = torch.empty(parameter.shape, dtype=dtype, device="cpu", pin_memory=parameter.is_cuda)
        staging = self._staging[name]
        return (staging.zero_() if grad is None else staging.copy_(grad.to_dense())).numpy()

    def _write(self, parameter: torch.nn.Parameter, mean: torch.Tensor) -> None:
        if parameter.grad is None:
            parameter.grad = torch.empty_like(parameter).copy_(mean)
        elif parameter.grad.is_sparse:
            parameter.grad = mean.to(parameter.grad).to_sparse(parameter.grad.sparse_dim())
        else:
            parameter.grad.copy_(mean)

    def _differentiate(self, arrays: Mapping[str, Array], nonzero_bits: Mapping[str, Array]) -> None:
        """Turn the pulled sums into gradients, and note their digest.

        Where a masked gradient is zero on all workers, the change of the sum is deferred to a later step.
        """
        digest = xxhash.xxh3_64()
        for name, previous in self._sums.items():
            current = arrays[name].copy()
            previous *= np.float32(1 - SUM_DECAY)
            if name in nonzero_bits:
                is_nonzero = np.unpackbits(nonzero_bits[name], count=current.size).view(bool)
                current = np.where(is_nonzero.reshape(current.shape), current, previous)
            np.subtract(previous, current, out=arrays[name])
            self._sums[name] = current
            digest.update(arrays[name].reshape(-1).data)
        self._digest = digest.intdigest() % DIGEST_MODULUS
