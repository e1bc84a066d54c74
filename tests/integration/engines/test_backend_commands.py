"""What the backends generate, as interpreted by ssh, bash and kubectl. Nothing here connects to a cluster."""

import json
import os
import subprocess

import pytest
import yaml
from kubernetes_validate import validate

from ps.errors import ConfigError
from ps.launch.engines import host_probe, slurm
from ps.launch.engines.base import BackendRequest
from ps.launch.engines.kubernetes import describe_plan
from ps.launch.engines.ssh import Ssh
from tests.integration.engines.conftest import require_program

TEMPLATE = """
apiVersion: v1
kind: Pod
metadata:
  labels: {team: vision}
spec:
  serviceAccountName: trainer
  restartPolicy: Always
  tolerations: [{key: spot, operator: Exists}]
  nodeSelector: {zone: a}
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers:
    - name: main
      image: registry.example/train:1
      args: [sleep]
      env: [{name: A, value: b}]
      envFrom: [{secretRef: {name: s3}}]
      volumeMounts: [{name: data, mountPath: /data}]
      resources: {requests: {memory: 16Gi}, limits: {cpu: "2"}}
"""


def test_user_ssh_options_override_the_defaults():
    require_program("ssh", "openssh-client")
    program, *args = Ssh(BackendRequest("h1", "-F /dev/null -o ServerAliveCountMax=720", 1)).command("h1")
    settings = subprocess.check_output([program, "-G", *args], text=True, timeout=60).splitlines()  # only prints
    assert {"serveralivecountmax 720", "serveraliveinterval 5", "batchmode yes"} <= set(settings)


@pytest.mark.parametrize(("code", "nodes", "is_requeued"), [(1, "n1", True), (1, "n[1-2]", False), (0, "n1", False)])
def test_batch_job_is_requeued_if_it_fails_after_losing_a_node(tmp_path, monkeypatch, code, nodes, is_requeued):
    for name, text in {"python": f"exit {code}", "squeue": f"echo '{nodes}'", "scontrol": 'echo "$@"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr("sys.executable", "python")
    script = slurm.build_batch_script(["train.py"], "ps", 2, None, "log", resumes=True)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[1-2]"}
    result = subprocess.run(["bash", "-c", script], env=env, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stdout) == (code, "requeue 7\n" * is_requeued)


def test_interface_variable_selects_the_network(monkeypatch):
    monkeypatch.setenv("PS_INTERFACE", "missing0")
    with pytest.raises(ConfigError, match=r"PS_INTERFACE: expected one of .*\blo\b.*, got 'missing0'"):
        host_probe.local_addresses()
    monkeypatch.setattr(host_probe, "_interface_addresses", lambda: {"eth0": "192.0.2.1", "ib0": "198.51.100.1"})
    monkeypatch.setenv("PS_INTERFACE", "ib0")
    assert host_probe.local_addresses() == ["198.51.100.1", "127.0.0.1"]


@pytest.fixture
def plan_job(tmp_path, monkeypatch):
    require_program("kubectl", "kubernetes-client")
    monkeypatch.setenv("KUBECONFIG", os.devnull)

    def plan_job(template, flags=""):
        (tmp_path / "pod.yaml").write_text(template)
        plan = describe_plan(BackendRequest(None, f"--pod-template {tmp_path}/pod.yaml {flags}", 2))
        return json.loads(plan.split("\n---\n")[0])

    return plan_job


def test_pod_template_is_kept_and_flags_override_it(plan_job):
    job = plan_job(TEMPLATE, "--cpu 4 --node-selector pool=gpu")
    validate(job, "1.33", strict=True)
    given, pod = yaml.safe_load(TEMPLATE)["spec"], job["spec"]["template"]["spec"]
    [container] = pod["containers"]
    assert job["spec"]["template"]["metadata"]["labels"] == {"team": "vision", "app.kubernetes.io/name": "ps-run"}
    assert all(pod[key] == given[key] for key in ("serviceAccountName", "tolerations", "volumes"))
    assert all(container[key] == given["containers"][0][key] for key in ("image", "envFrom", "volumeMounts"))
    assert (pod["restartPolicy"], pod["automountServiceAccountToken"], container["args"]) == ("Never", True, [])
    assert pod["nodeSelector"] == {"zone": "a", "pool": "gpu"}
    assert [variable["name"] for variable in container["env"]] == ["A", "PS_SLOT"]
    assert container["resources"] == {"requests": {"memory": "16Gi", "cpu": "4"}, "limits": {"cpu": "4"}}


@pytest.mark.parametrize(
    ("template", "message"),
    [
        (TEMPLATE + "    - {name: other, image: other}\n", "must have one container"),
        (f"{TEMPLATE}---{TEMPLATE}", "exactly one manifest"),
        ("apiVersion: batch/v1\nkind: Job\n", "with kind: Pod"),
    ],
    ids=["sidecar", "two pods", "job"],
)
def test_unusable_pod_template_is_refused(plan_job, template, message):
    with pytest.raises(ConfigError, match=message):
        plan_job(template)
