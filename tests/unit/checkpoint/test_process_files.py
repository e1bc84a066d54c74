"""Checkpoint files are interchangeable with those of the `safetensors` package."""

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

from ps.checkpoint.process_files import CheckpointFileReader, checksum, write_checkpoint_file
from ps.checkpoint.safetensors_format import SAFETENSORS_DTYPES
from ps.checkpoint.state_encoding import read_state, write_state
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError
from ps.keyspace import numpy_dtype
from ps.types import Array

SPECS = st.tuples(
    st.sampled_from(sorted(SAFETENSORS_DTYPES)), hnp.array_shapes(min_dims=0, max_dims=3, min_side=0, max_side=4)
)


def random_array(spec: tuple[str, tuple[int, ...]], seed: int) -> Array:
    """Return an array of random bytes, restricted to 0 and 1 for bool."""
    dtype = numpy_dtype(spec[0])
    raw = np.random.default_rng(seed).integers(0, 2 if spec[0] == "bool" else 256, (*spec[1], dtype.itemsize), np.uint8)
    return np.frombuffer(raw.tobytes(), dtype).reshape(spec[1])


def assert_same(actual: dict[str, Array], expected: dict[str, Array]) -> None:
    assert actual.keys() == expected.keys()
    for name, array in expected.items():
        kind, shape, data = actual[name].dtype, actual[name].shape, actual[name].tobytes()
        assert (kind, shape, data) == (array.dtype, array.shape, array.tobytes()), name


@given(st.dictionaries(st.text(st.characters(codec="utf-8"), max_size=5), SPECS, max_size=5), st.integers(0, 1 << 32))
def test_files_round_trip_through_safetensors_package(
    scratch: CheckpointStore, tmp_path_factory: pytest.TempPathFactory, specs: dict[str, Any], seed: int
) -> None:
    arrays = {name: random_array(spec, seed + index) for index, (name, spec) in enumerate(specs.items())}
    file_info = write_checkpoint_file(scratch, "a", arrays, {"k": "ü"})
    raw = bytes(scratch.get("a"))
    assert (file_info.nbytes, file_info.crc32) == (len(raw), zlib.crc32(raw)) and checksum(
        scratch, "a"
    ) == file_info.crc32
    path = tmp_path_factory.getbasetemp() / "copy"
    path.write_bytes(raw)
    assert_same(load_file(path), arrays)
    reader = CheckpointFileReader(scratch, "a")
    assert_same({name: reader.read_array(name) for name in reader.names}, arrays)
    scratch.put("b", [save(arrays)])
    reader = CheckpointFileReader(scratch, "b")
    assert_same({name: reader.read_array(name) for name in reader.names}, arrays)


def test_names_and_metadata_are_preserved(tmp_path: Path) -> None:
    arrays = {name: np.arange(3.0) for name in ("../größe 1", "/a", "a/b", "", "\\", "x\n\t")}
    write_checkpoint_file(CheckpointStore(str(tmp_path)), "1/a b.safetensors", arrays, {"ledger": '{"ü": 1}'})
    with safe_open(tmp_path / "1/a b.safetensors", framework="numpy") as file:
        assert set(file.keys()) == arrays.keys() and file.metadata() == {"ledger": '{"ü": 1}'}


def test_noncontiguous_and_big_endian_arrays_are_written_correctly(tmp_path: Path) -> None:
    store, plain = CheckpointStore(str(tmp_path)), np.arange(12.0).reshape(3, 4)
    write_checkpoint_file(
        store, "a", {"transposed": plain.T, "strided": plain[:, ::2], "big_endian": plain.astype(">f8")}
    )
    reader = CheckpointFileReader(store, "a")
    for name, expected in (("transposed", plain.T), ("strided", plain[:, ::2]), ("big_endian", plain)):
        assert np.array_equal(reader.read_array(name), expected) and reader.read_array(name).dtype == np.float64


def test_arrays_are_aligned_for_mmap(store: CheckpointStore) -> None:
    kinds = ("int8", "float64", "bfloat16", "float32", "bool", "int64")
    write_checkpoint_file(store, "a", {name: np.ones(3, numpy_dtype(name)) for name in kinds})
    raw = bytes(store.get("a"))
    length = int.from_bytes(raw[:8], "little")
    for name, entry in json.loads(raw[8 : 8 + length]).items():
        if name != "__metadata__":
            assert (8 + length + entry["data_offsets"][0]) % numpy_dtype(name).itemsize == 0, name


def test_reader_fetches_only_requested_array_as_writable(
    store: CheckpointStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_checkpoint_file(store, "a", {"big": np.zeros(1 << 20), "small": np.arange(4.0)})
    reader, read = CheckpointFileReader(store, "a"), record_reads(store, monkeypatch)
    array = reader.read_array("small")
    array += 1
    assert array.tolist() == [1, 2, 3, 4] and read == [32]


def record_reads(store, monkeypatch):
    """Return a list that receives the length of each read that reaches the backend."""
    lengths, get = [], store._backend.get

    def recording_get(*args):
        lengths.append(len(data := get(*args)))
        return data

    monkeypatch.setattr(store._backend, "get", recording_get)
    return lengths


def test_many_arrays_are_read_in_few_blocks(store, monkeypatch):
    monkeypatch.setattr("ps.checkpoint.store.BLOCK_BYTES", 4000)
    monkeypatch.setattr("ps.checkpoint.process_files.HEAD_BYTES", 100)
    arrays = {f"small {i}": random_array(("float32", (25,)), i) for i in range(80)}
    arrays["large"] = random_array(("float32", (2500,)), 80)
    write_checkpoint_file(store, "a", arrays)
    reader, read = CheckpointFileReader(store, "a"), record_reads(store, monkeypatch)
    assert_same(reader.read_arrays(reversed(arrays)), arrays)
    assert sorted(read) == [2000, 4000, 4000, 4000, 4000]


def test_worker_state_is_read_in_one_block(store, monkeypatch):
    state = {"moments": {(i, "key"): (np.full(3, i), [np.float32(i)]) for i in range(50)}, "other": np.zeros(1 << 18)}
    write_state(store, "a", state)
    read = record_reads(store, monkeypatch)
    moments = read_state(store, "a", "moments")["moments"]
    assert [(array.tolist(), rest) for array, rest in moments.values()] == [([i] * 3, [i]) for i in range(50)]
    assert len(read) <= 4 and sum(read) < 1 << 17


def test_unsupported_tensor_is_rejected_before_writing(store: CheckpointStore) -> None:
    with pytest.raises(ConfigError, match=r"1/a: expected an array of bool, .*, got complex128"):
        write_checkpoint_file(store, "1/a", {"x": np.ones(2), "z": np.ones(2, complex)})
    with pytest.raises(ConfigError, match=r"1/a: Cannot write .* no tensor may be named __metadata__"):
        write_checkpoint_file(store, "1/a", {"__metadata__": np.ones(2)})
    assert store.names() == {}


@pytest.mark.parametrize(
    ("raw", "got"),
    [
        (b"", "an invalid header length"),
        (b"PK\x03\x04 a zip file, say", "an invalid header length"),
        (b"\x20" + bytes(7) + b'{"a":', "5 of the 32 bytes of its header"),
        (b"\x05" + bytes(7) + b"[1,2]", "a header that cannot be read"),
        (b"\x0b" + bytes(7) + b'{"a":{"x":1', "a header that cannot be read"),
    ],
)
def test_invalid_header_error_names_the_problem(store: CheckpointStore, raw: bytes, got: str) -> None:
    store.put("1/x", [raw])
    with pytest.raises(ConfigError, match=rf"/1/x: expected a safetensors file, got {got}.* Use another checkpoint\.$"):
        CheckpointFileReader(store, "1/x")


def test_truncated_file_and_missing_array_are_reported(store: CheckpointStore) -> None:
    file_info = write_checkpoint_file(store, "1/x", {"a": np.ones(100)})
    store.put("1/x", [bytes(store.get("1/x", 0, file_info.nbytes - 10))])
    expected = rf"/1/x: expected {file_info.nbytes} bytes, got {file_info.nbytes - 10}\. Use another checkpoint\.$"
    with pytest.raises(ConfigError, match=expected):
        CheckpointFileReader(store, "1/x").read_array("a")
    with pytest.raises(ConfigError, match=r"/1/x: expected an array 'b', got none"):
        CheckpointFileReader(store, "1/x").read_array("b")
