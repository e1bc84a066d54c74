"""Memory of this process that others of the same user on this host can read where it lies."""

from __future__ import annotations

import fcntl
import mmap
import os
import secrets
import threading
import weakref
from contextlib import suppress
from typing import Any

import numpy as np

from ps.buffers import own_memory
from ps.types import Array

CAN_SHARE = hasattr(os, "memfd_create") and hasattr(os, "pidfd_open")
NAME = "ps-region"
TOKEN_BYTES = 16
PLACED_BYTES = 32 << 10  # arrays from here on are worth reading where they lie; smaller ones are cheaper to copy
PIECE_BYTES = 64 << 20  # what a card is told of at once: no array up to this size lies in two
ALIGNED = 64  # a line of the caches
SIZE_MAX = 1 << 38  # of addresses, not of memory: a process has room for some 500 such regions
F_SEAL_FUTURE_WRITE = 0x10  # nobody else can write here; Python 3.11 has no name for it


class Region:
    """A file without a name, of the size of the machine's memory: a page exists once it is touched, and then it stays.

    Its first bytes are its token, by which others know that they have found it. Safe to use from any thread.
    """

    def __init__(self) -> None:
        """Raises: OSError where there are no such files, or the process may not have so many addresses."""
        if not CAN_SHARE:
            raise OSError("expected a Python that was built on Linux 5.3 or newer")
        self.size = min(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"), SIZE_MAX)
        self.token = secrets.token_bytes(TOKEN_BYTES)
        self.fd = os.memfd_create(NAME, os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        try:
            os.ftruncate(self.fd, self.size)
            whole = mmap.mmap(self.fd, self.size)
            whole.madvise(mmap.MADV_DONTDUMP)  # a core file would be as large as the machine's memory
            self._bytes = memoryview(whole)
            seals = fcntl.F_SEAL_SHRINK | F_SEAL_FUTURE_WRITE  # cut short, it would end its readers by SIGBUS
            fcntl.fcntl(self.fd, fcntl.F_ADD_SEALS, seals)
        except BaseException:
            os.close(self.fd)
            raise
        self._bytes[:TOKEN_BYTES] = self.token
        self.address = _address(np.frombuffer(self._bytes, np.uint8))
        self._next, self._is_closed = ALIGNED, False
        self._free: dict[int, list[int]] = {}  # by size: where such blocks begin
        self._lock = threading.RLock()  # the garbage collector may give back a block amid any of this

    def empty(self, size: int, dtype: np.dtype[Any] | str) -> Array:
        """As `own_memory`; large arrays lie in the region, while it has room. Their place is free again once no view of
        them is left."""
        nbytes = size * np.dtype(dtype).itemsize
        start = self.take(nbytes) if nbytes >= PLACED_BYTES else -1
        if start < 0:
            return own_memory(size, dtype)
        block = np.frombuffer(self._bytes[start : start + nbytes], np.uint8)  # all views refer to it
        weakref.finalize(block, self.give_back, start, nbytes).atexit = False
        return block.view(dtype)

    def take(self, nbytes: int) -> int:
        """Where so many bytes begin that nobody else has; -1: there are none left."""
        nbytes += -nbytes % ALIGNED
        with self._lock:
            if free := self._free.get(nbytes):
                return free.pop()
            start = self._next
            if nbytes <= PIECE_BYTES and start // PIECE_BYTES != (start + nbytes - 1) // PIECE_BYTES:
                start += -start % PIECE_BYTES
            if start + nbytes > self.size:
                return -1
            self._next = start + nbytes
        return start

    def give_back(self, start: int, nbytes: int) -> None:
        """Nobody uses these bytes any more, as far as this process knows: after `close` others may still read them."""
        with self._lock:
            if not self._is_closed:
                self._free.setdefault(nbytes + -nbytes % ALIGNED, []).append(start)

    def words(self, start: int, count: int) -> memoryview:
        """Integers of 8 bytes from there on. Each is read and written whole."""
        return self._bytes[start : start + 8 * count].cast("Q")

    def place_of(self, array: Array) -> int:
        """Where this array begins in the region; -1: it lies elsewhere, or not in one piece."""
        start = _address(array) - self.address
        return start if 0 <= start < self.size and array.flags.c_contiguous else -1

    def close(self) -> None:
        """Nobody finds it any more, and nothing in it is used again: those who have found it keep what they read."""
        with self._lock:
            self._is_closed = True
        os.close(self.fd)


def mapped(pid: int, fd: int, token: bytes) -> Array | None:
    """The region of another process, to be read only; None where this process cannot have it: the other one is on
    another host, in another container, or somebody else's."""
    path = f"/proc/{pid}/fd/{fd}"
    with suppress(OSError, ValueError):
        if not os.readlink(path).startswith(f"/memfd:{NAME}"):  # to open another file could wait, or do something
            return None
        own = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            if not fcntl.fcntl(own, fcntl.F_GET_SEALS) & fcntl.F_SEAL_SHRINK:
                return None
            whole = mmap.mmap(own, os.fstat(own).st_size, access=mmap.ACCESS_READ)
            whole.madvise(mmap.MADV_DONTDUMP)
            region = np.frombuffer(whole, np.uint8)
        finally:
            os.close(own)
        if region[:TOKEN_BYTES].tobytes() == token:
            return region
    return None


def _address(array: Array) -> int:
    address: int = array.__array_interface__["data"][0]
    return address
