"""Imposed staleness: each push of a single worker is applied a chosen number of commits after its base version.

The simulator retains old parameter values and answers the worker's pulls with them. Until enough commits exist, it uses
the initial version. Spec strings:

- `constant:4`: a fixed delay.
- `geometric:mean=8`: the distribution that memoryless workers produce (Mitliagkas et al., Allerton 2016).
- `trace:FILE`: whitespace-separated integers, repeated cyclically.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from ps import wire
from ps.config import RunConfig
from ps.consistency import Cadence, Gather
from ps.errors import ConfigError
from ps.files import read_text
from ps.messages import PullReply
from ps.server.core.log_records import Commit, Record, SlicesInitialized
from ps.server.runtime import Server
from ps.transport.base import Message
from ps.types import Array

TAIL = 30  # geometric delays are capped at this multiple of the mean, which affects one draw in 10^13


@dataclass(frozen=True, slots=True)
class Delays:
    """A distribution of staleness in commits: `draw` samples it, and `longest` is its maximum."""

    draw: Callable[[], int]
    longest: int


def parse_delays(spec: str, random: Random) -> Delays:
    """Parse a staleness spec string. Raises ConfigError if it is invalid."""
    name, _, rest = spec.partition(":")
    if name == "constant" and rest.isdecimal():
        return Delays(lambda: int(rest), int(rest))
    if name == "geometric" and rest.startswith("mean="):
        return _geometric(spec, rest[5:], random)
    if name == "trace" and rest:
        return _trace(rest)
    raise ConfigError(f"staleness: expected constant:COMMITS, geometric:mean=COMMITS or trace:FILE, got {spec!r}")


def _geometric(spec: str, text: str, random: Random) -> Delays:
    try:
        mean = float(text)
    except ValueError:
        mean = -1.0
    if not 0 <= mean < math.inf:
        raise ConfigError(f"staleness: expected geometric:mean=COMMITS with a finite mean >= 0, got {spec!r}")
    if not mean:
        return Delays(lambda: 0, 0)
    longest, log = math.ceil(TAIL * (mean + 1)), math.log1p(-1 / (mean + 1))
    return Delays(lambda: min(int(math.log(1 - random.random()) / log), longest), longest)


def _trace(file: str) -> Delays:
    try:
        tokens = read_text(file).split()
    except ConfigError as error:
        raise ConfigError(f"staleness: trace: {error}") from None
    invalid = next((token for token in tokens if not token.isdecimal()), None)
    if invalid is not None or not tokens:
        raise ConfigError(f"staleness: trace:{file}: expected integers >= 0, got {invalid or 'none'!r}")
    ages, position = [int(token) for token in tokens], -1

    def draw() -> int:
        nonlocal position
        position += 1
        return ages[position % len(ages)]

    return Delays(draw, max(ages))


class StalenessInjector:
    """An interceptor that retains old parameter versions and substitutes them into the worker's pull replies."""

    def __init__(self, spec: str, config: RunConfig, seed: int) -> None:
        _check_config(config)
        self._delays = parse_delays(spec, Random(f"staleness {seed}"))
        self._history: dict[int, dict[int, Array]] = {}  # slice id -> version -> values
        self._pull, self._age = -1, 0

    def on_record(self, server: Server, record: Record) -> None:
        """Retain a copy of the slices that a just-applied log record changed."""
        if isinstance(record, SlicesInitialized):
            changed = record.slices
        elif isinstance(record, Commit):
            changed = [record.slice]
        else:
            return
        ledger = server.shard.ledger
        for index in changed:
            versions, version = self._history.setdefault(ledger.ids_S[index], {}), ledger.version_S[index]
            versions[version] = server.values.current[index].array.copy()
            versions.pop(version - self._delays.longest - 1, None)

    def make_stale(self, job: bytes, message: Message) -> Message:
        """Replace the values in a pull reply with older versions. All replies to one pull share the same staleness."""
        *others, body = wire.decode(message.header, job)
        if not isinstance(body, PullReply):
            return message
        if body.id != self._pull:
            self._pull, self._age = body.id, self._delays.draw()
        version_E = [max(version - self._age, 0) for version in body.version_E]
        rows = zip(body.slice_E, version_E, strict=True)
        buffers = [self._history[slice_id][version] for slice_id, version in rows]
        header = wire.encode(job, *others, replace(body, version_E=version_E))
        return Message(header, buffers, message.release, message.sent, message.priority)


def _check_config(config: RunConfig) -> None:
    model = config.model()
    if config.workers != 1 or isinstance(model.commit(1), Gather) or model.cadence != Cadence():
        raise ConfigError(
            f"staleness: expected workers=1 and consistency=async, got {config.workers} and {config.consistency}. "
            "Imposed staleness stands in for the delay that other workers would cause."
        )
    if config.codecs().pull != "none" or any(rule.pull_compression for rule in config.parameters):
        raise ConfigError(
            "staleness: Imposed staleness requires pull_compression=none, because compressed pulls encode the "
            "change since the previous pull."
        )
    if config.rule().needs_base:
        raise ConfigError(f"staleness: expected an optimizer without delay compensation, got {config.optimizer}")
