"""A cluster process's control connection, exit handling and environment variables."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from ps.client.client import Client
from ps.cluster import join_cluster
from ps.cluster.join_cluster import JOIN_S, ClusterDriver
from ps.control.handshake import HELLO_S, Hello, LinkEnd
from ps.errors import ConfigError
from ps.transport.emulated_nics import EmulatedHost, Topology
from ps.types import PeerId
from tests.integration.control.peers import WAIT_S, ScriptedCluster


@pytest.mark.parametrize("failed", [False, True])
def test_graceful_disconnect_does_not_warn(caplog: pytest.LogCaptureFixture, failed: bool) -> None:
    with ScriptedCluster() as cluster:
        port = ClusterDriver(PeerId("server"))
        port.join(cluster.server.address, Hello("server", data_address="tcp://127.0.0.1:1"), WAIT_S)
        cluster.server.stop("enough", failed)
        assert port.disconnected.wait(WAIT_S) and port.end == LinkEnd("enough", failed, lost=False)
        port.close()
    assert caplog.records == []


def test_lost_controller_logs_warning(caplog: pytest.LogCaptureFixture) -> None:
    port = ClusterDriver(PeerId("server"))
    with caplog.at_level(logging.WARNING, "ps"):
        port._on_disconnect(LinkEnd("the controller at h:1 is gone", failed=True, lost=True))
    assert port.disconnected.is_set()
    assert "the controller at h:1 is gone. Training continues, but workers cannot join" in caplog.text
    port.transport.close()


def test_join_timeout_exceeds_controller_timeout() -> None:
    assert JOIN_S > HELLO_S  # the controller's error names the missing peer


def test_forked_child_does_not_close_parents_client() -> None:
    closed: list[str] = []

    class Recorder:
        def __init__(self) -> None:
            self._replicas: list[object] = []

        def close(self, error: str) -> None:
            closed.append(error)

    client = cast(Client, Recorder())
    join_cluster._close_at_exit(client, os.getpid() + 1)
    assert closed == []
    join_cluster._close_at_exit(client, os.getpid())
    assert closed == [""]


def test_stages_on_one_machine_get_unique_endpoints() -> None:
    """Containers may share the network namespace and all have PID 1."""
    assert len({join_cluster._listen_endpoint("127.0.0.1:7070", b"job") for _ in range(3)}) == 3


def test_non_integer_variable_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PS_SHARD", "one")
    with pytest.raises(ConfigError, match="environment variable PS_SHARD: expected an integer, got 'one'"):
        join_cluster.int_from_env("PS_SHARD", -1)
    monkeypatch.delenv("PS_SHARD")
    assert join_cluster.int_from_env("PS_SHARD", -1) == -1


@pytest.mark.parametrize(("text", "seconds"), [(None, 2.0), ("0.5", 0.5), ("5.0", 2.0)])
def test_report_interval_is_capped(monkeypatch: pytest.MonkeyPatch, text: str | None, seconds: float) -> None:
    if text is not None:
        monkeypatch.setenv("PS_FIGURES_S", text)
    assert join_cluster.report_interval_s(2.0) == seconds


def test_invalid_links_variable_is_rejected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "links.json").write_text("{}")
    Topology(hosts={"h2": EmulatedHost()}, place={}).write(tmp_path / "other.json")
    for text in ("h1", f"h1:{tmp_path}/none.json", f"h1:{tmp_path}/links.json", f"h1:{tmp_path}/other.json"):
        monkeypatch.setenv("PS_LINKS", text)
        with pytest.raises(ConfigError, match=f"environment variable PS_LINKS: expected host:file, .* got '{text}' "):
            ClusterDriver(PeerId("server"))


@pytest.mark.parametrize("text", ["0", "soon", "nan", "inf"])
def test_invalid_report_interval_is_rejected(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv("PS_FIGURES_S", text)
    with pytest.raises(ConfigError, match=f"environment variable PS_FIGURES_S: expected seconds > 0, got '{text}'"):
        join_cluster.report_interval_s(2.0)


def test_worker_uses_configured_report_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    welcome = SimpleNamespace(job=b"", config=SimpleNamespace(timeout_s=1.0))
    worker = SimpleNamespace(reports=SimpleNamespace(metrics_interval_s=2.0), metrics=None)
    monkeypatch.setattr(
        join_cluster,
        "ClusterDriver",
        lambda *_: SimpleNamespace(join=lambda *_: welcome, transport=SimpleNamespace(wake=None)),
    )
    monkeypatch.setattr(join_cluster, "Worker", lambda *_, **__: worker)
    monkeypatch.setattr(join_cluster, "Client", lambda worker: SimpleNamespace(_worker=worker, rank=0))
    monkeypatch.setattr("atexit.register", lambda *_: None)
    monkeypatch.setenv("PS_CONTROLLER", "127.0.0.1:1")
    monkeypatch.setenv("PS_FIGURES_S", "0.25")
    monkeypatch.setenv("PS_LEAVES", "0")
    join_cluster.join_worker()
    assert worker.reports.metrics_interval_s == 0.25
