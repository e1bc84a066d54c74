"""Tests for the bundled network emulator, on real network namespaces."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from ps.experiments import netlab

pytestmark = pytest.mark.skipif(netlab.unavailable_reason() is not None, reason=str(netlab.unavailable_reason()))

# Nothing listens on h2, so a refused connection shows that frames travel in both directions.
CONNECT = "import socket, sys; socket.create_connection(('h2', 7000), float(sys.argv[1]))"


def emulator(*args: str, check: bool = True) -> str:
    command = [sys.executable, "-I", str(netlab.BUNDLED), "--lab", f"test{os.getpid()}", *args]
    result = subprocess.run(command, capture_output=True, text=True, timeout=netlab.COMMAND_TIMEOUT_S)
    assert result.returncode == 0 or not check, result.stderr
    return result.stdout + result.stderr


def connect(timeout_s: float) -> str:
    return emulator("run", "h1", "--", sys.executable, "-c", CONNECT, str(timeout_s), check=False)


@pytest.fixture(autouse=True)
def remove_network() -> Iterator[None]:
    yield
    emulator("down")


@pytest.mark.parametrize(("delay", "peers"), [((), ("--to", "h2")), (("--rtt", "2"), ())])
def test_cut_drops_traffic_until_mended(delay: tuple[str, ...], peers: tuple[str, ...]) -> None:
    emulator("up", "2", *delay)
    assert "ConnectionRefusedError" in connect(30)
    emulator("cut", "h1", *peers)
    assert "TimeoutError" in connect(0.2)
    emulator("mend", "h1")
    assert "ConnectionRefusedError" in connect(30)


def test_hosts_have_names_and_rates_until_removed() -> None:
    emulator("up", "2", "--rate", "100")
    assert "already exists" in emulator("up", "1", check=False)
    emulator("limit", "h2", "25")
    links = [line.split()[:3] for line in emulator("show").splitlines()[1:]]
    assert links == [["h1", "up", "100"], ["h2", "up", "25"]]
    assert emulator("run", "h2", "--", "uname", "-n") == "h2\n"
    emulator("down")
    assert "has no h1" in emulator("mend", "h1", check=False)
