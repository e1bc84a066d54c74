"""Static checks of the Dockerfile and the Compose file in deploy/docker."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.docs.commands import check_psctl
from tests.docs.pages import ROOT

FOLDER = ROOT / "deploy" / "docker"
# substitute the variable defaults
COMPOSE: dict[str, Any] = yaml.safe_load(re.sub(r"\$\{\w+:-([^}]*)\}", r"\1", (FOLDER / "compose.yaml").read_text()))
SERVICES: dict[str, dict[str, Any]] = COMPOSE["services"]


def flags(service: str) -> dict[str, str]:
    """Return a service's `--name=value` flags as a dict."""
    return dict(arg[2:].split("=", 1) for arg in SERVICES[service]["command"] if arg.startswith("--"))


def test_dockerfile_passes_hadolint() -> None:
    hadolint = Path(sys.executable).with_name("hadolint")
    if not hadolint.exists():
        pytest.skip("no hadolint: pip install '.[test]'")
    result = subprocess.run([hadolint, "--no-color", FOLDER / "Dockerfile"], capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stdout


def test_build_context_contains_exactly_the_build_inputs() -> None:
    ignored = (ROOT / ".dockerignore").read_text().splitlines()
    copied = {line[1:] for line in ignored if line.startswith("!")}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    needed = {"pyproject.toml", "CMakeLists.txt", "ps", "native", project["readme"], *project["license-files"]}
    assert copied == needed
    assert all((ROOT / name).exists() for name in copied)


@pytest.mark.parametrize("service", SERVICES)
def test_service_command_is_valid(service: str) -> None:
    args = SERVICES[service]["command"]
    mounts = dict(volume.split(":")[1::-1] for volume in SERVICES[service]["volumes"])
    script = next((arg for arg in args if arg.endswith(".py")), None)
    if script is not None:
        folder, name = script.rsplit("/", 1)
        repo_path = (FOLDER / mounts[folder] / name).resolve().relative_to(ROOT)
        assert (ROOT / repo_path).is_file()
        args = [str(repo_path) if arg == script else arg for arg in args]
    check_psctl(args)


def test_service_counts_and_addresses_are_consistent() -> None:
    servers = [service for service in SERVICES if SERVICES[service]["command"][0] == "server"]
    assert int(flags("controller")["servers"]) == len(servers)
    assert int(flags("controller")["workers"]) == SERVICES["worker"]["deploy"]["replicas"]
    for service in SERVICES.values():
        assert service["environment"]["PS_CONTROLLER"] == "controller:7070"
    for server in servers:  # peers reach a server by its service name
        assert flags(server)["advertise"] == server


def test_referenced_files_secrets_and_volumes_exist() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for service in SERVICES.values():
        build = service["build"]
        assert (FOLDER / build["context"]).resolve() == ROOT
        assert (ROOT / build["dockerfile"]).is_file()
        assert build["args"]["EXTRAS"] in extras
        assert set(service["secrets"]) == COMPOSE["secrets"].keys()
        assert service["environment"]["PS_KEY"] == f"/run/secrets/{service['secrets'][0]}"
        for volume in service["volumes"]:
            source = volume.split(":")[0]
            assert (FOLDER / source).is_dir() if source.startswith(".") else source in COMPOSE["volumes"]


def test_services_do_not_restart_and_publish_only_on_loopback() -> None:
    for service in SERVICES.values():
        assert "restart" not in service  # so that `docker compose up` returns when the job ends
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", []))


def test_controller_stops_before_servers_and_workers() -> None:
    assert set(SERVICES["controller"]["depends_on"]) == SERVICES.keys() - {"controller"}
