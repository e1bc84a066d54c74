"""What a worker tells the servers of parameters beside gradients: how to step them, and what its script has written.

Both travel as pushes of weight 0: so they come exactly once, in order with the gradients, to every server, follower and
recording, and whatever is lost is sent again.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple, NoReturn

import numpy as np

from ps.errors import ConfigError, FrameError
from ps.keyspace import Slice
from ps.messages.codec_ids import RULE
from ps.optim import optimizer
from ps.optim.base import Optimizer
from ps.types import Array, Float, Int64, UInt8

SPEC_BYTES_MAX = 4 << 10
HEAD = struct.Struct("<dqI")  # of a rule in a frame: lr, owner, bytes of its spec, which follows


def check(item: Slice, codec: int, frame: UInt8) -> None:
    """Raises: FrameError unless it is a note of this kind, for this slice."""
    if codec == RULE:
        rules_of(item, frame)
    else:
        check_written(item, frame)


class Rule(NamedTuple):
    """How parameters are stepped. owner: which optimizer of the script steps them, see `client.step_by`."""

    spec: str
    lr: float
    owner: int = 0

    @property
    def optimizer(self) -> Optimizer:
        return _built(self.spec)


@lru_cache(4096)
def _built(spec: str) -> Optimizer:
    """Raises: ConfigError for a spelling that is none, or for what cannot be told of single parameters."""
    made = optimizer(spec)
    if made.needs_base or made.PER_CLOCK or made.TAKES != "mean":
        raise ConfigError(
            f"optimizer: expected one that steps by the mean gradient alone, got {spec!r}; that one is for the whole "
            f"run: --optimizer"
        )
    return made


# ---- rules ----------------------------------------------------------------------------------------------------------


def rules_frame(rule_M: Sequence[Rule | None]) -> UInt8:
    """rule_M: for each member of the slice; None: nothing new. For each the number of its rule, 0 for none, then all
    rules from number 1 on."""
    rules = [rule for rule in dict.fromkeys(rule_M) if rule is not None]
    number_of = {None: 0} | {rule: number for number, rule in enumerate(rules, 1)}
    parts = [np.array([number_of[rule] for rule in rule_M], "<u4").tobytes()]
    for rule in rules:
        spec = rule.spec.encode()
        parts += HEAD.pack(rule.lr, rule.owner, len(spec)), spec
    return np.frombuffer(b"".join(parts), np.uint8)


def rules_of(item: Slice, frame: UInt8) -> list[tuple[Int64, Rule]]:
    """Each rule, and the members that it is for. Raises: FrameError unless it is what `rules_frame` makes."""
    members = len(item.pieces)
    if frame.nbytes < (begin := 4 * members):
        _refuse("rules", f"at least {begin} bytes", frame.nbytes)
    number_M, rest, rules = frame[:begin].view("<u4"), memoryview(frame[begin:].tobytes()), list[Rule]()
    while rest and len(rules) < members:
        rule, rest = _next_rule(rest)
        rules.append(rule)
    if rest or number_M.max(initial=0) != len(rules):
        _refuse("rules", f"those of {members} members at most, each of use", f"{len(rules)} and {len(rest)} bytes")
    return [(np.flatnonzero(number_M == number), rule) for number, rule in enumerate(rules, 1)]


def _next_rule(rest: memoryview) -> tuple[Rule, memoryview]:
    """The first rule of these bytes, and what is behind it."""
    if len(rest) < HEAD.size:
        _refuse("rule", f"at least {HEAD.size} bytes", len(rest))
    lr, owner, size = HEAD.unpack_from(rest)
    if not size <= min(SPEC_BYTES_MAX, len(rest) - HEAD.size):
        _refuse("rule", f"at most {SPEC_BYTES_MAX} bytes of text, and all of them", size)
    if not (math.isfinite(lr) and min(lr, owner) >= 0):
        _refuse("rule", "a finite rate and an owner >= 0", f"{lr} and {owner}")
    end = HEAD.size + size
    try:
        rule = Rule(str(rest[HEAD.size : end], "utf-8"), lr, owner)
        rule.optimizer  # noqa: B018
    except (ConfigError, UnicodeDecodeError) as error:
        raise FrameError(f"rule: {error}") from None
    return rule, rest[end:]


# ---- written values -------------------------------------------------------------------------------------------------


def check_written(item: Slice, frame: Array) -> None:
    """Raises: FrameError unless these are values of the slice, NaN where nothing was written."""
    if frame.nbytes != item.nbytes:
        _refuse("written values", f"{item.nbytes} bytes", frame.nbytes)
    if np.isinf(frame.view(item.dtype)).any():
        _refuse("written values", "finite numbers, and NaN where nothing was written", "Inf")


def write(written_N: Float, out_N: Float) -> None:
    """What was written takes the place of what was there."""
    np.copyto(out_N, written_N, where=~np.isnan(written_N))


def clash(written: Sequence[tuple[int, Float]]) -> tuple[tuple[int, float], tuple[int, float]] | None:
    """Two workers that have given one element different values, each with its own; None where none have.

    written: worker, and what it has written into one slice.
    """
    if len(written) < 2:
        return None
    all_N, by_N = np.full_like(written[0][1], np.nan), np.full(len(written[0][1]), -1)
    for worker, written_N in written:
        is_written_N = ~np.isnan(written_N)
        differs_N = is_written_N & (all_N != written_N) & (by_N != worker) & (by_N >= 0)
        if differs_N.any():
            place = int(np.argmax(differs_N))
            return (int(by_N[place]), float(all_N[place])), (worker, float(written_N[place]))
        write(written_N, all_N)
        by_N[is_written_N] = worker
    return None


def _refuse(field: str, expected: object, got: object) -> NoReturn:
    raise FrameError(f"{field}: expected {expected}, got {got}")
