"""Tests for the loopback self-tests of `psctl doctor`."""

from __future__ import annotations

import re
import socket

import pytest

from ps.doctor import loopback


def test_both_planes_work_over_loopback() -> None:
    (data,), (control,) = loopback.check_data_plane(), loopback.check_control_plane()
    assert re.fullmatch(r"\d+ us for a round trip over ZeroMQ on 127.0.0.1(, expected .*)?", data.found)
    assert control.level == "ok" and "answered over gRPC in" in control.found


def test_shared_memory_availability_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    (shared,) = loopback.check_shared_memory()
    assert (shared.level, shared.found) == ("ok", "available for zero-copy transfers between local processes")
    monkeypatch.setattr("ps.transport.shm_region.MEMFD_NAME", "something-else")  # the reader rejects this name
    (hidden,) = loopback.check_shared_memory()
    assert hidden.level == "warning" and "falling back to sockets" in hidden.found
    monkeypatch.setattr("ps.transport.shm_region.CAN_SHARE", False)
    (old,) = loopback.check_shared_memory()
    assert old.level == "warning" and "requires a Python that was built on Linux 5.3 or newer" in old.found


def test_shared_memory_timeout_is_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loopback, "WAIT_S", 0.001)
    (finding,) = loopback.check_shared_memory()
    assert finding.level == "warning" and finding.found.startswith("not checked")


def test_pings_have_a_deadline() -> None:
    assert loopback.ping_us(10_000_000, wait_s=0.05) is None


def test_port_in_use_produces_warning() -> None:
    with socket.create_server((loopback.HOST, 0)) as taken:
        port = taken.getsockname()[1]
        assert str(loopback.check_port(port)).startswith(
            f"warning  port {port}: taken on 127.0.0.1 (Address already in"
        )
    assert loopback.check_port(port).level == "ok"
