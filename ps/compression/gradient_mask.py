"""Recognizing masked gradients, whose zeros a codec must not fill with noise: those of pruned or partly frozen weights.

Only zeros beside nonzero elements count, because `onebit` keeps a whole row or column of zeros. ReLU and sparse inputs
also produce such zeros, but few, and in changing places. A false positive costs one more bit per element of that push.

Shape letters: N elements, R and C rows and columns of the sample.
"""

from __future__ import annotations

import numpy as np

from ps.types import Array, Float32

SAMPLE_SIDE = 32
NONZEROS_MIN = 8  # a sample with fewer says nothing, so the whole gradient is examined
SPARSE_SHARE = 0.25  # this share of zeros is a mask, wherever they are
PERSISTENT_SHARE = 0.01  # so is this share of zeros in elements that have not yet been nonzero after a zero
NEVER_ZERO, STILL_ZERO, RECOVERED = range(3)


class MaskDetector:
    """The history of the zeros in a fixed sample of one slice's gradient.

    Args:
        rows, columns: The matrix that the slice's leading elements form.
        keeps_columns: The codec keeps a column of zeros.

    Attributes:
        history_RC: The state of each sampled element. It is part of the worker's checkpoint.
    """

    def __init__(self, rows: int, columns: int, keeps_columns: bool) -> None:
        self._shape, self._keeps_columns = (rows, columns), keeps_columns
        # Odd strides visit every position of a pattern whose period is a power of two, such as 2:4 sparsity.
        row_stride, column_stride = (length // SAMPLE_SIDE | 1 for length in self._shape)
        self._sample = np.s_[::row_stride, ::column_stride]
        self.history_RC = np.full((-(-rows // row_stride), -(-columns // column_stride)), NEVER_ZERO, np.uint8)

    def observe(self, grad_N: Float32) -> bool:
        """Record a gradient, and return whether it looks masked."""
        matrix = grad_N[: self._shape[0] * self._shape[1]].reshape(self._shape)
        nonzero_RC, history_RC = matrix[self._sample] != 0, self.history_RC
        if np.count_nonzero(history_RC):
            history_RC[nonzero_RC & (history_RC == STILL_ZERO)] = RECOVERED
        if (nonzeros := np.count_nonzero(nonzero_RC)) == nonzero_RC.size:
            return False
        if nonzeros < NONZEROS_MIN:
            nonzero = matrix[matrix.any(axis=1)] != 0
            return bool(np.count_nonzero(nonzero) < (1 - SPARSE_SHARE) * np.count_nonzero(self._exposed(nonzero)))
        exposed_RC = self._exposed(nonzero_RC)
        zero_RC, exposed = exposed_RC & ~nonzero_RC, np.count_nonzero(exposed_RC)
        persistent_RC = zero_RC & (history_RC != RECOVERED)
        history_RC[persistent_RC] = STILL_ZERO
        return bool(
            exposed - nonzeros >= SPARSE_SHARE * exposed
            or np.count_nonzero(persistent_RC) >= PERSISTENT_SHARE * exposed
        )

    def forget(self) -> None:
        """Clear the history, because the script has pruned the weights and may now begin to mask their gradient."""
        self.history_RC.fill(NEVER_ZERO)

    def _exposed(self, nonzero: Array) -> Array:
        """Return which elements share quantization noise with a nonzero one."""
        return np.outer(nonzero.any(axis=1), nonzero.any(axis=0) | (not self._keeps_columns))
