"""Tests for the resource, clock and package version checks of `psctl doctor`."""

from __future__ import annotations

import re
import tomllib
from importlib import metadata
from pathlib import Path

import pytest

from ps.control.host_info import read_cgroup_value
from ps.doctor import machine, packages
from ps.doctor.finding import Finding, Level, problem, run_check
from ps.errors import DeadlineError

CHECKOUT = Path(__file__).resolve().parents[3]
GIB = 1 << 30
NOW = 1_790_000_000.0


@pytest.mark.parametrize(
    ("finding", "level", "message"),
    [
        (machine.check_open_files(4096, 4096), "ok", "limit 4096"),
        (machine.check_open_files(-1, -1), "ok", "no limit"),
        (machine.check_open_files(1024, -1), "warning", "ulimit -n 4096"),
        (machine.check_open_files(1024, 2048), "warning", "which the hard limit 2048 does not allow"),
        (machine.check_locked_memory(-1, GIB), "ok", "no limit"),
        (machine.check_locked_memory(8 << 20, GIB), "warning", "limit 8.* MiB.*ulimit -l unlimited"),
        (machine.check_shm_size(2 * GIB), "ok", "2.0 GiB"),
        (machine.check_shm_size(64 << 20), "warning", "64 MiB, expected 1.0 GiB or more; .*--shm-size"),
        (machine.check_shm_size(None), "warning", "none"),
        (machine.check_memory(8 * GIB, 4 * GIB, None), "ok", "4.0 GiB of 8.0 GiB available"),
        (machine.check_memory(8 * GIB, GIB // 2, None), "warning", "512 MiB of 8.0 GiB available; servers keep"),
        (machine.check_memory(8 * GIB, 4 * GIB, GIB / 4), "warning", "this container may use 256 MiB"),
        (machine.check_cores(2, None), "ok", "2 usable"),
        (machine.check_cores(1, None), "warning", "share one"),
        (machine.check_cores(8, 1.5), "warning", "8 usable, container CPU quota 1.5"),
        (machine.check_boot_time(NOW, 3600.0), "ok", "2026-09-21 14:13 UTC, booted 2026-09-21 13:13 UTC"),
        (
            machine.check_boot_time(30.0, 20.0),
            "warning",
            "1970-01-01 00:00 UTC, .*which is implausible; set the clock: timedatectl",
        ),
        (machine.check_malloc(True, "glibc 2.36"), "ok", "glibc 2.36"),
        (machine.check_malloc(False, "musl"), "warning", "has no mallopt"),
        (machine.check_pidfd(True), "ok", "pidfd_open"),
        (machine.check_pidfd(False), "warning", "no os.pidfd_open: psctl run uses one thread per process instead"),
        (packages.check_version("numpy", "1.26.0", "1.26"), "ok", "1.26.0"),
        (packages.check_version("numpy", "1.25.2", "1.26"), "problem", r"pip install --upgrade 'numpy>=1.26'"),
        (packages.check_version("grpcio", "1.100.0rc1", "1.60"), "ok", "1.100.0rc1"),
        (packages.check_version("libzmq", "4.2.5", "4.3"), "problem", "pip install --upgrade pyzmq"),
    ],
)
def test_check_severity_and_message(finding: Finding, level: Level, message: str) -> None:
    assert finding.level == level and re.search(message, str(finding)), finding
    assert (finding.remedy == "") == (level == "ok")


def test_cgroup_limits_are_parsed(tmp_path: Path) -> None:
    (tmp_path / "memory.max").write_text("1048576\n")
    (tmp_path / "cpu.max").write_text("150000 100000\n")
    assert read_cgroup_value("memory.max", tmp_path) == 1048576 and read_cgroup_value("cpu.max", tmp_path) == 1.5
    (tmp_path / "memory.max").write_text("max\n")
    (tmp_path / "cpu.max").write_text("max 100000\n")
    assert read_cgroup_value("memory.max", tmp_path) is read_cgroup_value("cpu.max", tmp_path) is None
    assert read_cgroup_value("nothing", tmp_path) is None


def test_minimum_versions_match_pyproject() -> None:
    listed = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]["dependencies"]
    oldest = dict(line.split(">=") for line in listed)
    assert {name: oldest[name] for name in packages.MIN_VERSIONS if name in oldest} == {
        name: version for name, version in packages.MIN_VERSIONS.items() if name in oldest
    }
    assert len(packages.MIN_VERSIONS.keys() & oldest.keys()) >= 4


def test_missing_package_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    def version(name: str) -> str:
        if name == "msgpack":
            raise metadata.PackageNotFoundError(name)
        return "999.0"

    monkeypatch.setattr(metadata, "version", version)
    bad = [finding for finding in packages.check_packages() if finding.level != "ok"]
    assert bad == [problem("msgpack", "not installed", "pip install 'msgpack>=1.0'")]


def test_checks_find_no_problem_on_this_machine() -> None:
    findings = [
        *packages.check_python(),
        *packages.check_packages(),
        *packages.check_kernels(),
        *machine.check_limits(),
        *machine.check_clock(),
    ]
    assert [finding for finding in findings if finding.level == "problem"] == []
    assert {"Python", "numpy", "libzmq", "kernels", "open files", "/dev/shm", "memory", "cores", "malloc", "clock"} <= {
        finding.what for finding in findings
    }
    (backend,) = [finding.found for finding in findings if finding.what == "kernels"]
    assert backend.startswith(("native (", "NumPy fallback: "))


@pytest.mark.parametrize("error", [ImportError("no zmq"), OSError("no\nroom"), DeadlineError("timed out")])
def test_check_that_raises_is_a_problem(error: Exception) -> None:
    def check() -> list[Finding]:
        raise error

    (finding,) = run_check("planes", check)
    assert finding.level == "problem" and finding.remedy and len(str(finding).splitlines()) == 1


@pytest.mark.parametrize(
    ("is_fallback", "requested", "level", "remedy"),
    [
        (False, None, "ok", ""),
        (True, None, "warning", "install a C++20 compiler"),
        (True, "twin", "warning", "unset it"),
    ],
)
def test_numpy_fallback_warns_with_remedy(is_fallback: bool, requested: str | None, level: str, remedy: str) -> None:
    finding = packages.kernel_finding("avx2", is_fallback, requested, "1 ns")
    assert finding.level == level and remedy in finding.remedy
