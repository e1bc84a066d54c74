"""The file system backend for checkpoints. A visible file is always complete, even after a power failure.

It does not use `obstore`, which makes a local file visible before syncing it to disk.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

import numpy as np

from ps.atomic_file import atomic_write, sync_directory
from ps.errors import ConfigError

READ_BYTES = 1 << 20  # a read reports progress after this many bytes
SYNC_BYTES = 128 << 20  # otherwise the final sync of a large file would look like a hang


class DirectoryBackend:
    """A checkpoint storage backend for a directory. `CheckpointStore` documents the methods."""

    def __init__(self, root: Path, create: bool) -> None:
        self._root = root
        if not create:
            if not root.is_dir():
                problem = "is a file" if root.exists() else "does not exist"
                raise ConfigError(f"{root}: The checkpoint directory {problem}. Check the path.")
            return
        try:
            _make_directories(root)
            with TemporaryFile(dir=root):
                pass
        except OSError as error:
            raise ConfigError(
                f"{root}: Cannot create or write to the checkpoint directory ({error.strerror}: {error.filename})."
            ) from None

    def put(self, name: str, chunks: Iterable[bytes | memoryview], size_hint: int = 0) -> None:
        self._write(name, chunks, overwrite=True)

    def create(self, name: str, data: bytes) -> None:
        self._write(name, [data], overwrite=False)

    def _write(self, name: str, chunks: Iterable[bytes | memoryview], overwrite: bool) -> None:
        path = self._root / name
        _make_directories(path.parent)
        with atomic_write(path, overwrite=overwrite) as file:
            synced = 0
            for chunk in chunks:
                file.write(chunk)
                if file.tell() - synced >= SYNC_BYTES:
                    os.fsync(file.fileno())
                    synced = file.tell()

    def get(self, name: str, start: int, stop: int | None, progress: Callable[[], None]) -> memoryview:
        with (self._root / name).open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            data = np.empty(max(min(size, size if stop is None else stop) - start, 0), np.uint8).data
            file.seek(start)
            bytes_read = 0
            while bytes_read < len(data) and (count := file.readinto(data[bytes_read : bytes_read + READ_BYTES])):
                bytes_read += count
                progress()
        return data[:bytes_read]

    def size(self, name: str) -> int:
        return (self._root / name).stat().st_size

    def sizes(self) -> Iterator[tuple[str, int]]:
        """Yield each file's name and size. Scan only two levels, because the directory may also hold large datasets."""
        for entry in list(os.scandir(self._root)):
            for child in _list_directory(entry) if entry.is_dir() else [entry]:
                with suppress(FileNotFoundError):  # deleted concurrently
                    if child.is_file():
                        yield Path(child.path).relative_to(self._root).as_posix(), child.stat().st_size

    def delete(self, names: Iterable[str]) -> None:
        """Delete files, and any subdirectories that become empty."""
        folders = set()
        for name in names:
            (path := self._root / name).unlink(missing_ok=True)
            folders.add(path.parent)
        for folder in folders - {self._root}:
            with suppress(OSError):  # not empty, or already removed by another process
                folder.rmdir()


def _list_directory(folder: os.DirEntry[str]) -> list[os.DirEntry[str]]:
    try:
        return list(os.scandir(folder))
    except FileNotFoundError:  # deleted concurrently
        return []
    except PermissionError:
        if folder.name.isdecimal():
            raise
        return []  # not a checkpoint: lost+found, or another user's directory


def _make_directories(folder: Path) -> None:
    """Create a directory and its parents, syncing each to disk."""
    if not folder.is_dir():
        _make_directories(folder.parent)
        folder.mkdir(exist_ok=True)
        sync_directory(folder.parent)
