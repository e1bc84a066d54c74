"""Tests for the `psctl doctor` command."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ps.cli import main as cli
from ps.doctor import run_checks
from ps.doctor.finding import Finding, ok, problem, warning
from ps.transport.key import make_key, read_key
from tests.integration.control.peers import ScriptedCluster

CHECKOUT = Path(__file__).resolve().parents[3]
KEYLESS = "ok       key: none in use: clusters are limited to loopback unless started with --insecure\n"


def doctor(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, str, str]:
    """Run `psctl doctor` in this process and return (exit code, stdout, stderr)."""
    with pytest.raises(SystemExit) as exit_info:
        cli.main(["doctor", *argv])
    captured = capsys.readouterr()
    return int(exit_info.value.code or 0), captured.out, captured.err


@pytest.fixture
def stub_findings(monkeypatch: pytest.MonkeyPatch) -> list[Finding]:
    """Stub out the machine and port checks, and return the list of findings that the stub reports."""
    findings: list[Finding] = []
    monkeypatch.delenv("PS_CONTROLLER", raising=False)
    monkeypatch.delenv("PS_KEY", raising=False)
    monkeypatch.setattr(run_checks, "MACHINE", {"everything": lambda: findings})
    monkeypatch.setattr(run_checks, "check_port", lambda port: ok(f"port {port}", "free"))
    return findings


def test_warnings_exit_with_code_0(capsys: pytest.CaptureFixture[str], stub_findings: list[Finding]) -> None:
    stub_findings += [ok("cores", "8"), warning("memory", "little", "buy some")]
    lines = "ok       cores: 8\nwarning  memory: little; buy some\nok       port 7070: free\n"
    assert doctor(capsys) == (0, lines + KEYLESS, "")


def test_problems_exit_with_code_1(capsys: pytest.CaptureFixture[str], stub_findings: list[Finding]) -> None:
    stub_findings += [problem("numpy", "none", "pip install numpy")]
    assert doctor(capsys)[:2] == (1, "problem  numpy: none; pip install numpy\nok       port 7070: free\n" + KEYLESS)
    code, out, err = doctor(capsys, "--json")
    first = {"level": "problem", "what": "numpy", "found": "none", "remedy": "pip install numpy"}
    assert (code, err) == (1, "") and json.loads(out)["problems"] == 1 and json.loads(out)["findings"][0] == first


def test_progress_is_shown_on_terminal(
    capsys: pytest.CaptureFixture[str], stub_findings: list[Finding], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    _, out, err = doctor(capsys)
    assert out == "ok       port 7070: free\n" + KEYLESS
    assert err.startswith("\r\x1b[KChecking everything ...\r\x1b[K") and err.endswith("\r\x1b[K")


def test_controller_comes_from_flag_or_environment(
    capsys: pytest.CaptureFixture[str], stub_findings: list[Finding], monkeypatch: pytest.MonkeyPatch
) -> None:
    with ScriptedCluster() as cluster:
        first = KEYLESS + rf"ok       controller: tried {re.escape(cluster.server.address)}: reached after \d+\.\d ms\n"
        assert re.match(first, doctor(capsys, "--controller", cluster.server.address)[1])
        monkeypatch.setenv("PS_CONTROLLER", cluster.server.address)
        code, out, _ = doctor(capsys)
        assert code == 0 and re.match(first, out) and "warning  server 0: has not joined yet; " in out
    code, out, _ = doctor(capsys)
    assert code == 1 and out.startswith(
        f"{KEYLESS}problem  controller: tried {cluster.server.address}: Connection refused"
    )


def test_broken_packages_do_not_prevent_other_checks() -> None:
    """The command must work whenever Typer can be imported."""
    broken = ("numpy", "zmq", "grpc", "google", "msgpack")
    code = f"import sys; sys.modules.update(dict.fromkeys({broken})); import ps.cli.main as c; c.main(['doctor'])"
    env = {name: text for name, text in os.environ.items() if name != "PS_CONTROLLER"}
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, cwd=CHECKOUT, timeout=60, env=env
    )
    assert (result.returncode, result.stderr) == (1, "")
    lines = result.stdout.splitlines()
    problems = [line.partition(":")[0].split()[1:] for line in lines if line.startswith("problem")]
    planes = [["data", "plane"], ["shared", "memory"], ["control", "plane"]]
    assert problems == [["packages"], ["kernels"], *planes], result.stdout
    assert {"limits", "malloc:", "clock:"} & {line.split()[1] for line in lines} == {"malloc:", "clock:"}


def test_invalid_address_is_one_line_error(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, err = doctor(capsys, "--controller", "here")
    assert (code, out, err) == (2, "", "psctl doctor: --controller: expected host:port, got 'here'\n")
    assert "Check this machine" in doctor(capsys, "--help")[1]


def test_real_machine_has_no_problems(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PS_CONTROLLER", raising=False)
    code, out, err = doctor(capsys)
    assert code == 0 and err == "" and "kernels: " in out
    assert all(re.match(r"(ok     |warning)  \S.*: \S", line) for line in out.splitlines()), out


def test_key_file_is_reported_and_validated(
    capsys: pytest.CaptureFixture[str], stub_findings: list[Finding], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    make_key(file := str(tmp_path / "key"))
    assert f"ok       key: {file} in use: " in doctor(capsys, "--key", file)[1]
    with ScriptedCluster(key=read_key(file)) as cluster:
        monkeypatch.setenv("PS_CONTROLLER", cluster.server.address)
        code, out, _ = doctor(capsys)
        assert code == 1 and "problem  status: The controller at " in out, out
        assert "requires a cluster key, but none was given. Use the same --key FILE" in out
        monkeypatch.setenv("PS_KEY", file)
        code, out, _ = doctor(capsys)
        assert code == 0 and "warning  server 0: has not joined yet; " in out, out
    os.chmod(file, 0o640)
    code, out, _ = doctor(capsys)
    assert code == 1 and out.endswith(
        f"chmod 600 {file}`, and replace the key if it may have been exposed; check --key or PS_KEY\n"
    ), out
