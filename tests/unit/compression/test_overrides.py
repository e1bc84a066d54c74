"""Frames of notes: what comes out is what went in, and bad bytes are a FrameError."""

from __future__ import annotations

from contextlib import suppress

import numpy as np
import pytest

from ps.compression.overrides import HEAD, Rule, clash, rules_frame, rules_of
from ps.errors import FrameError
from ps.keyspace import Keyspace, Options, Parameter

MEMBERS = 5
RULES = [Rule("sgd:lr=1", 0.5), None, Rule("adam:lr=1", 0.0, 2), Rule("sgd:lr=1", 0.5), None]


@pytest.fixture(scope="module")
def keyspace() -> Keyspace:
    made = Keyspace()
    made.extend([Parameter.of(f"p{place}", np.zeros(3, np.float32), Options()) for place in range(MEMBERS)])
    return made


def test_rules_go_round(keyspace: Keyspace) -> None:
    got: list[Rule | None] = [None] * MEMBERS
    for places, rule in rules_of(keyspace.slices[0], rules_frame(RULES)):
        for place in places.tolist():
            got[place] = rule
    assert got == RULES


def test_bad_bytes_of_rules_are_a_frame_error(keyspace: Keyspace) -> None:
    rng, frame = np.random.default_rng(1), rules_frame(RULES)
    for _ in range(1000):
        bad = frame[: rng.integers(len(frame) + 1)].copy() if rng.random() < 0.5 else frame.copy()
        places = rng.integers(max(len(bad), 1), size=rng.integers(4))
        bad[places[: len(bad)]] = rng.integers(256, size=len(places[: len(bad)]))
        with suppress(FrameError):
            rules_of(keyspace.slices[0], bad)


@pytest.mark.parametrize(("lr", "owner"), [(-1.0, 0), (np.nan, 0), (np.inf, 0), (1.0, -1)])
def test_rules_with_numbers_that_are_none_are_refused(keyspace: Keyspace, lr: float, owner: int) -> None:
    spec = b"sgd:lr=1"
    frame = np.ones(MEMBERS, "<u4").tobytes() + HEAD.pack(lr, owner, len(spec)) + spec
    with pytest.raises(FrameError, match="rule: expected a finite rate and an owner >= 0"):
        rules_of(keyspace.slices[0], np.frombuffer(frame, np.uint8))


def test_a_clash_names_the_two_workers_and_what_each_has_written() -> None:
    nan = np.nan
    written = [
        (0, np.array([1.0, nan])),
        (1, np.array([nan, 5.0])),
        (1, np.array([nan, 6.0])),
        (3, np.array([2.0, 6.0])),
    ]
    assert clash(written[:3]) is None, "one worker may write twice"
    assert clash(written) == ((0, 1.0), (3, 2.0))
