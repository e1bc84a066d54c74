"""Dense or factors, and to whom: what travels of a gradient that the script gives as factors, by parameter and push."""

from __future__ import annotations

import logging
import sys

from ps.compression import cost
from ps.compression.dgc import Dgc
from ps.compression.factors import SHARED_BYTES_MAX, Factors, sent_by
from ps.config import RunConfig
from ps.kernels.dispatch import IN_USE, TWIN
from ps.keyspace import Keyspace, Parameter
from ps.types import Array
from ps.units import format_bytes
from ps.worker.core.actions import Thin
from ps.worker.core.session import Session
from ps.worker.encoding.encoder import Encoder

log = logging.getLogger("ps")
WORDS = {"dense": "dense", "factors": "factors to the servers", "workers": "factors between workers"}


class DenseOrFactors:
    """Chooses for one worker; says what and why when the choice for a parameter is made, and when it changes."""

    def __init__(self, keyspace: Keyspace, session: Session, encoder: Encoder, config: RunConfig) -> None:
        self.keyspace, self.session, self.encoder, self.config = keyspace, session, encoder, config
        self.machine = cost.Machine(server_flops=cost.SERVER_FLOPS[IN_USE != TWIN])  # servers are taken to be alike
        self._said: dict[str, tuple[str, str]] = {}  # parameter -> scheme and rule that were logged last

    def chosen(self, name: str, factors: Factors) -> Factors | Array:
        """What to push of a parameter: these factors (fitted to it) as they are, or their product."""
        parameter = self.keyspace.parameters[self.keyspace.index_of[name]]
        if not factors.is_safe:
            return factors.product()  # shows whether anything overflows, or was not finite
        if rule := self._rule(parameter, factors.k):
            self._say(name, "dense", rule, rule)
            return factors.product()
        scheme, why = self._choice(parameter, factors.k)
        self._say(name, scheme, "cost", why)
        return factors.product() if scheme == "dense" else factors

    def pay(self, name: str, k: int) -> bool:
        """Whether factors of k rows of a matrix would travel, if they are finite and nothing is owed."""
        parameter = self.keyspace.parameters[self.keyspace.index_of[name]]
        rule = self._rule(parameter, k)
        scheme, why = ("dense", rule) if rule else self._choice(parameter, k)
        if scheme == "dense" and name not in self._said:  # who asks pushes no factors then: `chosen` never hears of it
            self._say(name, scheme, rule or "cost", why)
        return scheme != "dense"

    def sent(self, name: str, k: int) -> int:
        """What frames of k rows say of who gets them, see `ps.compression.factors`."""
        if self.config.factors == "server":
            return 0
        parameter = self.keyspace.parameters[self.keyspace.index_of[name]]
        return sent_by(self.session.incarnation) if self._choice(parameter, k)[0] == "workers" else 0

    def owes(self, name: str) -> bool:
        """Earlier pushes of the parameter have left something, which only travels with a dense one."""
        residuals = map(self.encoder.residual, self.keyspace.slices_of[name])
        return any(residual_N is not None and bool(residual_N.any()) for residual_N in residuals)

    def thin(self, factors: dict[str, Factors]) -> dict[int, Thin]:
        """What travels of each slice of these parameters: its frame, and the shared factor with a shard's first one."""
        thin = {}
        for name, one in factors.items():
            group, shards, columns = self.keyspace.index_of[name], set[int](), one.v.shape[1]
            for slice_id in self.keyspace.slices_of[name]:
                rows = self.keyspace.slices[slice_id].size // columns
                shard = self.session.shard_S[slice_id]
                nbytes = cost.factor_bytes(one.k, rows, columns, int(shard not in shards), 1)
                shards.add(shard)
                thin[slice_id] = Thin(nbytes, group)
        return thin

    # ---- inside -----------------------------------------------------------------------------------------------------

    def _choice(self, parameter: Parameter, k: int) -> tuple[cost.Scheme, str]:
        """What takes the least time, and the reason for a person."""
        slices, (m, n) = self.keyspace.slices_of[parameter.name], parameter.shape
        shards, dense = len({self.session.shard_S[i] for i in slices}), sum(map(self._dense_bytes, slices))
        if self.config.factors == "server":
            choice = cost.best_scheme(
                k, m, n, shards=shards, slices=len(slices), dense_bytes=dense, machine=self.machine
            )
            return choice.scheme, _costs(k, choice)
        workers = self.config.workers
        step = cost.step_s(
            k, m, n, workers=workers, shards=shards, slices=len(slices), dense_bytes=dense, machine=self.machine
        )
        return step.scheme, _step_costs(k, step)

    def _rule(self, parameter: Parameter, k: int) -> str:
        """Why factors of k rows of this parameter cannot travel in this run, whatever they cost; empty: they can."""
        cadence = self.session.cadence
        slices = [self.keyspace.slices[i] for i in self.keyspace.slices_of[parameter.name]]
        if cadence.accumulates:
            return "what this consistency model pushes is accumulated"
        if self.config.clip_norm is not None:
            return "clip_norm scales the whole gradient"
        if self.session.overlays or cadence.steps_locally:
            return "this worker steps a replica of its own"
        if parameter.master != "float32":
            return f"{parameter.master} keeps its precision"
        if any(len(item.pieces) > 1 for item in slices):
            return "it is small and travels in a bundle"
        if any(item.columns != parameter.shape[1] for item in slices):
            return "its rows are cut over several slices"
        if isinstance(self.encoder.codec(self.keyspace.slices_of[parameter.name].start), Dgc):
            return "dgc gives every gradient a momentum"
        if cost.FLOAT_BYTES * k * parameter.shape[1] > SHARED_BYTES_MAX:
            return f"a factor has more than {format_bytes(SHARED_BYTES_MAX)}"
        return ""

    def _dense_bytes(self, slice_id: int) -> int:
        """Of the frame that would travel instead, at most."""
        item, codec = self.keyspace.slices[slice_id], self.encoder.codec(slice_id)
        if codec is None or self.session.clock < codec.warmup:
            return item.nbytes
        return min(item.nbytes, codec.bytes_max(item.rows, item.columns))

    def _say(self, name: str, scheme: str, rule: str, why: str) -> None:
        if self._said.get(name) != (scheme, rule):
            self._said[name] = scheme, rule
            log.info("worker %d: %r: %s, %s", self.session.rank, name, scheme, why)
            if self.config.factors == "workers" and self.session.rank == 0 and self.session.incarnation == 1:
                print(f"ps: {name}: {WORDS[scheme]}, {why}", file=sys.stderr, flush=True)


def _costs(k: int, choice: cost.Choice) -> str:
    thin, dense = format_bytes(choice.factor_bytes), format_bytes(choice.dense_bytes)
    seconds = f"{choice.factor_s:.2g} s to send and multiply, {choice.dense_s:.2g} s to send dense"
    if choice.scheme == "factors":
        return f"{thin} instead of {dense} per push: K = {k}, {seconds}"
    return f"{dense} per push, {thin} as factors: K = {k}, {seconds}"


def _step_costs(k: int, step: cost.Step) -> str:
    """Beside a dense one: a link that all workers have measured at once is faster than it seemed."""
    shares = [f"{WORDS[scheme]} {one / step.dense:.2g}" for scheme, one in zip(cost.SCHEMES, step, strict=True)]
    return f"by the time of a step with K = {k}: {', '.join(shares)}"
