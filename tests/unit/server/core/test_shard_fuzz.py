"""Fuzz tests of the shard state machine, with valid events in random order and with arbitrary messages."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ps import wire, wire_fields
from ps.errors import PeerError
from ps.messages import Read, Spec
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Commit, PushRefused
from tests.scenarios.drive import ShardDriver

# ---- random event order ----

ALL_MODELS = [
    "bsp",
    "ssp:staleness=1",
    "async",
    "quorum:n=2",
    "local:every=2,local_lr=0.1",
    "async_local:every=2,local_lr=0.1",
    "easgd:alpha=0.3,every=2,local_lr=0.1",
    "downpour:push_every=2,warm_start=2",
]


def run_random_events(driver: ShardDriver, seed: int, events: int) -> list[str]:
    """Run random valid events, including duplicates, restarts, losses, joins, new slices and slow applies."""
    random, lines = Random(seed), []
    for number in range(events):
        driver.now = float(number)
        worker = random.choice(sorted(driver.workers))
        state = driver.workers[worker]
        match random.choices(
            ["push", "tick", "pull", "applied", "duplicate", "restart", "lost", "join", "leave", "place"],
            [9, 9, 6, 9, 3, 0.4, 0.2, 0.2, 0.1, 0.3],
        )[0]:
            case "push":
                lines += driver.push(worker)
            case "tick":
                lines += driver.tick(worker)
            case "pull":
                lines += driver.pull(worker)
            case "applied" if driver.applies:
                lines += driver.applied()
            case "duplicate":
                numbers = [max(number - random.randrange(3), 0) for number in state.number.values()]
                lines += driver.push(worker, slices=list(state.number), number=numbers)
            case "restart":
                lines += driver.join(worker, state.incarnation + 1)
            case "lost":
                lines += driver.lost(worker)
            case "join" if len(driver.workers) < 6:
                lines += driver.join(len(driver.workers))
            case "leave":
                lines += driver.leave(worker)
            case "place" if driver.slices < 4:
                lines += driver.place() + driver.init(0)
    return lines + driver.settle()


@pytest.mark.parametrize("model", ALL_MODELS)
@settings(max_examples=25)
@given(seed=st.integers(0, 10**6))
def test_log_reproduces_ledger_and_each_push_counts_once(model: str, seed: int) -> None:
    driver = ShardDriver(model, workers=3, slices=2)
    lines = run_random_events(driver, seed, events=80)
    replayed = Ledger(3)
    versions: dict[int, int] = {}
    settled: set[tuple[int, int, int]] = set()
    for record in driver.records:
        if isinstance(record, Commit):
            assert record.version == versions.get(record.slice, record.version - 1) + 1, "versions run without gaps"
            versions[record.slice] = record.version
            results = [(push.worker, record.slice, push.seq) for push in record.contributions]
            results += [(worker, record.slice, seq) for worker, seq in record.late]
        elif isinstance(record, PushRefused):
            results = [(record.worker, record.slice, record.seq)]
        else:
            results = []
        assert not settled & set(results) and len(set(results)) == len(results), "each push has one result"
        settled |= set(results)
        replayed.apply(record)
    assert replayed.state() == driver.shard.ledger.state()
    second = ShardDriver(model, workers=3, slices=2)
    assert run_random_events(second, seed, events=80) == lines, "the shard must be deterministic"


# ---- arbitrary messages ----


def random_field(kind: wire_fields.FieldType, length: int, random: Random) -> Any:
    """Return a random value for a wire field: usually plausible, sometimes far out of range."""
    numbers = [0, 0, 1, 1, 2, 3, 2**62]
    if "i8" in kind.expected:
        chosen = [random.choice(numbers) for _ in range(length)]
        return np.array(chosen, np.int64) if "array" in kind.expected else chosen
    if "u1" in kind.expected:
        return [random.choice([0, 1, 2, 3, 255]) for _ in range(length)]
    if "Spec" in kind.expected:
        return tuple(
            Spec(random.choice("ab"), (64, 64), "float32", 1.0, None, None, None, False, 1 << 20) for _ in range(length)
        )
    if kind.expected.startswith("a list"):
        return ()
    if "integer" in kind.expected:
        return random.choice([-1, 0, 1, 2, 3] if kind is wire_fields.RANK else numbers)
    return {"a boolean": random.random() < 0.5, "a finite float": random.choice([-1.0, 0.0, 1e300])}.get(
        kind.expected, ""
    )


@settings(max_examples=40)
@given(model=st.sampled_from(ALL_MODELS), keep=st.booleans(), seed=st.integers(0, 10**6))
def test_arbitrary_messages_never_crash_shard(model: str, keep: bool, seed: int) -> None:
    random = Random(seed)
    driver = ShardDriver(model, keep=keep)
    classes = [cls for cls in wire.CODES.values() if cls is not Read]  # the runtime answers readers itself
    for _ in range(60):
        cls = random.choice(classes[:7] if random.random() < 0.8 else classes)
        length = random.randrange(3)
        message = cls(*(random_field(kind, length, random) for kind in wire_fields._layout(cls).kinds))
        with suppress(PeerError):
            driver.shard.handle(message, 0.0)
