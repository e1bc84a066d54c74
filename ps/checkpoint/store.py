"""A common interface to checkpoint files in a local directory or an object store."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

from ps.checkpoint.filesystem_store import DirectoryBackend
from ps.errors import ConfigError

if TYPE_CHECKING:
    from ps.checkpoint.object_store import ObjectStoreBackend

BLOCK_BYTES = 8 << 20  # small enough to stay in the CPU cache between checksumming and writing
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:/")  # one slash suffices: `s3:/bucket` is a typo, not a directory


class CheckpointStore:
    """Thread-safe access to the files at one checkpoint location, named FILE or FOLDER/FILE.

    On storage failures, methods raise an OSError that names the file.
    """

    def __init__(self, url: str, *, create: bool = True) -> None:
        """Open a checkpoint location. An object store is not contacted until first use.

        Args:
            url: A path, file:///PATH, or an object store URL such as s3://, gs:// or az://.
            create: Create a local directory if needed and check that it is writable. If false, it must already exist.

        Raises:
            ConfigError: The URL is invalid or the directory is unusable.
        """
        self.url = url.rstrip("/") or url
        self._backend = _open_backend(url, create)

    def put(self, name: str, chunks: Iterable[bytes | memoryview]) -> tuple[int, int]:
        """Write or replace a file atomically and durably, and return its size and CRC-32.

        The chunks must be contiguous and must not change during the call.
        """
        nbytes = crc32 = 0

        def checksummed_blocks() -> Iterator[memoryview]:
            nonlocal nbytes, crc32
            for chunk in chunks:
                for start in range(0, len(chunk), BLOCK_BYTES):
                    block = memoryview(chunk)[start : start + BLOCK_BYTES]
                    nbytes, crc32 = nbytes + len(block), zlib.crc32(block, crc32)
                    yield block

        self._backend.put(name, checksummed_blocks())
        return nbytes, crc32

    def create(self, name: str, data: bytes) -> None:
        """Write a small new file atomically and durably. Raise FileExistsError if the name is taken."""
        self._backend.create(name, data)

    def get(self, name: str, start: int = 0, stop: int | None = None) -> memoryview:
        """Read bytes [start, stop) of a file, or fewer if it ends earlier. Raise FileNotFoundError if it is missing."""
        return self._backend.get(name, start, stop)

    def names(self, prefix: str = "") -> dict[str, int]:
        """Return the size in bytes of each file whose name starts with `prefix`, sorted by name."""
        return {name: nbytes for name, nbytes in sorted(self._backend.sizes()) if name.startswith(prefix)}

    def delete(self, names: Iterable[str]) -> None:
        """Delete files, ignoring those that do not exist."""
        self._backend.delete(list(names))


def _open_backend(url: str, create: bool) -> DirectoryBackend | ObjectStoreBackend:
    if not url:  # usually an unset shell variable
        raise ConfigError("The checkpoint location is empty. Pass a path or a URL.")
    if not _URL.match(url):
        return DirectoryBackend(Path(url), create)
    components = urlsplit(url)
    if components.scheme.lower() != "file":
        from ps.checkpoint.object_store import ObjectStoreBackend  # imported lazily because most runs do not need it

        return ObjectStoreBackend(url)
    if components.netloc not in ("", "localhost"):
        raise ConfigError(f"{url}: expected file:///PATH with three slashes, got the host {components.netloc!r}")
    return DirectoryBackend(Path(unquote(components.path)), create)
