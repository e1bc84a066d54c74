"""Conversion between embedding ids and keys, the 64-bit hashes that determine a row's bucket and index slot."""

from __future__ import annotations

import hashlib
from typing import Any

import numpy as np

from ps.errors import ConfigError
from ps.kernels.embedding_rows import UInt64, mix
from ps.types import Array, Int64

WORD_BYTES = 8
FLOAT_IDS_HINT = (
    "NumPy and pandas convert integers to floats if values are missing or only some reach 2^63, and floats lose "
    "digits above 2^53. Read the column as integers (pandas: dtype='Int64') and fill in missing values."
)
# modular inverses of `mix`'s multipliers
UNMIX_MULTIPLIERS = (
    np.uint64(0x319642B2D24D8EC3),
    np.uint64(0x96DE1B173F119089),
)


def ids_to_uint64(label: str, ids: Any) -> UInt64:
    """Copy `ids` into a uint64 array of the same shape. Raise ConfigError, prefixed with `label`, for non-integers."""
    array = np.asarray(ids)
    if array.dtype.kind not in "iu" and array.size:
        remedies = {"f": f"; {FLOAT_IDS_HINT}"} | dict.fromkeys("USOT", "; hash text with ps.ids(column)")
        raise ConfigError(f"{label}: expected integers as ids, got {array.dtype}{remedies.get(array.dtype.kind, '')}")
    return _to_uint64(array)


def keys_to_ids(key_U: UInt64) -> Int64:
    """Recover ids from their hashed keys. Ids of 2^63 or more come back negative."""
    x = key_U ^ (key_U >> np.uint64(31)) ^ (key_U >> np.uint64(62))
    x = x * UNMIX_MULTIPLIERS[0]
    x = (x ^ (x >> np.uint64(27)) ^ (x >> np.uint64(54))) * UNMIX_MULTIPLIERS[1]
    ids: Int64 = (x ^ (x >> np.uint64(30)) ^ (x >> np.uint64(60))).view(np.int64)
    return ids


def export_names(table: str) -> tuple[str, str]:
    """Return the tensor names under which exported files store a table's sorted ids and its rows."""
    return f"{table}.ids", f"{table}.rows"


def make_salt(text: str, seed: int = 0) -> int:
    """Derive a 64-bit salt from a name and a seed."""
    digest = hashlib.blake2b(text.encode(), digest_size=WORD_BYTES).digest()
    return (int.from_bytes(digest, "little") + seed) % 2**64


def column_to_ids(array: Array, field: str) -> Int64:
    """Convert a one-dimensional array of integers or strings to embedding ids, salted by `field`. See `ps.ids`."""
    if array.dtype.kind not in "iu" and array.size:
        return _hash_strings(array, np.uint64(make_salt(f"text {field}")))
    word_N = _to_uint64(array)
    return (mix(word_N ^ np.uint64(make_salt(field))) if field else word_N).view(np.int64)


def _to_uint64(array: Array) -> UInt64:
    """Copy integers of any width into a uint64 array."""
    return array.astype(np.int64 if array.dtype.kind == "i" else np.uint64).view(np.uint64)


def _hash_strings(array: Array, salt: np.uint64) -> Int64:
    """Hash each string in 8-byte words. A string's hash does not depend on the other strings in the array."""
    encoded = [text if isinstance(text, bytes) else str(text).encode() for text in array.tolist()]
    length_N = np.array([len(text) for text in encoded], np.int64)
    words_N = -(-length_N // WORD_BYTES)
    word_K = np.frombuffer(b"".join([text + bytes(-len(text) % WORD_BYTES) for text in encoded]), "<u8")
    first_N = np.cumsum(words_N) - words_N
    x, unfinished, position = np.full(len(encoded), salt, np.uint64), np.flatnonzero(words_N), 0
    while len(unfinished):
        x[unfinished] = mix(x[unfinished] ^ word_K[first_N[unfinished] + position])
        position += 1
        unfinished = unfinished[words_N[unfinished] > position]
    return mix(x ^ length_N.view(np.uint64)).view(np.int64)
