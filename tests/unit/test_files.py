"""Reading text files in common encodings, and IDX files."""

from __future__ import annotations

import gzip
from pathlib import Path

import numpy as np
import pytest

from ps.errors import ConfigError
from ps.files import read_idx, read_text

TEXT = 'name = "Zürich"\nn = 1\n'


@pytest.mark.parametrize(
    "content",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        b"\xfe\xff" + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r\n").encode("utf-16"),
        TEXT.replace("\n", "\r").encode(),
    ],
)
def test_encodings_and_line_endings_are_normalized(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(content)
    assert read_text(path) == TEXT


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (TEXT.encode("cp1252"), ":1:10: expected text in UTF-8, got the byte 0xfc"),
        (b"a = 1\n" + "b = 1".encode("utf-16-le"), ":2:2: expected text in UTF-8, got a NUL byte; save it as UTF-8"),
        (TEXT.encode("utf-16")[:-1], "expected text in UTF-16, got "),
    ],
)
def test_decoding_error_includes_position(tmp_path: Path, content: bytes, message: str) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(content)
    with pytest.raises(ConfigError) as raised:
        read_text(path)
    assert str(raised.value).startswith(str(path)) and message in str(raised.value)


def test_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="Cannot read the text file: Is a directory"):
        read_text(tmp_path)


IMAGES = bytes([0, 0, 8, 3, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 3]) + bytes(range(6))  # two images of 1 x 3 pixels


@pytest.mark.parametrize(
    ("name", "content"), [("images", IMAGES), ("images.gz", gzip.compress(IMAGES, mtime=0)), ("images.gz", IMAGES)]
)
def test_read_idx_accepts_plain_and_gzipped_files(tmp_path: Path, name: str, content: bytes) -> None:
    (tmp_path / name).write_bytes(content)
    array = read_idx(tmp_path / "images")
    assert array.tolist() == [[[0, 1, 2]], [[3, 4, 5]]] and array.dtype == np.uint8


def test_read_idx_returns_native_byte_order(tmp_path: Path) -> None:
    path = tmp_path / "numbers"
    path.write_bytes(bytes([0, 0, 12, 1, 0, 0, 0, 2, 0, 0, 1, 0, 255, 255, 255, 255]))
    array = read_idx(path)
    assert array.tolist() == [256, -1] and array.dtype == np.int32 and array.dtype.isnative


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "expected an IDX file, which begins with 00 00, got nothing"),
        (b"PK\x03\x04 a zip", "got 50 4b 03 04"),
        (IMAGES[:-1], r"expected 6 bytes for the shape \(2, 1, 3\), got 5"),
        (IMAGES + b"\n", r"expected 6 bytes for the shape \(2, 1, 3\), got 7"),
        (gzip.compress(IMAGES, mtime=0)[:-9], "Cannot read the IDX file: "),
    ],
)
def test_malformed_idx_file_is_rejected(tmp_path: Path, content: bytes, message: str) -> None:
    path = tmp_path / "images"
    path.write_bytes(content)
    with pytest.raises(ConfigError, match=message):
        read_idx(path)
