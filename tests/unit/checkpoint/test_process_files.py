"""Parts are safetensors files: whatever we write, the `safetensors` package reads, and the other way round."""

from __future__ import annotations

import json
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from safetensors import safe_open
from safetensors.numpy import load_file, save

from ps.checkpoint.process_files import PartReader, checksum, write_part
from ps.checkpoint.store import Store
from ps.checkpoint.tensors import NAMES
from ps.errors import ConfigError
from ps.keyspace import numpy_dtype
from ps.types import Array

FORMS = st.tuples(st.sampled_from(sorted(NAMES)), hnp.array_shapes(min_dims=0, max_dims=3, min_side=0, max_side=4))


def array_of(form: tuple[str, tuple[int, ...]], seed: int) -> Array:
    """Any bytes, but for what a bool may be."""
    dtype = numpy_dtype(form[0])
    raw = np.random.default_rng(seed).integers(0, 2 if form[0] == "bool" else 256, (*form[1], dtype.itemsize), np.uint8)
    return np.frombuffer(raw.tobytes(), dtype).reshape(form[1])


def assert_same(found: dict[str, Array], wanted: dict[str, Array]) -> None:
    assert found.keys() == wanted.keys()
    for name, array in wanted.items():
        kind, shape, data = found[name].dtype, found[name].shape, found[name].tobytes()
        assert (kind, shape, data) == (array.dtype, array.shape, array.tobytes()), name


@given(st.dictionaries(st.text(st.characters(codec="utf-8"), max_size=5), FORMS, max_size=5), st.integers(0, 1 << 32))
def test_another_reader_finds_the_same_arrays(
    scratch: Store, tmp_path_factory: pytest.TempPathFactory, forms: dict[str, Any], seed: int
) -> None:
    arrays = {name: array_of(form, seed + at) for at, (name, form) in enumerate(forms.items())}
    part = write_part(scratch, "a", arrays, {"k": "ü"})
    raw = bytes(scratch.get("a"))
    assert (part.nbytes, part.crc32) == (len(raw), zlib.crc32(raw)) and checksum(scratch, "a") == part.crc32
    path = tmp_path_factory.getbasetemp() / "copy"
    path.write_bytes(raw)
    assert_same(load_file(path), arrays)
    reader = PartReader(scratch, "a")
    assert_same({name: reader.array(name) for name in reader.names}, arrays)
    scratch.put("b", [save(arrays)])
    reader = PartReader(scratch, "b")
    assert_same({name: reader.array(name) for name in reader.names}, arrays)


def test_names_and_text_stay_as_they_are(tmp_path: Path) -> None:
    arrays = {name: np.arange(3.0) for name in ("../größe 1", "/a", "a/b", "", "\\", "x\n\t")}
    write_part(Store(str(tmp_path)), "1/a b.safetensors", arrays, {"ledger": '{"ü": 1}'})
    with safe_open(tmp_path / "1/a b.safetensors", framework="numpy") as file:
        assert set(file.keys()) == arrays.keys() and file.metadata() == {"ledger": '{"ü": 1}'}


def test_arrays_of_any_layout_are_written_by_value(tmp_path: Path) -> None:
    store, plain = Store(str(tmp_path)), np.arange(12.0).reshape(3, 4)
    write_part(store, "a", {"turned": plain.T, "some": plain[:, ::2], "foreign": plain.astype(">f8")})
    reader = PartReader(store, "a")
    for name, wanted in (("turned", plain.T), ("some", plain[:, ::2]), ("foreign", plain)):
        assert np.array_equal(reader.array(name), wanted) and reader.array(name).dtype == np.float64


def test_each_array_is_aligned_for_who_maps_the_file(store: Store) -> None:
    kinds = ("int8", "float64", "bfloat16", "float32", "bool", "int64")
    write_part(store, "a", {name: np.ones(3, numpy_dtype(name)) for name in kinds})
    raw = bytes(store.get("a"))
    length = int.from_bytes(raw[:8], "little")
    for name, entry in json.loads(raw[8 : 8 + length]).items():
        if name != "__metadata__":
            assert (8 + length + entry["data_offsets"][0]) % numpy_dtype(name).itemsize == 0, name


def test_an_array_is_read_alone_and_may_be_written_to(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    write_part(store, "a", {"big": np.zeros(1 << 20), "small": np.arange(4.0)})
    reader, read, get = PartReader(store, "a"), [], Store.get

    def counted(self: Store, name: str, start: int = 0, stop: int | None = None) -> memoryview:
        read.append(get(self, name, start, stop))
        return read[-1]

    monkeypatch.setattr(Store, "get", counted)
    array = reader.array("small")
    array += 1
    assert array.tolist() == [1, 2, 3, 4] and [len(data) for data in read] == [32]


def test_what_the_format_does_not_know_is_refused_before_anything_is_written(store: Store) -> None:
    with pytest.raises(ConfigError, match=r"1/a: expected an array of bool, .*, got complex128"):
        write_part(store, "1/a", {"x": np.ones(2), "z": np.ones(2, complex)})
    with pytest.raises(ConfigError, match=r"1/a: expected names .*__metadata__"):
        write_part(store, "1/a", {"__metadata__": np.ones(2)})
    assert store.names() == {}


@pytest.mark.parametrize(
    ("raw", "got"),
    [
        (b"", "no header of one"),
        (b"PK\x03\x04 a zip file, say", "no header of one"),
        (b"\x20" + bytes(7) + b'{"a":', "5 of the 32 bytes of its header"),
        (b"\x05" + bytes(7) + b"[1,2]", "a header that cannot be read"),
        (b"\x0b" + bytes(7) + b'{"a":{"x":1', "a header that cannot be read"),
    ],
)
def test_another_file_is_told_in_one_line(store: Store, raw: bytes, got: str) -> None:
    store.put("1/x", [raw])
    with pytest.raises(ConfigError, match=rf"/1/x: expected a safetensors file, got {got}.*; take another checkpoint$"):
        PartReader(store, "1/x")


def test_a_file_that_ends_too_early_is_told(store: Store) -> None:
    part = write_part(store, "1/x", {"a": np.ones(100)})
    store.put("1/x", [bytes(store.get("1/x", 0, part.nbytes - 10))])
    expected = rf"/1/x: expected {part.nbytes} bytes, got {part.nbytes - 10}; take another checkpoint$"
    with pytest.raises(ConfigError, match=expected):
        PartReader(store, "1/x").array("a")
    with pytest.raises(ConfigError, match=r"/1/x: expected an array 'b', got none"):
        PartReader(store, "1/x").array("b")
