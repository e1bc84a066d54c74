"""Resolution of `servers="colocated"` and of elastic ranges."""

from __future__ import annotations

from pathlib import Path

import pytest

import ps
from ps.cluster.colocated_server_counts import resolve_counts, shards_for
from ps.errors import ConfigError
from ps.launch.config_file import RunFile, read_config_file
from ps.launch.options import RunOptions


def test_colocated_resolves_to_worker_count() -> None:
    assert resolve_counts({"servers": "colocated", "workers": "4"}) == {"servers": "4", "workers": "4"}
    assert resolve_counts({"servers": "colocated"}) == {"servers": 1}
    assert resolve_counts({"servers": "2", "workers": 4}) == {"servers": "2", "workers": 4}


def test_colocated_works_as_flag_toml_key_keyword_and_variable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = RunOptions(__file__, config={"servers": "colocated", "workers": "3"})
    assert options.check()[0].servers == 3 and options.is_colocated
    (tmp_path / "run.toml").write_text('servers = "colocated"\n')
    assert read_config_file(str(tmp_path / "run.toml"), RunFile)[0] == {"servers": "colocated"}
    with ps.LocalCluster(servers="colocated", workers=3, seed=1) as cluster:
        assert cluster.config.servers == 3
    monkeypatch.setenv("PS_SERVERS", "colocated")
    with ps.connect() as client:
        assert client.size == 1


def test_unknown_server_value_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"^--servers: expected a number >= 1, a range like 2:4, or colocated, got "):
        RunOptions(__file__, config={"servers": "collocated"}).check()
    monkeypatch.setenv("PS_SERVERS", "beside")
    with pytest.raises(ConfigError, match="PS_SERVERS: servers: expected a number >= 1, or colocated, got 'beside'"):
        ps.connect()


def test_ranges_are_accepted_only_for_elastic_clusters() -> None:
    assert resolve_counts({"servers": "2:4", "workers": "2:6"}, ranges=True) == {
        "servers": 12, "server_machines": 2, "workers": 2, "workers_max": 6,
    }  # fmt: skip
    assert resolve_counts({"servers": "2:4", "replicas": "2"}, ranges=True)["servers"] == 4
    assert [shards_for(1, 1), shards_for(1, 2), shards_for(3, 3), shards_for(5, 8)] == [1, 2, 3, 24]
    for wrong in ("4:2", "2:", "0:3", "a:b"):
        with pytest.raises(ConfigError, match=f"workers: expected a number >= 1, a range like 2:4, got '{wrong}'"):
            resolve_counts({"workers": wrong}, ranges=True)
    with pytest.raises(ConfigError, match="got '2:4'; ranges are for psctl run and psctl controller"):
        resolve_counts({"servers": "2:4"})
