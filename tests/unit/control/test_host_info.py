"""Memory and CPU limits, read from fake cgroup files."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from ps.control import host_info

GIB = 1 << 30


def test_reclaimable_page_cache_counts_as_free(tmp_path: Path) -> None:
    (tmp_path / "memory.max").write_text(f"{16 * GIB}\n")
    (tmp_path / "memory.current").write_text(f"{15 * GIB}\n")
    assert host_info.cgroup_free_bytes(tmp_path) == GIB
    (tmp_path / "memory.stat").write_text(f"anon {GIB}\nactive_file {5 * GIB}\ninactive_file {9 * GIB}\nslab 7\n")
    assert host_info.cgroup_free_bytes(tmp_path) == 15 * GIB


def test_cgroup_without_limit_is_unbounded(tmp_path: Path) -> None:
    assert host_info.cgroup_free_bytes(tmp_path) == sys.maxsize
    (tmp_path / "memory.max").write_text("max\n")
    (tmp_path / "memory.current").write_text("5\n")
    assert host_info.cgroup_free_bytes(tmp_path) == sys.maxsize


def write_files(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


SLURM = "/system.slice/slurmstepd.scope/job_7"  # a Slurm job's cgroup; its steps and tasks are nested below


@pytest.mark.parametrize(
    ("proc_cgroup", "files"),
    [
        (
            f"0::{SLURM}/step_0/user/task_0",
            {
                f"{SLURM}/memory.max": f"{4 * GIB}",
                f"{SLURM}/memory.current": f"{GIB}",
                f"{SLURM}/step_0/user/task_0/memory.max": "max",
                f"{SLURM}/cpu.max": "150000 100000",
                f"{SLURM}/step_0/user/task_0/cpu.max": "max 100000",
            },
        ),
        (
            "9:name=systemd:/x\n4:memory:/slurm/uid_1/job_7/step_0\n3:cpu,cpuacct:/slurm/uid_1/job_7\n0::/",
            {
                "memory/memory.limit_in_bytes": "9223372036854771712",
                "memory/memory.usage_in_bytes": f"{9 * GIB}",
                "memory/slurm/uid_1/job_7/memory.limit_in_bytes": f"{4 * GIB}",
                "memory/slurm/uid_1/job_7/memory.usage_in_bytes": f"{2 * GIB}",
                "memory/slurm/uid_1/job_7/memory.stat": f"active_file 5\ntotal_active_file {GIB}",
                "memory/slurm/uid_1/job_7/step_0/memory.limit_in_bytes": "9223372036854771712",
                "cpu/slurm/uid_1/job_7/cpu.cfs_quota_us": "150000",
                "cpu/slurm/uid_1/job_7/cpu.cfs_period_us": "100000",
                "cpu/cpu.cfs_quota_us": "-1",
                "cpu/cpu.cfs_period_us": "100000",
            },
        ),
        (  # a container that sees the host's cgroup path
            "0::/docker/abc",
            {"memory.max": f"{4 * GIB}", "memory.current": f"{GIB}", "cpu.max": "150000 100000"},
        ),
        (
            "0::/../other",
            {"memory.max": f"{4 * GIB}", "memory.current": f"{GIB}", "cpu.max": "150000 100000"},
        ),
    ],
    ids=["version 2", "version 1", "container", "namespace"],
)
def test_limits_of_ancestor_cgroups_apply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, proc_cgroup: str, files: dict[str, str]
) -> None:
    write_files(tmp_path, {"own": proc_cgroup} | {f"cgroup/{name.strip('/')}": text for name, text in files.items()})
    monkeypatch.setattr(host_info, "CGROUP", tmp_path / "cgroup")
    monkeypatch.setattr(host_info, "PROC_CGROUP", tmp_path / "own")
    monkeypatch.setattr(host_info, "meminfo", lambda: {"MemAvailable": 64 * GIB})
    assert host_info.available_bytes() == 3 * GIB
    assert host_info.tightest_limit(host_info.memory_limit, "memory") == 4 * GIB
    assert host_info.tightest_limit(host_info.core_limit, "cpu") == 1.5
    name = host_info.machine_id()
    (limited,) = [path.parent for path in tmp_path.rglob("memory.*") if path.read_text() == f"{4 * GIB}\n"]
    assert name.endswith(f"/{limited.stat().st_ino}")


def test_no_limits_without_cgroups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_info, "CGROUP", tmp_path / "none")
    monkeypatch.setattr(host_info, "PROC_CGROUP", tmp_path / "own")
    assert host_info.cgroups("memory") == [] and host_info.tightest_limit(host_info.memory_limit, "memory") is None


def test_real_host_reports_id_and_free_memory() -> None:
    assert host_info.machine_id() == host_info.machine_id() != ""
    assert 0 < host_info.available_bytes() <= host_info.meminfo()["MemTotal"]
