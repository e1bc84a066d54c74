"""Tests of `deploy/kubernetes` and `psctl run --on kubernetes` on the real cluster from `cluster.py`."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest
from safetensors.numpy import load_file

from ps.transport.key import make_key
from tests.deploy.cluster import (
    CHECKOUT,
    IMAGE,
    PAUSE,
    ROOT,
    Cluster,
    cluster,
    kubeconfig,
    unavailable_reason,
    wait_until,
)

TIMEOUT_S = 100
CLOCKS = 60

VOLUME = """
apiVersion: v1
kind: PersistentVolume
metadata: {{name: lab}}
spec:
  capacity: {{storage: 20Gi}}
  accessModes: [ReadWriteMany]
  local: {{path: {path}}}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [node]}}]}}]
"""

# Lower the CPU requests so that all pods fit on the test node.
SMALL = """
resources: [../run]
patches:
  - target: {kind: Job}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests/cpu, value: 10m}
"""

SCRIPT = f"""
import time
import numpy as np
import ps

with ps.connect() as client:
    client.register({{"w": np.zeros(6, np.float32)}})
    while client.clock < {CLOCKS}:
        client.pull()
        client.push({{"w": np.ones(6, np.float32)}})
        time.sleep(0.1)
        client.tick()
"""

# Each clock subtracts 1. Worker 0 pauses at clock 10 while the test deletes the other pod.
TRAIN = """
import json, os, pathlib, subprocess, sys, time
import numpy as np
import ps

def wait_for_the_follower():
    ask = [sys.executable, "-m", "ps.cli.main", "status", os.environ["PS_CONTROLLER"], "--json"]
    server = {"follower": ""}
    while server["follower"] != "ready":
        (server,) = json.loads(subprocess.run(ask, capture_output=True, check=True).stdout)["servers"]

with ps.connect() as client:
    client.register({"w": np.full(6, 100, np.float32)})
    while client.clock < 20:
        params = client.pull()
        client.push({"w": np.ones_like(params["w"])})
        client.tick()
        if client.clock == 10 and client.rank == 0:
            wait_for_the_follower()
            print("now", flush=True)
            while not pathlib.Path("deleted").exists():
                time.sleep(0.1)
            wait_for_the_follower()
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Cluster]:
    if reason := unavailable_reason():
        pytest.skip(reason)
    with TemporaryDirectory(prefix="k", dir="/tmp") as folder, cluster(Path(folder)) as running:
        running.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        yield running


def test_run_completes_after_server_and_worker_are_killed(lab: Cluster, tmp_path: Path) -> None:
    folder, data = tmp_path / "kubernetes", lab.folder / "data"
    shutil.copytree(ROOT / "deploy/kubernetes", folder)
    (folder / "run/train.py").write_text(SCRIPT)
    (folder / "run/run.toml").write_text((folder / "run/run.toml").read_text() + 'optimizer = "sgd:lr=1"\n')
    (folder / "small").mkdir()
    (folder / "small/kustomization.yaml").write_text(SMALL)
    make_key(key := str(tmp_path / "cluster.key"))
    data.mkdir()
    lab.kubectl("apply", "-f", "-", stdin=VOLUME.format(path=data))
    lab.kubectl("create", "secret", "generic", "ps-key", f"--from-file={key}")
    lab.kubectl("apply", "-f", str(folder / "volume.yaml"))
    lab.kubectl("apply", "-k", str(folder / "small"))
    lab.kubectl("wait", "--for=condition=Ready", "pods", "-l", "app.kubernetes.io/name=ps", "--timeout=90s")
    lab.kubectl("exec", "job/ps-workers", "--", "pkill", "-9", "-x", "python")
    lab.kubectl("delete", "pod", "-l", "job-name=ps-servers,batch.kubernetes.io/job-completion-index=0", "--now")
    lab.kubectl("wait", "--for=condition=Complete", "jobs", "--all", "--timeout=90s")
    np.testing.assert_array_equal(load_file(data / "model.safetensors")["w"], np.full(6, -CLOCKS, np.float32))
    states = lab.kubectl("get", "pods", "-o", "jsonpath={.items[*].status.phase}").split()
    assert sorted(states) == ["Failed"] + ["Succeeded"] * 5


@contextmanager
def psctl_run(
    lab: Cluster, engine_args: str, *flags: str, config: str = "admin.conf"
) -> Iterator[subprocess.Popen[str]]:
    """Start `psctl run` with stderr merged into stdout. On exit, wait until its Jobs and Secrets are removed."""
    (lab.shared / "train.py").write_text(TRAIN)
    run = [sys.executable, "-m", "ps.cli.main", "run", "--on", "kubernetes", "--workers", "2", *flags]
    env = {name: value for name, value in lab.env.items() if not name.startswith("PS_")}
    env |= {"PYTHONPATH": f"{ROOT}:{CHECKOUT}", "KUBECONFIG": str(lab.folder / config)}
    command = [*lab.nsenter, *run, f"--engine-args=--cpu 10m --memory 200Mi {engine_args}", "train.py"]
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, env=env, cwd=lab.shared, **output) as process:
        yield process
    wait_until(lambda: not lab.kubectl("get", "jobs,secrets", "-l", "app.kubernetes.io/name=ps-run", "-o", "name"))


@pytest.mark.soak
def test_psctl_run_survives_pod_deletion(lab: Cluster) -> None:
    flags = ("--replicas", "2", "--optimizer", "sgd:lr=1", "--max-restarts", "1", "--save", "model.safetensors")
    with psctl_run(lab, f"--image {IMAGE} --user 1000", *flags) as run:
        assert run.stdout is not None
        log = list(iter(run.stdout.readline, "[worker 0] now\n"))
        lab.kubectl("delete", "pod", "-l", "app.kubernetes.io/name=ps-run,batch.kubernetes.io/job-completion-index=1")
        (lab.shared / "deleted").touch()
        log += run.stdout
    assert run.returncode == 0, log
    np.testing.assert_array_equal(load_file(lab.shared / "model.safetensors")["w"], np.full(6, 80, np.float32))


@pytest.mark.parametrize(
    ("engine_args", "reason"),
    [
        ("--image registry.example/none:1 --user 1000 --start-timeout 9", "(ErrImagePull|ImagePullBackOff): .*"),
        (f"--image {PAUSE} --user 1000", ".*No module named 'ps'.*"),
        (f"--image {IMAGE}", 'violates PodSecurity "restricted:latest": runAsNonRoot != true .*'),
    ],
)
def test_pod_startup_failure_gives_one_line_error(lab: Cluster, engine_args: str, reason: str) -> None:
    with psctl_run(lab, engine_args) as run:
        log, _ = run.communicate(timeout=TIMEOUT_S)
    start = "psctl run: --on kubernetes: Only 0 of 2 tasks connected to this machine: "
    assert run.returncode == 2 and re.fullmatch(f"(ps: .* Pods are pending: .*\n)*{start}{reason}\n", log), log


def test_missing_permissions_give_one_line_error(lab: Cluster) -> None:
    lab.kubectl("create", "serviceaccount", "unprivileged")
    token = lab.kubectl("create", "token", "unprivileged").strip()
    (lab.folder / "unprivileged.conf").write_text(json.dumps(kubeconfig(token)))
    with psctl_run(lab, f"--image {IMAGE}", config="unprivileged.conf") as run:
        log, _ = run.communicate(timeout=TIMEOUT_S)
    assert run.returncode == 2 and "cannot create resource" in log and log.count("\n") == 1, log
