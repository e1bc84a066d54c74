"""Who finds a region, and who does not."""

from __future__ import annotations

import gc
import os
import secrets

import numpy as np
import pytest

from ps.transport import shm_region
from ps.transport.shm_region import ALIGNED, PLACED_BYTES, TOKEN_BYTES, Region, mapped


def test_what_is_written_is_read_in_place_and_only_read() -> None:
    region = Region()
    array = region.empty(PLACED_BYTES // 4, "float32")
    theirs = mapped(os.getpid(), region.fd, region.token)
    assert theirs is not None
    place = region.place_of(array)
    array[:] = 7
    assert (theirs[place : place + array.nbytes].view(np.float32) == 7).all()
    with pytest.raises(ValueError, match="read-only"):
        theirs[place] = 1
    region.close()
    array[:] = 8  # who has it keeps it
    assert (theirs[place : place + array.nbytes].view(np.float32) == 8).all()


def test_arrays_lie_beside_each_other_and_small_ones_elsewhere() -> None:
    region = Region()
    arrays = [region.empty(PLACED_BYTES + odd, "uint8") for odd in (0, 1, 63, 64, 65)]
    places = [region.place_of(array) for array in arrays]
    assert all(place % ALIGNED == 0 for place in places)
    assert all(one + array.nbytes <= two for one, array, two in zip(places, arrays, places[1:], strict=False))
    assert region.place_of(region.empty(PLACED_BYTES - 1, "uint8")) == region.place_of(np.zeros(PLACED_BYTES)) == -1


def test_a_full_region_gives_own_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shm_region, "SIZE_MAX", 3 * PLACED_BYTES)
    region = Region()
    first, second, third = (region.empty(PLACED_BYTES, "uint8") for _ in range(3))
    third[:] = 1
    assert region.place_of(first) < region.place_of(second)
    assert region.place_of(third) == -1


def test_a_place_is_free_once_no_view_of_its_array_is_left() -> None:
    region = Region()
    array = region.empty(PLACED_BYTES, "float32")
    place, view = region.place_of(array), array.reshape(2, -1).T[3:]
    del array
    gc.collect()
    assert region.place_of(region.empty(PLACED_BYTES, "float32")) != place
    del view
    gc.collect()
    assert region.place_of(region.empty(PLACED_BYTES, "float32")) == place
    array = region.empty(PLACED_BYTES, "float32")
    place = region.place_of(array)
    region.close()  # others may still read there
    del array
    gc.collect()
    assert region.place_of(region.empty(PLACED_BYTES, "float32")) != place


def test_other_files_and_processes_are_no_regions() -> None:
    region, pid = Region(), os.getpid()
    fd = os.memfd_create(shm_region.NAME)  # one that could be cut short while it is read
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
