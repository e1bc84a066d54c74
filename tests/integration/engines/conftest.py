"""Fixtures that set up each launcher backend on this machine. Backends that are not installed are skipped."""

from __future__ import annotations

import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

START_S = 90.0
RAY, SPARK = (pytest.param(name, marks=pytest.mark.acceptance) for name in ("ray", "spark"))
ENGINES = ("command", "ssh", "mpi", "slurm", "kubernetes", RAY, SPARK)


class BackendSetup(NamedTuple):
    """The flags and environment with which `psctl run` uses a test backend."""

    flags: list[str]
    env: dict[str, str]


@pytest.fixture(scope="session", params=ENGINES)
def backend(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BackendSetup]:
    """Set up one launcher backend with room for two workers."""
    folder = tmp_path_factory.mktemp(request.param)
    with ExitStack() as cleanup:
        factories = {"command": command, "ssh": ssh, "mpi": mpi, "slurm": slurm, "kubernetes": kubernetes}
        factories |= {"ray": ray, "spark": spark}
        yield factories[request.param](folder, cleanup)


def command(folder: Path, cleanup: ExitStack) -> BackendSetup:
    """Install a fake `ssh` that runs its last argument in a local shell."""
    (folder / "ssh").write_text('#!/bin/sh\nfor last; do :; done\nexec sh -c "$last"\n')
    (folder / "ssh").chmod(0o755)
    return BackendSetup(["--on", "ssh", "--hosts", "here,there"], {"PATH": f"{folder}:{os.environ['PATH']}"})


def ssh(folder: Path, cleanup: ExitStack) -> BackendSetup:
    """Start a private sshd on loopback with temporary keys."""
    daemon = require_program("sshd", "openssh-server")
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(folder / name)], check=True)
    port = free_port()
    (folder / "sshd_config").write_text(
        f"Port {port}\nListenAddress 127.0.0.1\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\n"
        f"StrictModes no\nUsePAM no\nPidFile none\n"
    )
    if os.getuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)  # privilege separation directory
    sshd = subprocess.Popen([daemon, "-D", "-f", str(folder / "sshd_config")], stderr=subprocess.DEVNULL)
    cleanup.callback(sshd.wait)
    cleanup.callback(sshd.terminate)
    (folder / "config").write_text(
        f"Host here there\n HostName 127.0.0.1\n Port {port}\n IdentityFile {folder}/user\n IdentitiesOnly yes\n"
        f" StrictHostKeyChecking no\n UserKnownHostsFile /dev/null\n"
    )
    retry_until_success(["ssh", "-F", str(folder / "config"), "here", "true"])
    return BackendSetup(["--on", "ssh", "--hosts", "here,there", f"--engine-args=-F {folder}/config"], {})


def mpi(folder: Path, cleanup: ExitStack) -> BackendSetup:
    """Configure Open MPI, which needs no daemon on a single machine."""
    require_program("mpirun", "openmpi-bin")
    flags = "--oversubscribe" + " --allow-run-as-root" * (os.getuid() == 0)
    return BackendSetup(["--on", "mpi", "--hosts", "localhost", f"--engine-args={flags}"], {})


def slurm(folder: Path, cleanup: ExitStack) -> BackendSetup:
    """Start a private Slurm controller, two nodes and a munge daemon."""
    for name in ("slurmctld", "slurmd", "munged"):
        require_program(name, "slurmctld slurmd slurm-client munge")
    if os.getuid():
        pytest.skip("slurm: needs root for its daemons")
    hostname = socket.gethostname().partition(".")[0]
    for name in ("munge", "state", "spool"):
        (folder / name).mkdir(mode=0o700)
    (folder / "munge/key").write_bytes(os.urandom(128))
    (folder / "munge/key").chmod(0o400)
    nodes = "".join(
        f"NodeName={name} NodeHostname={hostname} NodeAddr=127.0.0.1 Port={free_port()} CPUs=2 RealMemory=1000\n"
        for name in ("n1", "n2")
    )
    (folder / "slurm.conf").write_text(
        f"ClusterName=lab\nSlurmctldHost={hostname}(127.0.0.1)\nSlurmctldPort={free_port()}\nSlurmUser=root\n"
        f"SlurmdUser=root\nAuthInfo=socket={folder}/munge/sock\nStateSaveLocation={folder}/state\n"
        f"SlurmctldPidFile={folder}/slurmctld.pid\nSlurmdPidFile={folder}/%n.pid\nSlurmdSpoolDir={folder}/spool/%n\n"
        f"SlurmctldLogFile={folder}/slurmctld.log\nSlurmdLogFile={folder}/%n.log\nProctrackType=proctrack/linuxproc\n"
        f"TaskPlugin=task/none\nJobAcctGatherType=jobacct_gather/none\nSelectType=select/cons_tres\n"
        f"SelectTypeParameters=CR_Core\nKillWait=5\nSlurmdParameters=config_overrides\n{nodes}"
        f"PartitionName=main Nodes=n1,n2 Default=YES State=UP\n"
    )
    env = {"SLURM_CONF": f"{folder}/slurm.conf"}
    munge = [f"--{name}={folder}/munge/{name.removesuffix('-file')}" for name in
             ("key-file", "pid-file", "log-file", "seed-file")]  # fmt: skip
    for argv in (
        ["munged", "--force", "--foreground", f"--socket={folder}/munge/sock", *munge],
        ["slurmctld", "-D", "-c"],
        ["slurmd", "-D", "-N", "n1"],
        ["slurmd", "-D", "-N", "n2"],
    ):
        daemon = subprocess.Popen(argv, env={**os.environ, **env}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        cleanup.callback(daemon.wait)
        cleanup.callback(daemon.kill)  # on SIGTERM, slurmd would wait for its job steps
        if argv[0] == "munged":
            retry_until_success(["test", "-S", f"{folder}/munge/sock"])
    try:
        retry_until_success(["sh", "-c", "test $(sinfo -h -t idle -o %D) = 2"], env)
    except AssertionError:
        if "cgroup" in (log := (folder / "n1.log").read_text()):
            pytest.skip(f"slurm: {log.splitlines()[-1]}")
        raise
    return BackendSetup(["--on", "slurm", "--engine-args=--nodes 2"], env)


KUBECTL = """#!{python}
# Fake kubectl: accepts the Job and Secret and runs each pod's command locally.
import json, os, pathlib, subprocess, sys

here = pathlib.Path(__file__).parent
if sys.argv[1] == "create":
    manifest = json.load(sys.stdin)
    if manifest["kind"] == "Job":
        manifest["metadata"]["uid"] = "1"
        (here / "job").write_text(json.dumps(manifest))
        print(json.dumps(manifest))
    else:
        spec = json.loads((here / "job").read_text())["spec"]
        (container,) = spec["template"]["spec"]["containers"]
        argv = [sys.executable, *container["command"][1:]]
        for index in range(0 if "WAITS_FOR" in os.environ else spec["completions"]):
            env = {{**os.environ, "PS_SLOT": manifest["stringData"]["slot"], "JOB_COMPLETION_INDEX": str(index)}}
            quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
            subprocess.Popen(argv, env=env, cwd="/", **quiet)
elif sys.argv[1] == "get":
    reason = os.environ.get("WAITS_FOR")
    waiting = {{"reason": reason, "message": "no such image"}} if reason else {{}}
    state = {{"image": "ps", "state": {{"waiting": waiting}}}}
    print(json.dumps({{"items": [{{"status": {{"containerStatuses": [state]}}}}]}}))
"""


def kubernetes(folder: Path, cleanup: ExitStack) -> BackendSetup:
    """Install a fake `kubectl`, so that no cluster is needed."""
    (folder / "kubectl").write_text(KUBECTL.format(python=sys.executable))
    (folder / "kubectl").chmod(0o755)
    path = f"{folder}:{os.environ['PATH']}"
    return BackendSetup(["--on", "kubernetes", "--engine-args=--image ps"], {"PATH": path})


def ray(folder: Path, cleanup: ExitStack) -> BackendSetup:
    """Start two Ray nodes on this machine."""
    pytest.importorskip("ray", reason="ray is not installed (make acceptance installs it)")
    tool, port, client_port = str(Path(sys.executable).with_name("ray")), free_port(), free_port()
    # Without this file, the head node queries cloud metadata services even if usage statistics are disabled.
    (folder / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    env = {"HOME": str(folder), "RAY_USAGE_STATS_ENABLED": "0"}
    env |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
    host = "127.0.0.2"  # Ray would replace 127.0.0.1 with the external address
    # Unix socket paths have a length limit
    temp_dir = cleanup.enter_context(TemporaryDirectory(prefix="r", dir="/tmp"))
    node_flags = ["--block", "--num-cpus=1", f"--node-ip-address={host}", "--object-store-memory=100000000"]
    head_flags = [
        "--head",
        f"--port={port}",
        f"--ray-client-server-port={client_port}",
        "--include-dashboard=false",
        f"--temp-dir={temp_dir}",
        "--disable-usage-stats",
    ]
    for flags in (head_flags, [f"--address={host}:{port}"]):
        node = subprocess.Popen([tool, "start", *flags, *node_flags], env=os.environ | env, stdout=subprocess.DEVNULL)
        cleanup.callback(node.wait)
        cleanup.callback(node.terminate)
        retry_until_success([tool, "status", f"--address={host}:{port}"], env)
    env["CLIENT_ADDRESS"] = f"ray://{host}:{client_port}"
    return BackendSetup(["--on", "ray", f"--engine-args=--address {host}:{port}"], env)


def spark(folder: Path, cleanup: ExitStack) -> BackendSetup:
    """Configure a local Spark cluster with two executor processes."""
    pytest.importorskip("pyspark", reason="pyspark is not installed (make acceptance installs it)")
    require_program("java", "openjdk-17-jre-headless")
    settings = {"spark.executor.memory": "1g", "spark.ui.enabled": "false", "spark.driver.host": "127.0.0.1"}
    flags = " ".join(f"--conf {name}={value}" for name, value in settings.items())
    env = {"SPARK_LOCAL_IP": "127.0.0.1", "PYSPARK_PYTHON": sys.executable}
    return BackendSetup(["--on", "spark", f"--engine-args=--master local-cluster[2,1,1024] {flags}"], env)


def require_program(name: str, package: str) -> str:
    """Return the path of a program, or skip the test if it is not installed."""
    path = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin:/sbin")
    if path is None:
        pytest.skip(f"{name} is not installed (Debian: {package})")
    return path


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
        return port


def retry_until_success(argv: list[str], env: dict[str, str] | None = None) -> None:
    deadline = time.monotonic() + START_S
    while subprocess.run(argv, env={**os.environ, **(env or {})}, capture_output=True).returncode:
        assert time.monotonic() < deadline, f"expected {argv} to work within {START_S:g} s"
        time.sleep(0.1)
