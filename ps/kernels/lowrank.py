"""Low-rank factorization kernels of the `powersgd` codec. Shapes: M rows, N columns, R rank.

`factor` uses BLAS, so it is reproducible only on the same machine with the same thread count. The decoder,
`product_add`, uses a fixed order and is bitwise identical everywhere.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from ps.kernels.quantization_groups import FLOAT32_MAX, TILE_ELEMENTS, Float64
from ps.types import Float32

# a column is linearly dependent if orthogonalization leaves at most this fraction of its norm
DEPENDENCE_TOLERANCE = 1e-8


@np.errstate(all="ignore")
def factor(c_MN: Float32, start_NR: Float32, p_MR: Float32, q_NR: Float32) -> None:
    """Run one power iteration: p = orthonormalize(c @ start), q = c.T @ p.

    Computes in float64, because the squares of gradients near 1e-20 underflow in float32. q is clipped so that p @ q.T
    is finite. Shapes: c (m, n), start and q (n, r), p (m, r).
    """
    start64_NR, rank = start_NR.astype(np.float64), start_NR.shape[1]
    p64_MR = np.empty(p_MR.shape, np.float64)
    for rows in _row_tiles(*c_MN.shape):
        np.matmul(c_MN[rows].astype(np.float64), start64_NR, out=p64_MR[rows])
    orthonormalize(p64_MR)
    p_MR[:] = p64_MR
    q64_NR = np.zeros(q_NR.shape, np.float64)
    for rows in _row_tiles(*c_MN.shape):
        q64_NR += c_MN[rows].T.astype(np.float64) @ p_MR[rows].astype(np.float64)
    limit = float(FLOAT32_MAX) / (4 * rank)
    q_NR[:] = np.clip(q64_NR, -limit, limit)


def orthonormalize(p_MR: Float64) -> None:
    """Orthonormalize the columns in place, zeroing linearly dependent ones.

    Modified Gram-Schmidt runs twice per column, because a single pass loses precision.
    """
    for j in range(p_MR.shape[1]):
        column = p_MR[:, j]
        before = float(np.linalg.norm(column))
        for i in [*range(j), *range(j)]:
            column -= (p_MR[:, i] @ column) * p_MR[:, i]
        norm = float(np.linalg.norm(column))
        column[:] = column / norm if norm > DEPENDENCE_TOLERANCE * before else 0.0


@np.errstate(all="ignore")
def product_add(p_MR: Float32, q_NR: Float32, out_MN: Float32, weight: float) -> None:
    """Compute out += float32(weight) * (p_0 q_0^T + p_1 q_1^T + ...) in that order, rounding each operation once."""
    for rows in _row_tiles(*out_MN.shape):
        sum_BN = p_MR[rows, 0, None] * q_NR[None, :, 0]
        for j in range(1, p_MR.shape[1]):
            sum_BN += p_MR[rows, j, None] * q_NR[None, :, j]
        sum_BN *= np.float32(weight)
        out_MN[rows] += sum_BN


@np.errstate(all="ignore")
def scaled_add(x_N: Float32, out_N: Float32, weight: float) -> None:
    """Compute out += float32(weight) * x on flat arrays."""
    for start in range(0, x_N.size, TILE_ELEMENTS):
        span = slice(start, start + TILE_ELEMENTS)
        out_N[span] += np.float32(weight) * x_N[span]


@np.errstate(all="ignore")
def product_bound(p_MR: Float32, q_NR: Float32) -> float:
    """Return an upper bound on the magnitudes in p @ q.T, including rounding. Not finite if a factor is not."""
    p_R = np.abs(p_MR).max(axis=0, initial=0).astype(np.float64)
    q_R = np.abs(q_NR).max(axis=0, initial=0).astype(np.float64)
    return float(p_R @ q_R) * (1 + 2**-20)


def _row_tiles(rows: int, columns: int) -> Iterator[slice]:
    step = max(1, TILE_ELEMENTS // max(columns, 1))
    for start in range(0, rows, step):
        yield slice(start, min(start + step, rows))
