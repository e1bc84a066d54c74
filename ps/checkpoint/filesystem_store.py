"""The file system backend for checkpoints. A visible file is always complete, even after a power failure.

It does not use `obstore`, which makes a local file visible before syncing it to disk.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

import numpy as np

from ps.atomic_file import atomic_write, sync_directory
from ps.errors import ConfigError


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

    def put(self, name: str, chunks: Iterable[bytes | memoryview]) -> None:
        self._write(name, chunks, overwrite=True)

    def create(self, name: str, data: bytes) -> None:
        self._write(name, [data], overwrite=False)

    def _write(self, name: str, chunks: Iterable[bytes | memoryview], overwrite: bool) -> None:
        path = self._root / name
        _make_directories(path.parent)
        with atomic_write(path, overwrite=overwrite) as file:
            file.writelines(chunks)

    def get(self, name: str, start: int, stop: int | None) -> memoryview:
        with (self._root / name).open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            data = np.empty(max(min(size, size if stop is None else stop) - start, 0), np.uint8).data
            file.seek(start)
            bytes_read = 0
            while bytes_read < len(data) and (count := file.readinto(data[bytes_read:])):
                bytes_read += count
        return data[:bytes_read]

    def sizes(self) -> Iterator[tuple[str, int]]:
        """Yield each file's name and size. Scan only two levels, because the directory may also hold large datasets."""
        for entry in list(os.scandir(self._root)):
            for child in _list_directory(entry) if entry.is_dir() else [entry]:
                with suppress(FileNotFoundError):  # deleted concurrently
                    if child.is_file():
                        yield Path(child.path).relative_to(self._root).as_posix(), child.stat().st_size

    def delete(self, names: Iterable[str]) -> None:
        """Delete files, and any subdirectories that become empty."""
        paths = [self._root / name for name in names]
        for path in paths:
            path.unlink(missing_ok=True)
        for folder in {path.parent for path in paths} - {self._root}:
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
