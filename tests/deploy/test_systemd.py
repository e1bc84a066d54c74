"""Tests for the validity and sandboxing of the units in deploy/systemd."""

from __future__ import annotations

import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from ps.launch.process.supervisor import CLOSE_S, GRACE_S
from tests.docs.commands import check_psctl, check_toml
from tests.docs.pages import ROOT

FOLDER = ROOT / "deploy" / "systemd"
UNITS = sorted(path.name for path in FOLDER.glob("*.service"))
PSCTL = "/opt/ps/bin/psctl"
EXPOSURE_MAX = 20  # systemd exposure score in tenths; an unprotected unit scores 96


def analyze(folder: Path, *args: str) -> subprocess.CompletedProcess[str]:
    """Run `systemd-analyze` on copies of the units with psctl replaced by /bin/true, which always exists."""
    if shutil.which("systemd-analyze") is None:
        pytest.skip("no systemd-analyze: apt-get install systemd")
    shutil.copytree(FOLDER, folder, dirs_exist_ok=True)
    for unit in UNITS:
        (folder / unit).write_text((FOLDER / unit).read_text().replace(PSCTL, "/bin/true"))
    return subprocess.run(["systemd-analyze", *args], cwd=folder, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("unit", UNITS)
def test_unit_passes_systemd_verify(unit: str, tmp_path: Path) -> None:
    result = analyze(tmp_path, "verify", f"./{unit}")
    assert (result.returncode, result.stderr) == (0, "")  # unknown keys only produce a warning on stderr


@pytest.mark.parametrize("unit", UNITS)
def test_unit_is_sandboxed(unit: str, tmp_path: Path) -> None:
    result = analyze(tmp_path, "security", "--offline=yes", f"--threshold={EXPOSURE_MAX}", f"./{unit}")
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize("unit", UNITS)
def test_unit_command_is_valid(unit: str) -> None:
    variables = dict(re.findall(r"(?m)^(\w+)=(.*)$", (FOLDER / "ps.env").read_text()))
    variables |= {"CREDENTIALS_DIRECTORY": "/run/credentials", "LOGS_DIRECTORY": "/var/log/ps"}  # set by systemd
    text = (FOLDER / unit).read_text().replace("\\\n", " ").replace("%i", "1")
    command = text.partition("ExecStart=")[2].partition("\n")[0]
    program, *args = re.sub(r"\$\{(\w+)\}", lambda name: variables[name[1]], command).split()
    assert program == PSCTL
    check_psctl(args)


def test_controller_config_is_valid(tmp_path: Path) -> None:
    check_toml((FOLDER / "controller.toml").read_text(), str(tmp_path / "controller.toml"))


def test_agent_stop_timeout_exceeds_worker_grace_period() -> None:
    allowed = re.search(r"TimeoutStopSec=(\d+)s", (FOLDER / "ps-agent@.service").read_text())
    assert allowed
    assert int(allowed[1]) > GRACE_S + CLOSE_S


def test_controller_leaves_the_optimizer_to_the_script() -> None:
    assert "optimizer" not in tomllib.loads((FOLDER / "controller.toml").read_text())


@pytest.mark.parametrize("unit", ["ps-agent@.service", "ps-server@.service"])
def test_unit_can_use_accelerators_and_rdma(unit: str) -> None:
    text = (FOLDER / unit).read_text() + (FOLDER / "ps-.service.d/common.conf").read_text()
    settings = dict(re.findall(r"(?m)^(\w+)=(.*)$", text))
    assert settings["LimitMEMLOCK"] == "infinity" and not {"PrivateDevices", "ProtectClock"} & settings.keys()
