"""Per-push choice of how to send a factored gradient: dense, as factors to servers, or as factors to all workers."""

from __future__ import annotations

import logging
import sys

from ps.compression import traffic_cost_model
from ps.compression.dgc import Dgc
from ps.compression.factors import SHARED_BYTES_MAX, Factors, make_broadcast_tag
from ps.config import RunConfig
from ps.kernels.dispatch import ACTIVE_BACKEND, NUMPY_BACKEND
from ps.keyspace import Keyspace, Parameter
from ps.types import Array
from ps.units import format_bytes
from ps.worker.core.actions import FrameSize
from ps.worker.core.session import Session
from ps.worker.encoding.encoder import Encoder

log = logging.getLogger("ps")
SCHEME_LABELS = {"dense": "dense", "factors": "factors to the servers", "workers": "factors between workers"}


class SchemeSelector:
    """A selector of the fastest way to send each factored gradient. It logs the first choice and every change."""

    def __init__(self, keyspace: Keyspace, session: Session, encoder: Encoder, config: RunConfig) -> None:
        self.keyspace, self.session, self.encoder, self.config = keyspace, session, encoder, config
        # assume that servers use the same kernels as this worker
        self.machine = traffic_cost_model.HardwareProfile(
            server_flops=traffic_cost_model.SERVER_FLOPS[ACTIVE_BACKEND != NUMPY_BACKEND]
        )
        self._logged: dict[str, tuple[str, str]] = {}  # parameter -> last logged (scheme, restriction)

    def select(self, name: str, factors: Factors) -> Factors | Array:
        """Return the factors unchanged if they should be sent as such, or else their dense product."""
        parameter = self.keyspace.parameters[self.keyspace.index_of[name]]
        if not factors.is_safe:
            return factors.product()  # the product exposes any overflow or non-finite value
        if restriction := self._restriction(parameter, factors.k):
            self._log_choice(name, "dense", restriction, restriction)
            return factors.product()
        scheme, reason = self._cheapest_scheme(parameter, factors.k)
        self._log_choice(name, scheme, "cost", reason)
        return factors.product() if scheme == "dense" else factors

    def prefers_factors(self, name: str, k: int) -> bool:
        """Return whether a push would send factors with `k` rows, assuming finite values and no pending residual."""
        parameter = self.keyspace.parameters[self.keyspace.index_of[name]]
        restriction = self._restriction(parameter, k)
        scheme, reason = ("dense", restriction) if restriction else self._cheapest_scheme(parameter, k)
        # the caller will push dense, so `select` will never log this
        if scheme == "dense" and name not in self._logged:
            self._log_choice(name, scheme, restriction or "cost", reason)
        return scheme != "dense"

    def broadcast_tag(self, name: str, k: int) -> int:
        """Return a nonzero frame tag if factors with `k` rows should go to all workers, or 0 if only to servers.

        See `ps.compression.factors`.
        """
        if self.config.factors == "server":
            return 0
        parameter = self.keyspace.parameters[self.keyspace.index_of[name]]
        return (
            make_broadcast_tag(self.session.incarnation) if self._cheapest_scheme(parameter, k)[0] == "workers" else 0
        )

    def has_residual(self, name: str) -> bool:
        """Return whether the parameter has a nonzero residual, which only a dense push can carry."""
        residuals = map(self.encoder.residual, self.keyspace.slices_of[name])
        return any(residual_N is not None and bool(residual_N.any()) for residual_N in residuals)

    def frame_sizes(self, factors: dict[str, Factors]) -> dict[int, FrameSize]:
        """Return the wire size of each slice of these factored gradients, counting the shared factor once per shard."""
        sizes = {}
        for name, grad in factors.items():
            group, shards, columns = self.keyspace.index_of[name], set[int](), grad.v.shape[1]
            for slice_id in self.keyspace.slices_of[name]:
                rows = self.keyspace.slices[slice_id].size // columns
                shard = self.session.shard_S[slice_id]
                nbytes = traffic_cost_model.factor_bytes(grad.k, rows, columns, int(shard not in shards), 1)
                shards.add(shard)
                sizes[slice_id] = FrameSize(nbytes, group)
        return sizes

    # ---- internals--------------------------------------------------------------------------------------------------

    def _cheapest_scheme(self, parameter: Parameter, k: int) -> tuple[traffic_cost_model.Scheme, str]:
        """Return the scheme with the lowest estimated time and a human-readable explanation."""
        slices, (m, n) = self.keyspace.slices_of[parameter.name], parameter.shape
        shards, dense = len({self.session.shard_S[i] for i in slices}), sum(map(self._dense_bytes, slices))
        if self.config.factors == "server":
            choice = traffic_cost_model.best_scheme(
                k, m, n, shards=shards, slices=len(slices), dense_bytes=dense, machine=self.machine
            )
            return choice.scheme, _format_push_costs(k, choice)
        workers = self.config.workers
        step = traffic_cost_model.step_s(
            k, m, n, workers=workers, shards=shards, slices=len(slices), dense_bytes=dense, machine=self.machine
        )
        return step.scheme, _format_step_costs(k, step)

    def _restriction(self, parameter: Parameter, k: int) -> str:
        """Return why this parameter cannot be sent as factors regardless of cost, or an empty string if it can."""
        cadence = self.session.cadence
        slices = [self.keyspace.slices[i] for i in self.keyspace.slices_of[parameter.name]]
        if cadence.accumulates:
            return "the consistency model accumulates gradients on the worker"
        if self.config.clip_norm is not None:
            return "clip_norm needs the dense gradient"
        if self.session.updates_cache or cadence.steps_locally:
            return "the worker applies gradients to its local cache"
        if parameter.master != "float32":
            return f"{parameter.master} would lose precision as float32 factors"
        if any(len(item.pieces) > 1 for item in slices):
            return "the parameter is small and is bundled with others"
        if any(item.columns != parameter.shape[1] for item in slices):
            return "each row is split across several slices"
        if isinstance(self.encoder.codec(self.keyspace.slices_of[parameter.name].start), Dgc):
            return "dgc applies momentum to the dense gradient"
        if traffic_cost_model.FLOAT_BYTES * k * parameter.shape[1] > SHARED_BYTES_MAX:
            return f"a factor is larger than {format_bytes(SHARED_BYTES_MAX)}"
        return ""

    def _dense_bytes(self, slice_id: int) -> int:
        """Return an upper bound on the size of the slice's dense frame after compression."""
        item, codec = self.keyspace.slices[slice_id], self.encoder.codec(slice_id)
        if codec is None or self.session.clock < codec.warmup:
            return item.nbytes
        return min(item.nbytes, codec.bytes_max(item.rows, item.columns))

    def _log_choice(self, name: str, scheme: str, restriction: str, reason: str) -> None:
        if self._logged.get(name) != (scheme, restriction):
            self._logged[name] = scheme, restriction
            log.info("worker %d: %r: %s, %s", self.session.rank, name, scheme, reason)
            if self.config.factors == "workers" and self.session.rank == 0 and self.session.incarnation == 1:
                print(f"ps: {name}: {SCHEME_LABELS[scheme]}, {reason}", file=sys.stderr, flush=True)


def _format_push_costs(k: int, choice: traffic_cost_model.PushCost) -> str:
    factored, dense = format_bytes(choice.factor_bytes), format_bytes(choice.dense_bytes)
    seconds = f"{choice.factor_s:.2g} s to send and multiply, {choice.dense_s:.2g} s to send dense"
    if choice.scheme == "factors":
        return f"{factored} instead of {dense} per push: K = {k}, {seconds}"
    return f"{dense} per push, {factored} as factors: K = {k}, {seconds}"


def _format_step_costs(k: int, step: traffic_cost_model.StepCost) -> str:
    """Format each scheme's estimated step time relative to dense.

    Absolute times would mislead, because workers that probe a link simultaneously underestimate its bandwidth.
    """
    ratios = [
        f"{SCHEME_LABELS[scheme]} {seconds / step.dense:.2g}"
        for scheme, seconds in zip(traffic_cost_model.SCHEMES, step, strict=True)
    ]
    return f"estimated relative step time with K = {k}: {', '.join(ratios)}"
