"""Allocation in a shared memory region, and mapping it by pid, descriptor and token."""

from __future__ import annotations

import gc
import os
import secrets

import numpy as np
import pytest

from ps.transport import shm_region
from ps.transport.shm_region import ALIGNED, PLACED_BYTES, TOKEN_BYTES, Region, mapped


def test_mapping_is_shared_and_read_only() -> None:
    region = Region()
    array = region.empty(PLACED_BYTES // 4, "float32")
    mapping = mapped(os.getpid(), region.fd, region.token)
    assert mapping is not None
    offset = region.place_of(array)
    array[:] = 7
    assert (mapping[offset : offset + array.nbytes].view(np.float32) == 7).all()
    with pytest.raises(ValueError, match="read-only"):
        mapping[offset] = 1
    region.close()
    array[:] = 8  # existing mappings outlive `close`
    assert (mapping[offset : offset + array.nbytes].view(np.float32) == 8).all()


def test_large_arrays_are_aligned_and_disjoint_and_small_arrays_are_private() -> None:
    region = Region()
    arrays = [region.empty(PLACED_BYTES + extra, "uint8") for extra in (0, 1, 63, 64, 65)]
    offsets = [region.place_of(array) for array in arrays]
    assert all(offset % ALIGNED == 0 for offset in offsets)
    assert all(
        start + array.nbytes <= next_start
        for start, array, next_start in zip(offsets, arrays, offsets[1:], strict=False)
    )
    assert region.place_of(region.empty(PLACED_BYTES - 1, "uint8")) == region.place_of(np.zeros(PLACED_BYTES)) == -1


def test_full_region_falls_back_to_private_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shm_region, "SIZE_MAX", 3 * PLACED_BYTES)
    region = Region()
    first, second, third = (region.empty(PLACED_BYTES, "uint8") for _ in range(3))
    third[:] = 1
    assert region.place_of(first) < region.place_of(second)
    assert region.place_of(third) == -1


def test_block_is_reused_only_after_last_view_is_collected() -> None:
    region = Region()
    array = region.empty(PLACED_BYTES, "float32")
    offset, view = region.place_of(array), array.reshape(2, -1).T[3:]
    del array
    gc.collect()
    assert region.place_of(region.empty(PLACED_BYTES, "float32")) != offset
    del view
    gc.collect()
    assert region.place_of(region.empty(PLACED_BYTES, "float32")) == offset
    array = region.empty(PLACED_BYTES, "float32")
    offset = region.place_of(array)
    region.close()  # peers may still be reading, so blocks are no longer recycled
    del array
    gc.collect()
    assert region.place_of(region.empty(PLACED_BYTES, "float32")) != offset


def test_mapping_rejects_wrong_file_process_or_token() -> None:
    region, pid = Region(), os.getpid()
    fd = os.memfd_create(shm_region.NAME)  # unsealed, so it could be truncated while mapped
    os.write(fd, region.token)
    other = os.memfd_create("other")
    os.write(other, region.token)
    try:
        assert mapped(pid, fd, region.token) is None
        assert mapped(pid, other, region.token) is None
        assert mapped(pid, 0, region.token) is None
        assert mapped(pid, 999_999, region.token) is None
        assert mapped(1 << 30, region.fd, region.token) is None
        assert mapped(pid, region.fd, secrets.token_bytes(TOKEN_BYTES)) is None
        assert mapped(pid, region.fd, region.token) is not None
    finally:
        os.close(fd)
        os.close(other)
