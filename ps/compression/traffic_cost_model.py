"""Analytic cost model for choosing between dense, factored and compressed communication.

The layer's weight matrix is M x N, and its factors have K rows. There are P workers and S servers; BW is the link
bandwidth and F a server's FLOP/s. The factor formulas follow Project Adam (Chilimbi et al., OSDI 2014) and Poseidon
(Zhang et al., USENIX ATC 2017, table 1).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias

Scheme: TypeAlias = Literal["dense", "factors", "workers"]
SCHEMES: tuple[Scheme, ...] = ("dense", "factors", "workers")
FRAME_HEADER_BYTES = 16
FLOAT_BYTES = 4

# Single-core rate of `kernels.factors_add`. Measured: 70 to 130 GFLOP/s with AVX2 or AVX-512, 6 to 16 with NumPy.
SERVER_FLOPS = {True: 6e10, False: 6e9}  # keyed by whether native kernels are in use


@dataclass(frozen=True)
class HardwareProfile:
    """Hardware parameters of the cost model. `ps.worker.ops.bandwidth_probe` can measure the bandwidth.

    Attributes:
        link_bytes_per_s: Bandwidth from one worker to a server while all other workers are also sending.
        server_flops: Floating-point operations per second on one server, counting a multiply-add as two.
    """

    link_bytes_per_s: float = 1e9 / 8  # 1 Gbit/s
    server_flops: float = SERVER_FLOPS[False]


def transfer_s(nbytes: int, link_bytes_per_s: float) -> float:
    """Return the seconds needed to send `nbytes` one way over a link."""
    return nbytes / link_bytes_per_s


# ---- one push -----------------------------------------------------------------------------------------------------


def factor_bytes(k: int, m: int, n: int, shards: int, slices: int) -> int:
    """Return the size in bytes of a factored push: 4 K (M + S N), plus one header per slice.

    Each slice receives its own columns of U (K x M), and each of the S shards receives all of V (K x N) once.
    """
    return FRAME_HEADER_BYTES * slices + FLOAT_BYTES * k * (m + shards * n)


def multiply_s(k: int, m: int, n: int, shards: int, machine: HardwareProfile) -> float:
    """Return the seconds that the servers need to multiply one push's factors in parallel: 2 K M N / (S F)."""
    return 2 * k * m * n / (shards * machine.server_flops)


class PushCost(NamedTuple):
    """The dense and factored costs of one push, and the faster scheme. A tie selects dense."""

    scheme: Scheme
    dense_bytes: int
    factor_bytes: int
    dense_s: float
    factor_s: float


def best_scheme(
    k: int, m: int, n: int, *, shards: int, slices: int, dense_bytes: int, machine: HardwareProfile = HardwareProfile()
) -> PushCost:
    """Choose a factored push if sending and multiplying the factors is faster than sending the dense gradient.

    `dense_bytes` is the size of the dense push after compression. With no compression and one shard, factors win if 4
    (M N - K (M + N)) / BW > 2 K M N / F.
    """
    nbytes = factor_bytes(k, m, n, shards, slices)
    dense_s = transfer_s(dense_bytes, machine.link_bytes_per_s)
    factor_s = transfer_s(nbytes, machine.link_bytes_per_s) + multiply_s(k, m, n, shards, machine)
    return PushCost("factors" if factor_s < dense_s else "dense", dense_bytes, nbytes, dense_s, factor_s)


# ---- one step of a whole cluster ----------------------------------------------------------------------------------


class StepCost(NamedTuple):
    """Estimated seconds from computing a gradient to having the updated parameters, for each scheme.

    Attributes:
        dense: Workers push dense gradients and pull the parameters.
        factors: Workers push factors and pull the parameters.
        workers: Workers also broadcast their factors to each other and compute the new parameters locally.
    """

    dense: float
    factors: float
    workers: float

    @property
    def scheme(self) -> Scheme:
        """The fastest scheme; a tie selects the earlier field."""
        return SCHEMES[self.index(min(self))]


def step_s(
    k: int,
    m: int,
    n: int,
    *,
    workers: int,
    shards: int,
    slices: int,
    dense_bytes: int,
    machine: HardwareProfile = HardwareProfile(),
) -> StepCost:
    """Estimate the duration of one step under each communication scheme.

    Pushes and pulls do not overlap, and a worker's NIC carries its traffic to both servers and workers. With P = S, and
    ignoring headers and multiplication, broadcasting costs less than the pull that it replaces if K (P - 1) (M + N) < M
    N. Poseidon's rule, K P (M + N) <= 2 M N, differs because it co-locates workers with servers and sends no factors to
    the servers.
    """
    push_bytes, broadcast_bytes = (
        factor_bytes(k, m, n, shards, slices),
        (workers - 1) * factor_bytes(k, m, n, 1, slices),
    )
    link = machine.link_bytes_per_s
    # when workers outnumber servers, each gets only a share of a server's NIC
    nic_bytes_per_s = link * max(1.0, workers / shards)
    push_s, pull_s = transfer_s(push_bytes, link), transfer_s(FLOAT_BYTES * m * n, link)
    on_servers_s, on_worker_s = (workers * multiply_s(k, m, n, parallelism, machine) for parallelism in (shards, 1))
    return StepCost(
        dense=transfer_s(dense_bytes, link) + pull_s,
        factors=push_s + on_servers_s + pull_s,
        workers=max(push_s, transfer_s(push_bytes + broadcast_bytes, nic_bytes_per_s)) + on_servers_s + on_worker_s,
    )


# ---- compression --------------------------------------------------------------------------------------------------

# Single-core (encode, decode) rates of `onebit` in float32 bytes per second, with error feedback and a cold cache.
CODEC_BYTES_PER_S = {True: (4e9, 14e9), False: (0.1e9, 0.5e9)}  # keyed by whether native kernels are in use


def encoded_s(dense_bytes: int, encoded_bytes: int, link_bytes_per_s: float, native: bool) -> float:
    """Return the seconds for one compressed push and pull, including encoding and decoding."""
    encoder, decoder = CODEC_BYTES_PER_S[native]
    return 2 * (transfer_s(encoded_bytes, link_bytes_per_s) + dense_bytes / encoder + dense_bytes / decoder)
