"""A worker's state comes back as it was, down to types: what takes it back may ask for a tuple."""

from __future__ import annotations

import collections
import enum
import random
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from safetensors.numpy import load

from ps.checkpoint.state_encoding import read_state, write_state
from ps.checkpoint.store import Store
from ps.errors import ConfigError
from ps.keyspace import numpy_dtype

PLAIN = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary()
TREES = st.recursive(
    PLAIN,
    lambda inner: st.lists(inner) | st.lists(inner).map(tuple) | st.dictionaries(st.text() | st.integers(-9, 9), inner),
    max_leaves=10,
)


class Level(enum.IntEnum):
    LOW = 1


@given(st.dictionaries(st.text(), TREES, max_size=3))
def test_trees_come_back(scratch: Store, state: dict[str, Any]) -> None:
    write_state(scratch, "state", state)
    assert repr(read_state(scratch, "state")) == repr(state)  # which tells 1 from 1.0 and True, and NaN from others


def test_generators_of_random_numbers_go_on(store: Store) -> None:
    plain, new, old = random.Random(1), np.random.default_rng(2), np.random.RandomState(3)
    write_state(store, "a", {"a": plain.getstate(), "b": new.bit_generator.state, "c": old.get_state()})
    drawn = plain.random(), new.random(), old.random_sample()
    found = read_state(store, "a")
    plain.setstate(found["a"])
    new.bit_generator.state = found["b"]
    old.set_state(found["c"])
    assert (plain.random(), new.random(), old.random_sample()) == drawn


def test_arrays_and_scalars_of_numpy_come_back(store: Store) -> None:
    values = [
        *(np.arange(6).astype(numpy_dtype(name)).reshape(2, 3) for name in ("float32", "bfloat16", "bool", "uint8")),
        *(
            np.array(3.5),
            np.zeros((0, 2)),
            np.array([1 + 2j]),
            np.array(["ü", "ab"]),
            np.array(["2026-01-02"], "M8[D]"),
        ),
        *(np.float64(2.5), np.int8(-3), np.bool_(True), numpy_dtype("bfloat16").type(1.5), np.complex64(1j)),
    ]
    write_state(store, "a", {"x": {"deep": [values]}})
    for found, value in zip(read_state(store, "a")["x"]["deep"][0], values, strict=True):
        assert type(found) is type(value) and found.dtype == value.dtype and found.shape == value.shape
        assert found.tobytes() == value.tobytes()


def test_residuals_are_tensors_for_others_too(store: Store) -> None:
    write_state(store, "a", {"ps.compression": {"'w'[0:4]": {"residual": np.arange(4, dtype=np.float32)}}})
    assert [0, 1, 2, 3] in [array.tolist() for array in load(bytes(store.get("a"))).values()]


def test_subclasses_become_what_they_extend(store: Store) -> None:
    write_state(store, "a", {"x": [collections.OrderedDict(a=1), collections.defaultdict(int, b=2), Level.LOW]})
    assert read_state(store, "a") == {"x": [{"a": 1}, {"b": 2}, 1]}


@pytest.mark.parametrize("value", [object(), {1, 2}, [np.array([None])], {"f": len}])
def test_what_has_no_plain_form_is_named(store: Store, value: object) -> None:
    with pytest.raises(ConfigError, match=r"^state 'mine': expected .*, got "):
        write_state(store, "a", {"fine": 1, "mine": value})
    assert store.names() == {}
