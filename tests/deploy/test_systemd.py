"""deploy/systemd: the units are what systemd expects, and start what psctl has."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from ps.launch.process.supervisor import CLOSE_S, GRACE_S
from tests.docs.commands import check_psctl, check_toml
from tests.docs.pages import ROOT

HERE = ROOT / "deploy" / "systemd"
UNITS = sorted(path.name for path in HERE.glob("*.service"))
PSCTL = "/opt/ps/bin/psctl"
EXPOSURE_MAX = 20  # tenths; a unit without any protection has 96


def analyze(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """`systemd-analyze` on a copy of the units that names a program of this machine, as theirs may not be here."""
    if shutil.which("systemd-analyze") is None:
        pytest.skip("no systemd-analyze: apt-get install systemd")
    shutil.copytree(HERE, folder, dirs_exist_ok=True)
    for unit in UNITS:
        (folder / unit).write_text((HERE / unit).read_text().replace(PSCTL, "/bin/true"))
    return subprocess.run(["systemd-analyze", *words], cwd=folder, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("unit", UNITS)
def test_systemd_understands_the_unit(unit: str, tmp_path: Path) -> None:
    done = analyze(tmp_path, "verify", f"./{unit}")
    assert (done.returncode, done.stderr) == (0, "")  # an unknown key is a line there, and no error


@pytest.mark.parametrize("unit", UNITS)
def test_the_unit_may_do_little(unit: str, tmp_path: Path) -> None:
    done = analyze(tmp_path, "security", "--offline=yes", f"--threshold={EXPOSURE_MAX}", f"./{unit}")
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("unit", UNITS)
def test_psctl_takes_the_command(unit: str) -> None:
    variables = dict(re.findall(r"(?m)^(\w+)=(.*)$", (HERE / "ps.env").read_text()))
    variables |= {"CREDENTIALS_DIRECTORY": "/run/credentials", "LOGS_DIRECTORY": "/var/log/ps"}  # by systemd
    text = (HERE / unit).read_text().replace("\\\n", " ").replace("%i", "1")
    command = text.partition("ExecStart=")[2].partition("\n")[0]
    program, *words = re.sub(r"\$\{(\w+)\}", lambda name: variables[name[1]], command).split()
    assert program == PSCTL
    check_psctl(words)


def test_the_options_of_the_controller_are_some(tmp_path: Path) -> None:
    check_toml((HERE / "controller.toml").read_text(), str(tmp_path / "controller.toml"))


def test_an_agent_has_time_to_end_its_worker() -> None:
    allowed = re.search(r"TimeoutStopSec=(\d+)s", (HERE / "ps-agent@.service").read_text())
    assert allowed
    assert int(allowed[1]) > GRACE_S + CLOSE_S
