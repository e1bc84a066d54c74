"""Atomic, durable file writes: readers never see a partly written file, even after a power failure."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO


@contextmanager
def atomic_write(path: Path, temporary: Path | None = None, *, overwrite: bool = True) -> Iterator[BinaryIO]:
    """Open a temporary file, then sync it and rename it to `path` if the block succeeds.

    Args:
        path: The destination. Its directory must exist.
        temporary: A path in the same directory, for callers that must find the leftover of a killed process. By
            default, a hidden file with a random name.
        overwrite: Whether to replace an existing file.

    Raises:
        FileExistsError: `path` exists and `overwrite` is false.
        OSError: The write failed. The temporary file is removed.
    """
    temporary = temporary or path.with_name(f".{path.name}.{os.urandom(8).hex()}.part")
    try:
        with temporary.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        if overwrite:
            os.replace(temporary, path)
        else:
            _publish_new(temporary, path)
    except OSError as error:
        if error.errno and not error.filename:  # ENOSPC carries no file name
            error.filename = str(path)
        raise
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Flush a directory's entries to disk. Do nothing on file systems that cannot, such as some network mounts."""
    try:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EBADF, errno.EACCES, errno.ENOTSUP):
            raise


def _publish_new(temporary: Path, path: Path) -> None:
    """Make a file visible as `path`, or raise FileExistsError if that name is taken."""
    try:
        os.link(temporary, path)
    except FileExistsError:
        raise FileExistsError(f"{path} already exists.") from None
    except OSError:  # FAT and many network mounts have no hard links
        path.open("xb").close()
        os.replace(temporary, path)
