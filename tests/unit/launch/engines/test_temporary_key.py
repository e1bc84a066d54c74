"""Tests for the anonymous key file that `psctl run --on` generates."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from ps.transport.key import hidden_key, read_key


@pytest.mark.parametrize("memfd", ["default", "missing in Python", "missing in the kernel"])
def test_temporary_key_is_readable_and_has_no_directory_entry(monkeypatch: pytest.MonkeyPatch, memfd: str) -> None:
    if memfd == "missing in Python":
        monkeypatch.delattr(os, "memfd_create", raising=False)
    elif memfd == "missing in the kernel":
        monkeypatch.setattr(os, "memfd_create", Mock(side_effect=OSError(errno.ENOSYS, "no memfd")), raising=False)
    path = hidden_key()
    assert read_key(path).certificate
    assert os.readlink(path).endswith("(deleted)")
    os.close(int(Path(path).name))
