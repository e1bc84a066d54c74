"""Allocation in a shared memory region, and mapping it by pid, descriptor and token."""

from __future__ import annotations

import gc
import os
import secrets

import numpy as np
import pytest

from ps.transport import shm_region
from ps.transport.shm_region import ALIGNMENT, TOKEN_BYTES, ZERO_COPY_MIN_BYTES, SharedRegion, map_peer_region


def test_mapping_is_shared_and_read_only() -> None:
    region = SharedRegion()
    array = region.empty(ZERO_COPY_MIN_BYTES // 4, "float32")
    mapping = map_peer_region(os.getpid(), region.fd, region.token)
    assert mapping is not None
    offset = region.offset_of(array)
    array[:] = 7
    assert (mapping[offset : offset + array.nbytes].view(np.float32) == 7).all()
    with pytest.raises(ValueError, match="read-only"):
        mapping[offset] = 1
    region.close()
    array[:] = 8  # existing mappings outlive `close`
    assert (mapping[offset : offset + array.nbytes].view(np.float32) == 8).all()


def test_large_arrays_are_aligned_and_disjoint_and_small_arrays_are_private() -> None:
    region = SharedRegion()
    arrays = [region.empty(ZERO_COPY_MIN_BYTES + extra, "uint8") for extra in (0, 1, 63, 64, 65)]
    offsets = [region.offset_of(array) for array in arrays]
    assert all(offset % ALIGNMENT == 0 for offset in offsets)
    assert all(
        start + array.nbytes <= next_start
        for start, array, next_start in zip(offsets, arrays, offsets[1:], strict=False)
    )
    assert (
        region.offset_of(region.empty(ZERO_COPY_MIN_BYTES - 1, "uint8"))
        == region.offset_of(np.zeros(ZERO_COPY_MIN_BYTES))
        == -1
    )


def test_full_region_falls_back_to_private_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shm_region, "SIZE_MAX", 3 * ZERO_COPY_MIN_BYTES)
    region = SharedRegion()
    first, second, third = (region.empty(ZERO_COPY_MIN_BYTES, "uint8") for _ in range(3))
    third[:] = 1
    assert region.offset_of(first) < region.offset_of(second)
    assert region.offset_of(third) == -1


def test_block_is_reused_only_after_last_view_is_collected() -> None:
    region = SharedRegion()
    array = region.empty(ZERO_COPY_MIN_BYTES, "float32")
    offset, view = region.offset_of(array), array.reshape(2, -1).T[3:]
    del array
    gc.collect()
    assert region.offset_of(region.empty(ZERO_COPY_MIN_BYTES, "float32")) != offset
    del view
    gc.collect()
    assert region.offset_of(region.empty(ZERO_COPY_MIN_BYTES, "float32")) == offset
    array = region.empty(ZERO_COPY_MIN_BYTES, "float32")
    offset = region.offset_of(array)
    region.close()  # peers may still be reading, so blocks are no longer recycled
    del array
    gc.collect()
    assert region.offset_of(region.empty(ZERO_COPY_MIN_BYTES, "float32")) != offset


def test_mapping_rejects_wrong_file_process_or_token() -> None:
    region, pid = SharedRegion(), os.getpid()
    fd = os.memfd_create(shm_region.MEMFD_NAME)  # unsealed, so it could be truncated while mapped
    os.write(fd, region.token)
    other = os.memfd_create("other")
    os.write(other, region.token)
    try:
        assert map_peer_region(pid, fd, region.token) is None
        assert map_peer_region(pid, other, region.token) is None
        assert map_peer_region(pid, 0, region.token) is None
        assert map_peer_region(pid, 999_999, region.token) is None
        assert map_peer_region(1 << 30, region.fd, region.token) is None
        assert map_peer_region(pid, region.fd, secrets.token_bytes(TOKEN_BYTES)) is None
        assert map_peer_region(pid, region.fd, region.token) is not None
    finally:
        os.close(fd)
        os.close(other)
