"""Tests for the cluster checks of `psctl doctor`: reachability, versions and clock skew."""

from __future__ import annotations

import errno
import re
import socket
from threading import Event
from typing import Any

import pytest

import ps
from ps.doctor import cluster as doctor
from ps.doctor import tcp_probe
from ps.doctor.finding import Finding
from ps.doctor.tcp_probe import FailureKind, TcpProbeResult, probe_tcp
from ps.wire import WIRE_VERSION
from tests.integration.control.peers import ScriptedCluster


def ignore_progress(text: str) -> None:
    """Discard progress messages."""


def findings(address: str) -> dict[str, Finding]:
    return {finding.what: finding for finding in doctor.check_cluster(address, ignore_progress)}


def unused_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
        return port


def test_healthy_cluster_passes_and_missing_server_warns() -> None:
    with ScriptedCluster(servers=2, workers=1) as cluster, socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        cluster.join("server", data_address=f"tcp://127.0.0.1:{port}")
        results = findings(cluster.server.address)
        assert list(results) == ["controller", "release", "clock skew", "server 1", "server 0"]
        address = re.escape(cluster.server.address)
        assert re.fullmatch(rf"tried {address}: reached after \d+\.\d ms", results["controller"].found)
        assert results["release"].level == results["clock skew"].level == "ok"
        assert re.fullmatch(rf"tried 127.0.0.1:{port}: reached after \d+\.\d ms", results["server 0"].found)
        missing = results["server 1"]
        assert (missing.level, missing.found) == ("warning", "has not joined yet")
        assert missing.remedy == f"start it: psctl server --controller {cluster.server.address}"


def test_refused_controller_connection_is_a_problem() -> None:
    port = unused_port()
    (finding,) = doctor.check_cluster(f"127.0.0.1:{port}", ignore_progress)
    assert finding.level == "problem"
    assert re.search(rf"tried 127.0.0.1:{port}: Connection refused after .*started.*--host", str(finding))


def test_unresponsive_listener_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "WAIT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        results = findings(f"127.0.0.1:{listener.getsockname()[1]}")
    assert results["controller"].level == "ok" and results["status"].level == "problem"
    assert "Cannot reach a controller at" in results["status"].found and "another program" in results["status"].remedy


@pytest.mark.parametrize(
    ("status", "level"),
    [({}, "warning"), ({"unix_time": 100.0}, "ok"), ({"unix_time": 103.0}, "warning"), ({"unix_time": 97}, "warning")],
)
def test_clock_skew(status: dict[str, Any], level: str) -> None:
    assert doctor.check_clock_skew(status, sent_at=99.9, received_at=100.1).level == level


def test_skew_allows_for_half_round_trip() -> None:
    assert doctor.check_clock_skew({"unix_time": 102.0}, sent_at=98.0, received_at=102.0).level == "ok"
    results = doctor.check_clock_skew({"unix_time": 110.0}, sent_at=99.0, received_at=101.0).found
    assert results == "the controller is 10.000 s ahead of this machine, +-1.000 s, expected at most 1 s"


@pytest.mark.parametrize(
    ("status", "level"),
    [
        ({"release": ps.__version__, "wire_version": WIRE_VERSION}, "ok"),
        ({"release": "9.9", "wire_version": WIRE_VERSION}, "warning"),
        ({"release": "9.9", "wire_version": WIRE_VERSION + 1}, "problem"),
        ({}, "problem"),
    ],
)
def test_version_mismatch_severity(status: dict[str, Any], level: str) -> None:
    assert doctor.check_release(status).level == level


def one_server(address: str, state: str = "running") -> dict[str, Any]:
    return {"servers": [{"shard": 3, "address": address, "state": state}]}


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::1]"])
def test_remote_server_advertising_loopback_is_a_problem(host: str) -> None:
    (finding,) = doctor.check_servers(one_server(f"tcp://{host}:4000"), False, "far:7070", ignore_progress)
    assert (finding.level, finding.remedy) == ("problem", "advertise another host: psctl server --advertise")
    assert f"tcp://{host}:4000" in finding.found


def test_unreachable_and_lost_servers_are_problems() -> None:
    port = unused_port()
    (finding,) = doctor.check_servers(one_server(f"tcp://127.0.0.1:{port}"), True, "127.0.0.1:7070", ignore_progress)
    assert finding.level == "problem" and f"tried 127.0.0.1:{port}: Connection refused" in finding.found
    (finding,) = doctor.check_servers(one_server("tcp://h:1", "lost"), True, "127.0.0.1:7070", ignore_progress)
    assert finding.level == "problem" and finding.found == "lost, was at tcp://h:1"
    assert list(doctor.check_servers(one_server("tcp://h:1", "done"), True, "127.0.0.1:7070", ignore_progress)) == []


def test_probe_detects_local_address() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        result = probe_tcp("127.0.0.1", listener.getsockname()[1])
        assert result.is_local and not result.failure and result.tried == (f"127.0.0.1:{listener.getsockname()[1]}",)


def test_probe_tries_every_resolved_address(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        addresses = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in ("127.0.0.9", "127.0.0.1")]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **kwargs: addresses)
        result = probe_tcp("twice", port)
    assert (result.failure, result.tried) == ("", (f"127.0.0.9:{port}", f"127.0.0.1:{port}"))


def test_probe_times_out_on_hung_dns_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    never = Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **kwargs: never.wait(20))
    result = probe_tcp("slow.example", 1, wait_s=0.05)
    never.set()
    assert (result.failure, result.error, result.tried) == ("silent", "no answer", ())


@pytest.mark.parametrize(
    ("error", "failure", "message"),
    [
        (socket.gaierror(-2, "Name or service not known"), "unknown", "Name or service not known"),
        (ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused"), "refused", "Connection refused"),
        (TimeoutError("timed out"), "silent", "no answer"),
        (OSError(errno.EHOSTUNREACH, "No route to host"), "silent", "No route to host"),
    ],
)
def test_every_failure_kind_has_a_remedy(error: OSError, failure: FailureKind, message: str) -> None:
    assert (tcp_probe.classify_error(error), tcp_probe.describe_error(error)) == (failure, message)
    finding = doctor.server_finding("server 0", TcpProbeResult(("h:1",), 0.25, failure, message))
    assert str(finding).startswith(f"problem  server 0: tried h:1: {message} after 250.0 ms; ")
    assert doctor.CONTROLLER_REMEDIES[failure]
