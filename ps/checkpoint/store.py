"""A common interface to checkpoint files in a local directory or an object store."""

from __future__ import annotations

import errno
import re
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar
from urllib.parse import unquote, urlsplit

from ps.checkpoint.filesystem_store import DirectoryBackend
from ps.checkpoint.read_plan import PlannedRead, plan_reads
from ps.checkpoint.watchdog import THREADS_MAX, Watchdog
from ps.errors import ConfigError

if TYPE_CHECKING:
    from ps.checkpoint.object_store import ObjectStoreBackend

T = TypeVar("T")

BLOCK_BYTES = 8 << 20  # small enough to stay in the CPU cache between checksumming and writing
TIMEOUT_S = 60.0  # default time that an operation may go without progress
TIMEOUT_MIN_S = 8.0  # a healthy but busy disk can pause for seconds
# Backends buffer writes, and their progress on those bytes is invisible. The deadline allows for them at 1 Mbit/s.
BUFFERED_BYTES_MAX = 40 << 20
SLOWEST_BYTES_PER_S = 125_000
RETRY_PAUSES_S = (0.1, 0.3, 0.9)
TRANSIENT_ERRNOS = (None, errno.EIO, errno.ESTALE)  # None: a failed request to an object store
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:/")  # one slash suffices: `s3:/bucket` is a typo, not a directory


@dataclass(frozen=True)
class SizedChunks:
    """The contents of a file together with their approximate size, which lets an upload choose its part size."""

    chunks: Iterable[bytes | memoryview]
    nbytes: int

    def __iter__(self) -> Iterator[bytes | memoryview]:
        return iter(self.chunks)


class CheckpointStore:
    """Thread-safe access to the files at one checkpoint location, named FILE or FOLDER/FILE.

    Methods retry transient errors. If the storage fails, they raise an OSError that names the file, and if it stops
    making progress, a TimeoutError.
    """

    def __init__(self, url: str, *, create: bool = True, timeout_s: float = TIMEOUT_S) -> None:
        """Open a checkpoint location. An object store is not contacted until first use.

        Args:
            url: A path, file:///PATH, or an object store URL such as s3://, gs:// or az://.
            create: Create a local directory if needed and check that it is writable. If false, it must already exist.
            timeout_s: How long an operation may go without progress. Raised to at least TIMEOUT_MIN_S.

        Raises:
            ConfigError: The URL is invalid or the directory is unusable.
        """
        self.url = url.rstrip("/") or url
        self._timeout_s = max(timeout_s, TIMEOUT_MIN_S)
        self._stalled_put: Watchdog | None = None
        [self._backend] = self._watch("").run([partial(_open_backend, url, create, self._timeout_s)])

    def put(self, name: str, chunks: Iterable[bytes | memoryview]) -> tuple[int, int]:
        """Write or replace a file atomically and durably, and return its size and CRC-32.

        The chunks must be contiguous and must not change during the call. They are consumed once, so only an object
        store, which buffers each part, can retry.
        """
        if self._stalled_put is not None:  # it holds on to its data, and could still overwrite this file
            self._stalled_put.join()
            self._stalled_put = None
        watchdog, nbytes, crc32, is_consumed = self._watch(name), 0, 0, False

        def checksummed_blocks() -> Iterator[memoryview]:
            nonlocal nbytes, crc32, is_consumed
            for chunk in chunks:
                for start in range(0, len(chunk), BLOCK_BYTES):
                    block = memoryview(chunk)[start : start + BLOCK_BYTES]
                    nbytes, crc32 = nbytes + len(block), zlib.crc32(block, crc32)
                    watchdog.progress(min(nbytes, BUFFERED_BYTES_MAX) / SLOWEST_BYTES_PER_S)
                    yield block
            is_consumed = True

        size_hint = chunks.nbytes if isinstance(chunks, SizedChunks) else 0
        try:
            watchdog.run([partial(self._backend.put, name, checksummed_blocks(), size_hint)])
        except TimeoutError:
            self._stalled_put = watchdog
            raise
        except FileNotFoundError:  # a repeated request to complete an upload, or to rename, finds it already gone
            if not (is_consumed and self.names(name).get(name) == nbytes and self.checksum(name) == crc32):
                raise
        return nbytes, crc32

    def create(self, name: str, data: bytes) -> None:
        """Write a small new file atomically and durably. Raise FileExistsError if it exists with other contents.

        Equal contents count as success, because a request whose reply was lost finds its own file when it is repeated.
        """

        def create_or_compare(watchdog: Watchdog) -> None:
            try:
                self._backend.create(name, data)
            except FileExistsError:
                try:
                    stored = self._backend.get(name, 0, None, watchdog.progress)
                except FileNotFoundError:  # S3 also reports a conflict with a write that then fails
                    raise OSError(f"{self.url}/{name}: The write conflicted with another one.") from None
                if stored != data:
                    raise

        self._run(name, create_or_compare, extra_s=len(data) / SLOWEST_BYTES_PER_S)

    def get(self, name: str, start: int = 0, stop: int | None = None) -> memoryview:
        """Read bytes [start, stop) of a file, or fewer if it ends earlier. Raise FileNotFoundError if it is missing."""
        return self._run(name, lambda watchdog: self._backend.get(name, start, stop, watchdog.progress))

    def read_into(self, name: str, targets: Iterable[tuple[int, memoryview]]) -> None:
        """Fill byte buffers from a file with large parallel reads. Each buffer comes with its offset in the file."""
        watchdog = self._watch(name)

        def read(planned: PlannedRead, watchdog: Watchdog) -> None:
            planned.scatter(self._read_exactly(name, planned.start, planned.stop, watchdog))

        reads = plan_reads(targets, BLOCK_BYTES)
        watchdog.run([partial(_retry, partial(read, planned), watchdog) for planned in reads])

    def checksum(self, name: str) -> int:
        """Read a whole file with large parallel reads and return its CRC-32."""
        size, crc32 = self.size(name), 0
        starts = range(0, size, BLOCK_BYTES)
        for first in range(0, len(starts), THREADS_MAX):
            watchdog = self._watch(name)
            reads = [
                partial(self._read_exactly, name, start, min(start + BLOCK_BYTES, size))
                for start in starts[first : first + THREADS_MAX]
            ]
            for block in watchdog.run([partial(_retry, read, watchdog) for read in reads]):
                crc32 = zlib.crc32(block, crc32)
        return crc32

    def size(self, name: str) -> int:
        """Return a file's size in bytes. Raise FileNotFoundError if it is missing."""
        return self._run(name, lambda _: self._backend.size(name))

    def names(self, prefix: str = "") -> dict[str, int]:
        """Return the size in bytes of each file whose name starts with `prefix`, sorted by name."""
        sizes = self._run("", lambda watchdog: sorted(_with_progress(self._backend.sizes(), watchdog)))
        return {name: nbytes for name, nbytes in sizes if name.startswith(prefix)}

    def delete(self, names: Iterable[str]) -> None:
        """Delete files, ignoring those that do not exist."""
        if listed := list(names):
            self._run("", lambda watchdog: self._backend.delete(_with_progress(listed, watchdog)))

    def _read_exactly(self, name: str, start: int, stop: int, watchdog: Watchdog) -> memoryview:
        data = self._backend.get(name, start, stop, watchdog.progress)
        if len(data) < stop - start:
            raise OSError(f"{self.url}/{name}: The file has become shorter than {stop} bytes.")
        return data

    def _watch(self, name: str) -> Watchdog:
        return Watchdog(f"{self.url}/{name}" if name else self.url, self._timeout_s)

    def _run(self, name: str, operation: Callable[[Watchdog], T], extra_s: float = 0.0) -> T:
        """Run a repeatable operation with retries and a deadline."""
        watchdog = self._watch(name)
        watchdog.progress(extra_s)
        return watchdog.run([partial(_retry, operation, watchdog)])[0]


def _retry(operation: Callable[[Watchdog], T], watchdog: Watchdog) -> T:
    """Repeat an operation after errors of network mounts, and after those that `obstore` does not retry itself."""
    for pause_s in RETRY_PAUSES_S:
        try:
            return operation(watchdog)
        except OSError as error:
            if type(error) is not OSError or error.errno not in TRANSIENT_ERRNOS:
                raise
            watchdog.last_error = error
        time.sleep(pause_s)
        watchdog.raise_if_abandoned()
    return operation(watchdog)


def _with_progress(items: Iterable[T], watchdog: Watchdog) -> Iterator[T]:
    for item in items:
        yield item
        watchdog.progress()


def _open_backend(url: str, create: bool, timeout_s: float) -> DirectoryBackend | ObjectStoreBackend:
    if not url:  # usually an unset shell variable
        raise ConfigError("The checkpoint location is empty. Pass a path or a URL.")
    if not _URL.match(url):
        return DirectoryBackend(Path(url), create)
    components = urlsplit(url)
    if components.scheme.lower() != "file":
        from ps.checkpoint.object_store import ObjectStoreBackend  # imported lazily because most runs do not need it

        return ObjectStoreBackend(url, timeout_s)
    if components.netloc not in ("", "localhost"):
        raise ConfigError(f"{url}: expected file:///PATH with three slashes, got the host {components.netloc!r}")
    return DirectoryBackend(Path(unquote(components.path)), create)
