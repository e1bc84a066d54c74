"""Tests for parsing `--hosts`."""

from __future__ import annotations

from pathlib import Path

import pytest

from ps.errors import ConfigError
from ps.launch.engines.base import parse_hosts

HOSTS = "node1 slots=2  # fast, new\n\n# Zürich, rack 3\n\tnode2, node3#old,slow\n# node4,node5\n"


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
def test_hosts_file_ignores_comments_in_any_encoding(tmp_path: Path, encoding: str, newline: str) -> None:
    path = tmp_path / "hosts.txt"
    path.write_text(HOSTS, encoding=encoding, newline=newline)
    assert parse_hosts(str(path)) == parse_hosts(None, str(path)) == ["node1", "node1", "node2", "node3"]


@pytest.mark.parametrize("hosts", ["# a,b", "a b", "a slots=0", "-x", "a\0b\0"])
def test_invalid_hosts_are_rejected(hosts: str) -> None:
    with pytest.raises(ConfigError, match="--hosts: expected"):
        parse_hosts(hosts)
