"""A folder as the place of checkpoints: what is there under its name is whole, even after a power failure.

Not through `obstore`, which shows a file under its name before the disk has it.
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


class Folder:
    """Does for a folder what `Store` says."""

    def __init__(self, root: Path, make: bool) -> None:
        self._root = root
        if not make:
            if not root.is_dir():
                raise ConfigError(
                    f"{root}: expected a folder with checkpoints, got {'a file' if root.exists() else 'none'}"
                )
            return
        try:
            _make(root)
            with TemporaryFile(dir=root):
                pass
        except OSError as error:
            raise ConfigError(
                f"{root}: expected a folder that can be made and written, got {error.strerror!r} at {error.filename}"
            ) from None

    def put(self, name: str, chunks: Iterable[bytes | memoryview]) -> None:
        self._write(name, chunks, overwrite=True)

    def create(self, name: str, data: bytes) -> None:
        self._write(name, [data], overwrite=False)

    def _write(self, name: str, chunks: Iterable[bytes | memoryview], overwrite: bool) -> None:
        path = self._root / name
        _make(path.parent)
        with atomic_write(path, overwrite=overwrite) as file:
            file.writelines(chunks)

    def get(self, name: str, start: int, stop: int | None) -> memoryview:
        with (self._root / name).open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            data = np.empty(max(min(size, size if stop is None else stop) - start, 0), np.uint8).data
            file.seek(start)
            done = 0
            while done < len(data) and (count := file.readinto(data[done:])):
                done += count
        return data[:done]

    def sizes(self) -> Iterator[tuple[str, int]]:
        """Not deeper than names go: there may be data sets beside the checkpoints."""
        for entry in list(os.scandir(self._root)):
            for one in _inside(entry) if entry.is_dir() else [entry]:
                with suppress(FileNotFoundError):  # deleted meanwhile
                    if one.is_file():
                        yield Path(one.path).relative_to(self._root).as_posix(), one.stat().st_size

    def delete(self, names: Iterable[str]) -> None:
        """Folders that are empty then go with them."""
        paths = [self._root / name for name in names]
        for path in paths:
            path.unlink(missing_ok=True)
        for folder in {path.parent for path in paths} - {self._root}:
            with suppress(OSError):  # holds other files, or another process was faster
                folder.rmdir()


def _inside(folder: os.DirEntry[str]) -> list[os.DirEntry[str]]:
    try:
        return list(os.scandir(folder))
    except FileNotFoundError:  # deleted meanwhile
        return []
    except PermissionError:
        if folder.name.isdecimal():
            raise
        return []  # lost+found, or somebody's own


def _make(folder: Path) -> None:
    """With its parents, each durable."""
    if not folder.is_dir():
        _make(folder.parent)
        folder.mkdir(exist_ok=True)
        sync_directory(folder.parent)
