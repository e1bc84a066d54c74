"""Worker state round-trips with its exact types, because loaders may require, for example, a tuple."""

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
from ps.checkpoint.store import CheckpointStore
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
def test_nested_values_round_trip(scratch: CheckpointStore, state: dict[str, Any]) -> None:
    write_state(scratch, "state", state)
    assert repr(read_state(scratch, "state")) == repr(state)  # repr distinguishes 1, 1.0 and True, and matches NaN


def test_random_generator_states_round_trip(store: CheckpointStore) -> None:
    python_rng, numpy_rng, legacy_rng = random.Random(1), np.random.default_rng(2), np.random.RandomState(3)
    write_state(
        store, "a", {"a": python_rng.getstate(), "b": numpy_rng.bit_generator.state, "c": legacy_rng.get_state()}
    )
    drawn = python_rng.random(), numpy_rng.random(), legacy_rng.random_sample()
    loaded = read_state(store, "a")
    python_rng.setstate(loaded["a"])
    numpy_rng.bit_generator.state = loaded["b"]
    legacy_rng.set_state(loaded["c"])
    assert (python_rng.random(), numpy_rng.random(), legacy_rng.random_sample()) == drawn


def test_numpy_arrays_and_scalars_round_trip(store: CheckpointStore) -> None:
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
    for loaded, value in zip(read_state(store, "a")["x"]["deep"][0], values, strict=True):
        assert type(loaded) is type(value) and loaded.dtype == value.dtype and loaded.shape == value.shape
        assert loaded.tobytes() == value.tobytes()


def test_residuals_are_stored_as_ordinary_tensors(store: CheckpointStore) -> None:
    write_state(store, "a", {"ps.compression": {"'w'[0:4]": {"residual": np.arange(4, dtype=np.float32)}}})
    assert [0, 1, 2, 3] in [array.tolist() for array in load(bytes(store.get("a"))).values()]


def test_subclasses_are_stored_as_base_types(store: CheckpointStore) -> None:
    write_state(store, "a", {"x": [collections.OrderedDict(a=1), collections.defaultdict(int, b=2), Level.LOW]})
    assert read_state(store, "a") == {"x": [{"a": 1}, {"b": 2}, 1]}


@pytest.mark.parametrize("value", [object(), {1, 2}, [np.array([None])], {"f": len}])
def test_unsupported_type_error_names_the_entry(store: CheckpointStore, value: object) -> None:
    with pytest.raises(ConfigError, match=r"^state 'custom': expected .*, got "):
        write_state(store, "a", {"fine": 1, "custom": value})
    assert store.names() == {}
