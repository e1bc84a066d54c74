"""Tests for the netlab integration, using a fake `netlab` command that records its arguments."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

from ps.errors import ConfigError
from ps.experiments import netlab, run_cell
from ps.experiments.cells import Cell, untuned_cells
from ps.experiments.config_file import parse_experiment

FAKE_NETLAB = """#!/bin/sh
echo "$@" >> {log}
case "$1" in
  run) shift 3; exec "$@" ;;
  {broken}) echo "no more namespaces" >&2; exit 3 ;;
esac
"""
SWEEP = """
name = "hosts"
script = "train.py"
world = "netlab"
[run]
workers = 2
servers = "colocated"
[links]
rate_mbit = 100
delay_ms = 0.5
[links.hosts.h2]
rate_mbit = 25
[report]
metric = "loss"
best = "min"
"""


@pytest.fixture
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Install the fake command and yield its call log. Restore the SIGTERM handler and NETLAB afterwards."""
    before = signal.getsignal(signal.SIGTERM)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("NETLAB", "original")
    install(tmp_path)
    yield tmp_path / "calls"
    signal.signal(signal.SIGTERM, before)


def install(folder: Path, broken: str = "none") -> None:
    executable = folder / "netlab"
    executable.write_text(FAKE_NETLAB.format(log=folder / "calls", broken=broken))
    executable.chmod(0o755)


def make_cell(folder: Path) -> Cell:
    (folder / "train.py").write_text("")
    [cell] = untuned_cells(parse_experiment(folder / "sweep.toml", SWEEP), folder)
    return cell


def test_hosts_are_created_limited_and_removed(calls: Path, tmp_path: Path) -> None:
    code = netlab.run_in_network(make_cell(tmp_path), "network", [sys.executable, "-c", "import sys; sys.exit(7)"])
    assert code == 7
    first, up, *limits, run, last = calls.read_text().splitlines()
    assert (first, up, last) == ("down", "up 3 --rate 10000 --rtt 1", "down")
    assert limits == ["limit h1 100", "limit h2 25"]
    assert run.startswith("run h3 -- "), "the controller runs on an extra host"


def test_network_name_depends_only_on_sweep_and_slot(
    calls: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reusing the name lets a cell remove the hosts that its predecessor in the slot left behind."""
    monkeypatch.setattr(subprocess, "call", lambda command: 0)
    networks = []
    for sweep, slot, text in (("a", 0, ""), ("a", 0, "edited"), ("a", 1, ""), ("b", 0, "")):
        (tmp_path / "train.py").write_text(text)
        [cell] = untuned_cells(parse_experiment(tmp_path / "sweep.toml", SWEEP), tmp_path)
        folder = tmp_path / sweep / "cells" / cell.id
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "cell.json").write_text(cell.model_dump_json())
        monkeypatch.setattr(sys, "argv", ["runner", "--slot", str(slot), str(folder)])
        assert run_cell.main() == 0
        networks.append(os.environ["NETLAB"])
    first, again, other_slot, other_sweep = networks
    assert first == again and len({first, other_slot, other_sweep}) == 3


def test_reducing_jobs_removes_networks_of_unused_slots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    removed: list[str] = []
    monkeypatch.setattr(subprocess, "run", lambda command, env, **_: removed.append(f"{command[-1]} {env['NETLAB']}"))
    netlab.remove_idle(tmp_path, jobs=4)
    assert removed == [], "the first start has nothing to remove"
    netlab.remove_idle(tmp_path, jobs=2)
    assert removed == [f"down {netlab.network_name(tmp_path, slot)}" for slot in (2, 3)]


@pytest.mark.parametrize("broken", ["up", "limit"])
def test_hosts_are_removed_after_setup_failure(calls: Path, tmp_path: Path, broken: str) -> None:
    install(tmp_path, broken)
    with pytest.raises(ConfigError, match=rf"^netlab {broken} .*: no more namespaces$"):
        netlab.run_in_network(make_cell(tmp_path), "network", ["true"])
    assert calls.read_text().splitlines()[-1] == "down"


def test_timeout_error_names_command(calls: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def hangs(command: list[str], **options: Any) -> subprocess.CompletedProcess[str]:
        if command[1] == "up":
            raise subprocess.TimeoutExpired(command, options["timeout"])
        return subprocess.CompletedProcess(command, 0, "", "")

    monkeypatch.setattr(subprocess, "run", hangs)
    with pytest.raises(ConfigError, match=r"^netlab up 3 --rate 10000 --rtt 1: Timed out after 60 s\.$"):
        netlab.run_in_network(make_cell(tmp_path), "network", ["true"])


class FakeTimer:
    """A timer that the test fires manually."""

    waiting: ClassVar[list[FakeTimer]] = []

    def __init__(self, seconds: float, callback: Callable[..., None], args: tuple[str, ...]) -> None:
        self.seconds, self._callback, self._args = seconds, callback, args
        self.daemon = False

    def start(self) -> None:
        assert self.daemon, "the timer must not delay process exit"
        self.waiting.append(self)

    def fire(self) -> None:
        self._callback(*self._args)


def test_host_reconnects_after_last_partition_ends(calls: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(netlab, "Timer", FakeTimer)
    monkeypatch.setattr(FakeTimer, "waiting", [])
    for host, seconds in (("h1", 1.0), ("h2", 1.5), ("h1", 2.0)):
        netlab.partition_host(host, seconds)
    assert [timer.seconds for timer in FakeTimer.waiting] == [1.0, 1.5, 2.0]
    for timer in FakeTimer.waiting:
        timer.fire()
    assert calls.read_text().splitlines() == ["cut h1", "cut h2", "cut h1", "mend h2", "mend h1"]


class ObservedLock:
    """A lock that sets an event when it is contended."""

    def __init__(self, contended: threading.Event) -> None:
        self._lock, self._contended = threading.Lock(), contended

    def __enter__(self) -> None:
        if not self._lock.acquire(blocking=False):
            self._contended.set()
            self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        self._lock.release()


def test_expiring_partition_does_not_undo_concurrent_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first partition's timer fires while the second partition's command is running."""
    calls: list[str] = []
    proceed = threading.Event()

    def end_first() -> None:
        FakeTimer.waiting[0].fire()
        proceed.set()

    timer = threading.Thread(target=end_first)

    def command(*args: str) -> None:
        calls.append(" ".join(args))
        if calls == ["cut h1", "cut h1"]:
            timer.start()
            assert proceed.wait(timeout=10)

    monkeypatch.setattr(netlab, "Timer", FakeTimer)
    monkeypatch.setattr(FakeTimer, "waiting", [])
    monkeypatch.setattr(netlab, "_LOCK", ObservedLock(proceed))
    monkeypatch.setattr(netlab, "_netlab", command)
    netlab.partition_host("h1", 1.0)
    netlab.partition_host("h1", 2.0)
    timer.join()
    assert calls == ["cut h1", "cut h1"]
    FakeTimer.waiting[1].fire()
    assert calls == ["cut h1", "cut h1", "mend h1"]


def test_unavailable_netlab_reports_reason(calls: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert netlab.unavailable_reason() is None
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert netlab.unavailable_reason() == "netlab must run as root, but the current user id is 1000"
    monkeypatch.setenv("PATH", str(tmp_path / "empty"))
    assert "is not on PATH" in (netlab.unavailable_reason() or "")


def test_bundled_emulator_is_the_fallback(calls: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert netlab.executable() == ("netlab",)
    monkeypatch.setenv("PATH", str(tmp_path / "empty"))
    assert "Emulate a network" in subprocess.check_output([*netlab.executable(), "--help"], text=True)


def test_unprivileged_container_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "ip").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(netlab, "_capabilities", lambda: 0)
    assert "--privileged" in (netlab.unavailable_reason() or "")
