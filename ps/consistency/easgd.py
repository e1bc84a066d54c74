"""Elastic averaging SGD (EASGD): each worker keeps local parameters that are drawn toward the servers' parameters."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from ps.consistency.async_ import Asynchronous
from ps.consistency.base import Cadence


@dataclass(frozen=True)
class ElasticAveraging(Asynchronous):
    """Asynchronous EASGD: after `every` local steps, local and server parameters move toward each other.

    Worker k pulls w, computes d = alpha * (w_k - w), sets w_k <- w_k - d and pushes d. The servers set w <- w + d with
    the `add` optimizer. Commits by other workers in between affect w but not d, so an exchange always conserves w_k +
    w. `pull` returns w_k, while a read-only client sees w.

    If all P workers exchange simultaneously, this is the synchronous form, which contracts for alpha <= 2 / (P + 1). If
    they take turns, any alpha <= (4 - 2 lr) / (4 - lr) is stable on x^2 / 2. A typical value is 0.9 / P. With momentum
    in the script's local optimizer, this is EAMSGD.

    Reference: Zhang et al., NIPS 2015.
    """

    alpha: Annotated[float, Field(gt=0, le=1)]  # fraction of the gap that each side moves; lr * rho in the paper
    local_lr: Annotated[float, Field(ge=0)] = 0.0  # local learning rate; 0: the script calls `Client.step_to`
    every: Annotated[int, Field(ge=1)] = 10  # local steps between exchanges (tau)

    OPTIMIZER: ClassVar[str] = "add"

    @property
    def cadence(self) -> Cadence:
        return Cadence(self.every, self.every, carries="delta", local_lr=self.local_lr, elastic=self.alpha)
