"""Allocator for shared memory that the same user's other processes on this host can map read-only."""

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

from ps.buffer_pool import allocate_private
from ps.types import Array

CAN_SHARE = hasattr(os, "memfd_create") and hasattr(os, "pidfd_open")
MEMFD_NAME = "ps-region"
TOKEN_BYTES = 16
ZERO_COPY_MIN_BYTES = 32 << 10  # minimum size for zero-copy transfer; smaller arrays are cheaper to copy
SEGMENT_BYTES = 64 << 20  # unit of RDMA registration; an array up to this size never spans two segments
ALIGNMENT = 64  # one cache line
SIZE_MAX = 1 << 38  # bytes of address space, not of memory; a process can map about 500 such regions
F_SEAL_FUTURE_WRITE = 0x10  # blocks writes from other processes; missing from Python 3.11's fcntl


class SharedRegion:
    """A thread-safe allocator over a sparse anonymous file as large as physical memory.

    Pages are committed on first use and never returned. The file starts with a random token, which lets peers verify
    that they mapped the right region.
    """

    def __init__(self) -> None:
        """Create and map the region. Raises OSError if memfd is unsupported or address space is limited."""
        if not CAN_SHARE:
            raise OSError("Shared memory requires a Python that was built on Linux 5.3 or newer")
        self.size = min(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"), SIZE_MAX)
        self.token = secrets.token_bytes(TOKEN_BYTES)
        self.fd = os.memfd_create(MEMFD_NAME, os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        try:
            os.ftruncate(self.fd, self.size)
            mapping = mmap.mmap(self.fd, self.size)
            mapping.madvise(mmap.MADV_DONTDUMP)  # a core file would be as large as the machine's memory
            self._bytes = memoryview(mapping)
            seals = fcntl.F_SEAL_SHRINK | F_SEAL_FUTURE_WRITE  # truncation would kill readers with SIGBUS
            fcntl.fcntl(self.fd, fcntl.F_ADD_SEALS, seals)
        except BaseException:
            os.close(self.fd)
            raise
        self._bytes[:TOKEN_BYTES] = self.token
        self.address = _address(np.frombuffer(self._bytes, np.uint8))
        self._next, self._is_closed = ALIGNMENT, False
        self._free: dict[int, list[int]] = {}  # block size -> offsets of free blocks
        self._lock = threading.RLock()  # reentrant, because garbage collection may free a block while it is held

    def empty(self, size: int, dtype: np.dtype[Any] | str) -> Array:
        """Allocate an uninitialized array, in the region if it is large and fits, and otherwise in private memory.

        The block is freed when the last view of the array is garbage-collected.
        """
        nbytes = size * np.dtype(dtype).itemsize
        start = self.allocate(nbytes) if nbytes >= ZERO_COPY_MIN_BYTES else -1
        if start < 0:
            return allocate_private(size, dtype)
        block = np.frombuffer(self._bytes[start : start + nbytes], np.uint8)  # the base of every later view
        weakref.finalize(block, self.free, start, nbytes).atexit = False
        return block.view(dtype)

    def allocate(self, nbytes: int) -> int:
        """Allocate `nbytes` and return their offset, or -1 if the region is full."""
        nbytes += -nbytes % ALIGNMENT
        with self._lock:
            if free := self._free.get(nbytes):
                return free.pop()
            start = self._next
            if nbytes <= SEGMENT_BYTES and start // SEGMENT_BYTES != (start + nbytes - 1) // SEGMENT_BYTES:
                start += -start % SEGMENT_BYTES
            if start + nbytes > self.size:
                return -1
            self._next = start + nbytes
        return start

    def free(self, start: int, nbytes: int) -> None:
        """Free a block for reuse. Does nothing after `close`, because peers may still be reading the block."""
        with self._lock:
            if not self._is_closed:
                self._free.setdefault(nbytes + -nbytes % ALIGNMENT, []).append(start)

    def uint64_view(self, start: int, count: int) -> memoryview:
        """Return a view of `count` 64-bit integers at offset `start`. Each is read and written atomically."""
        return self._bytes[start : start + 8 * count].cast("Q")

    def offset_of(self, array: Array) -> int:
        """Return an array's offset in the region, or -1 if it is outside the region or not contiguous."""
        start = _address(array) - self.address
        return start if 0 <= start < self.size and array.flags.c_contiguous else -1

    def close(self) -> None:
        """Prevent new mappings and stop recycling blocks. Existing mappings remain valid."""
        with self._lock:
            self._is_closed = True
        os.close(self.fd)


def map_peer_region(pid: int, fd: int, token: bytes) -> Array | None:
    """Map another process's region read-only.

    Returns None if it is inaccessible, such as when the process belongs to another host, container or user.
    """
    path = f"/proc/{pid}/fd/{fd}"
    with suppress(OSError, ValueError):
        # opening any other file could block or have side effects
        if not os.readlink(path).startswith(f"/memfd:{MEMFD_NAME}"):
            return None
        local_fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            if not fcntl.fcntl(local_fd, fcntl.F_GET_SEALS) & fcntl.F_SEAL_SHRINK:
                return None
            mapping = mmap.mmap(local_fd, os.fstat(local_fd).st_size, access=mmap.ACCESS_READ)
            mapping.madvise(mmap.MADV_DONTDUMP)
            region = np.frombuffer(mapping, np.uint8)
        finally:
            os.close(local_fd)
        if region[:TOKEN_BYTES].tobytes() == token:
            return region
    return None


def _address(array: Array) -> int:
    address: int = array.__array_interface__["data"][0]
    return address
