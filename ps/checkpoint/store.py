"""Files by name under a folder or a URL: all that a checkpoint needs of the place where it lies."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

from ps.checkpoint.folder import Folder
from ps.errors import ConfigError

if TYPE_CHECKING:
    from ps.checkpoint.object_store import Bucket

BLOCK_BYTES = 8 << 20  # summed, then written while the processor still has it in its cache
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:/")  # one slash: `s3:/bucket` is a slip, never a folder


class Store:
    """The files of one place, by names like FILE or FOLDER/FILE. Safe to use from any thread.

    Methods raise OSError, naming the file, where the place does not do as told.
    """

    def __init__(self, url: str, *, make: bool = True) -> None:
        """url: a path, file:///PATH, or that of a bucket: s3://, gs://, az:// and their like, which is not asked yet.

        make: a folder is made where there is none, and must be writable; else it must be there. Raises: ConfigError.
        """
        self.url = url.rstrip("/") or url
        self._place = _place(url, make)

    def put(self, name: str, chunks: Iterable[bytes | memoryview]) -> tuple[int, int]:
        """Writes a file, or replaces it: all or nothing, and durable on return. Gives its bytes and their crc32.

        chunks: contiguous; must not change until this returns.
        """
        nbytes = crc32 = 0

        def summed() -> Iterator[memoryview]:
            nonlocal nbytes, crc32
            for chunk in chunks:
                for start in range(0, len(chunk), BLOCK_BYTES):
                    block = memoryview(chunk)[start : start + BLOCK_BYTES]
                    nbytes, crc32 = nbytes + len(block), zlib.crc32(block, crc32)
                    yield block

        self._place.put(name, summed())
        return nbytes, crc32

    def create(self, name: str, data: bytes) -> None:
        """Writes a small file as `put` does, but never over another one. Raises: FileExistsError."""
        self._place.create(name, data)

    def get(self, name: str, start: int = 0, stop: int | None = None) -> memoryview:
        """Bytes [start, stop) of a file, fewer where it ends before. Raises: FileNotFoundError."""
        return self._place.get(name, start, stop)

    def names(self, prefix: str = "") -> dict[str, int]:
        """Size in bytes of each file whose name begins so, by name, ascending."""
        return {name: nbytes for name, nbytes in sorted(self._place.sizes()) if name.startswith(prefix)}

    def delete(self, names: Iterable[str]) -> None:
        """Files that are gone already are none the less."""
        self._place.delete(list(names))


def _place(url: str, make: bool) -> Folder | Bucket:
    if not url:  # a variable of the shell that is not set
        raise ConfigError("expected a path or a URL for checkpoints, got an empty one")
    if not _URL.match(url):
        return Folder(Path(url), make)
    parts = urlsplit(url)
    if parts.scheme.lower() != "file":
        from ps.checkpoint.object_store import Bucket  # late: few need it

        return Bucket(url)
    if parts.netloc not in ("", "localhost"):
        raise ConfigError(f"{url}: expected file:///PATH with three slashes, got the host {parts.netloc!r}")
    return Folder(Path(unquote(parts.path)), make)
