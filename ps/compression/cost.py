"""What travels and how long it takes, dense, as factors or encoded: pure formulas, and the choice that follows.

M x N is the layer's matrix, K the rows of its factors, P1 the workers, P2 the servers. Source of what is said of
factors: Project Adam (Chilimbi et al., OSDI 2014) and Poseidon (Zhang et al., USENIX ATC 2017, table 1).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias

Scheme: TypeAlias = Literal["dense", "factors", "workers"]
SCHEMES: tuple[Scheme, ...] = ("dense", "factors", "workers")
FRAME_HEADER_BYTES = 16
FLOAT_BYTES = 4

# What one core does of `kernels.factors_add`; measured: 70 to 130 G with AVX2 or AVX-512, 6 to 16 G as NumPy twin.
SERVER_FLOPS = {True: 6e10, False: 6e9}  # with native kernels; without


@dataclass(frozen=True)
class Machine:
    """What the choice of a scheme reckons with; defaults stand for whatever is not measured (see ps.worker.ops.bandwidth_probe).

    `link_bytes_per_s`: of one worker to a server, while all others use theirs. `server_flops`: of one server, a
    multiplication and an addition counted as two.
    """

    link_bytes_per_s: float = 1e9 / 8  # 1 Gbit/s
    server_flops: float = SERVER_FLOPS[False]


def link_s(nbytes: int, link_bytes_per_s: float) -> float:
    """Seconds of one direction of a link: bytes / bandwidth."""
    return nbytes / link_bytes_per_s


# ---- one push -----------------------------------------------------------------------------------------------------


def factor_bytes(k: int, m: int, n: int, shards: int, slices: int) -> int:
    """Buffers of one push as factors: 4 K (M + P2 N), and a header per slice.

    The rows are cut over `shards` servers into `slices` runs: each takes its columns of U (K x M) and, once per shard,
    all of V (K x N).
    """
    return FRAME_HEADER_BYTES * slices + FLOAT_BYTES * k * (m + shards * n)


def multiply_s(k: int, m: int, n: int, shards: int, machine: Machine) -> float:
    """Seconds of the servers' multiplication, 2 K M N / F: each of the `shards` multiplies its rows, all at once."""
    return 2 * k * m * n / (shards * machine.server_flops)


class Choice(NamedTuple):
    """Both costs of one push, and the cheaper scheme; dense where they are equal."""

    scheme: Scheme
    dense_bytes: int
    factor_bytes: int
    dense_s: float
    factor_s: float


def best_scheme(
    k: int, m: int, n: int, *, shards: int, slices: int, dense_bytes: int, machine: Machine = Machine()
) -> Choice:
    """Factors to the server where transfer and multiplication together take less time than the dense frames.

    With raw dense frames and one shard that is 4 (M N - K (M + N)) / BW > 2 K M N / F. dense_bytes: of the frames that
    would travel instead, as encoded.
    """
    nbytes = factor_bytes(k, m, n, shards, slices)
    dense_s = link_s(dense_bytes, machine.link_bytes_per_s)
    factor_s = link_s(nbytes, machine.link_bytes_per_s) + multiply_s(k, m, n, shards, machine)
    return Choice("factors" if factor_s < dense_s else "dense", dense_bytes, nbytes, dense_s, factor_s)


# ---- one step of a whole cluster ----------------------------------------------------------------------------------


class Step(NamedTuple):
    """Seconds from a gradient to the next values, by what travels, and the fastest way; at equal cost the first.

    `dense` and `factors` go to the servers, which answer with all values. `workers`: factors go to the other workers,
    too, and all make the values themselves.
    """

    dense: float
    factors: float
    workers: float

    @property
    def scheme(self) -> Scheme:
        """The fastest."""
        return SCHEMES[self.index(min(self))]


def step_s(
    k: int, m: int, n: int, *, workers: int, shards: int, slices: int, dense_bytes: int, machine: Machine = Machine()
) -> Step:
    """One way after the other, and a worker's card carries what is for servers and for workers.

    With P workers and as many servers, and but for headers and multiplications, the workers make the step if
    K (P - 1) (M + N) < M N: that is what it costs that values need not come back. Poseidon's rule is
    K P (M + N) <= 2 M N, for machines that are worker and server at once, and factors of which no server hears.
    """
    thin, others = factor_bytes(k, m, n, shards, slices), (workers - 1) * factor_bytes(k, m, n, 1, slices)
    link = machine.link_bytes_per_s
    card = link * max(1.0, workers / shards)  # of which a link to a server is a part where many share that one's
    thin_s, values_s = link_s(thin, link), link_s(FLOAT_BYTES * m * n, link)
    on_servers_s, on_worker_s = (workers * multiply_s(k, m, n, among, machine) for among in (shards, 1))
    return Step(
        dense=link_s(dense_bytes, link) + values_s,
        factors=thin_s + on_servers_s + values_s,
        workers=max(thin_s, link_s(thin + others, card)) + on_servers_s + on_worker_s,
    )


# ---- compression --------------------------------------------------------------------------------------------------

# Bytes of float32 per second that one core encodes, with what the residual costs, and decodes: onebit, out of cache.
CODEC_BYTES_PER_S = {True: (8e9, 15e9), False: (0.7e9, 1.0e9)}  # with native kernels; as NumPy twins


def encoded_s(dense_bytes: int, encoded_bytes: int, link_bytes_per_s: float, native: bool) -> float:
    """Seconds of one clock both ways, encoded: 2 (encoded / bandwidth + dense / encoder + dense / decoder)."""
    encoder, decoder = CODEC_BYTES_PER_S[native]
    return 2 * (link_s(encoded_bytes, link_bytes_per_s) + dense_bytes / encoder + dense_bytes / decoder)
