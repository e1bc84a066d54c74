"""Readers for text files with byte-order mark detection, and for IDX arrays (the MNIST format)."""

from __future__ import annotations

import codecs
import gzip
import io
import math
import zlib
from pathlib import Path

import numpy as np

from ps.errors import ConfigError
from ps.types import Array

_BOMS = (  # UTF-32 comes first because its little-endian BOM starts with that of UTF-16
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_GZIP_MAGIC = b"\x1f\x8b"
_IDX_DTYPES = {8: ">u1", 9: ">i1", 11: ">i2", 12: ">i4", 13: ">f4", 14: ">f8"}  # dtype by the file's third byte


def read_text(path: str | Path, kind: str = "text") -> str:
    """Read a text file as UTF-8, or in the encoding of its byte-order mark, and normalize its line endings.

    Args:
        path: The file to read.
        kind: The file type to name in error messages.

    Raises:
        ConfigError: The file is unreadable or cannot be decoded. Decoding errors include the line and column.
    """
    try:
        raw = Path(path).read_bytes()
    except OSError as error:
        raise ConfigError(f"{path}: Cannot read the {kind} file: {error.strerror or error}") from None
    encoding = next((name for mark, name in _BOMS if raw.startswith(mark)), "utf-8")
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        before, got = raw[: error.start].decode(encoding, "ignore"), f"the byte {raw[error.start]:#04x}"
    else:
        before, zero, _ = text.partition("\0")  # NUL bytes suggest UTF-16 without a BOM
        got = "a NUL byte" if zero else ""
    if got:
        lines = before.split("\n")
        expected = f"{kind} in {encoding.removesuffix('-sig').upper()}"
        raise ConfigError(f"{path}:{len(lines)}:{len(lines[-1]) + 1}: expected {expected}, got {got}; save it as UTF-8")
    return io.StringIO(text, newline=None).read()


def read_idx(path: str | Path) -> Array:
    """Read an IDX file, such as an MNIST file, into an array with native byte order.

    Args:
        path: The file to read. If `path.gz` exists, it is read instead.

    Raises:
        ConfigError: The file is missing, or its contents do not match its header.
    """
    try:
        gzip_path = Path(f"{path}.gz")
        raw = (gzip_path if gzip_path.is_file() else Path(path)).read_bytes()
        raw = gzip.decompress(raw) if raw.startswith(_GZIP_MAGIC) else raw
    except (OSError, EOFError, zlib.error) as error:
        raise ConfigError(f"{path}: Cannot read the IDX file: {error}") from None
    if len(raw) < 4 or raw[:2] != b"\0\0" or raw[2] not in _IDX_DTYPES or len(raw) < 4 + 4 * raw[3]:
        raise ConfigError(f"{path}: expected an IDX file, which begins with 00 00, got {raw[:4].hex(' ') or 'nothing'}")
    dtype, header_bytes = np.dtype(_IDX_DTYPES[raw[2]]), 4 + 4 * raw[3]
    shape = tuple(int(n) for n in np.frombuffer(raw[4:header_bytes], ">u4"))
    if len(raw) - header_bytes != math.prod(shape) * dtype.itemsize:
        expected = math.prod(shape) * dtype.itemsize
        raise ConfigError(f"{path}: expected {expected} bytes for the shape {shape}, got {len(raw) - header_bytes}")
    return np.frombuffer(raw, dtype, offset=header_bytes).reshape(shape).astype(dtype.newbyteorder("="), copy=False)
