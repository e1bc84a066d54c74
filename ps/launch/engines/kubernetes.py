"""The Kubernetes backend: an Indexed Job with one pod per worker, managed through `kubectl`."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from uuid import uuid4

from ps.errors import ConfigError
from ps.launch.engines.base import BackendRequest, parse_engine_args
from ps.launch.engines.stdio_tunnel_server import TunnelServer

FLAG = "--on kubernetes"
START_S = 300.0  # allows time to pull an image or add a node
KUBECTL_TIMEOUT_S = 30.0
PENDING_NOTICE_S = 10.0  # delay before reporting why pods are pending
GRACE_S = 5  # short, because a pod's processes exit when its tunnel closes
JOB_TTL_S = 600  # TTL of a finished Job that the launcher did not delete
FATAL_REASONS = frozenset(
    {"ErrImagePull", "ImagePullBackOff", "InvalidImageName", "CreateContainerError", "RunContainerError"}
)
LABELS = {"app.kubernetes.io/name": "ps-run"}  # differs from deploy/kubernetes, whose policies must not apply
CRASH_LOOP = "CrashLoopBackOff"  # the container has crashed at least twice


def describe_plan(request: BackendRequest) -> str:
    """Return the manifests that `--dry-run` prints. Raise ConfigError if `--engine-args` is invalid."""
    manifests = (
        _job_manifest("ps-run", request.workers, _parse_flags(request)),
        _secret_manifest("ps-run", "<Job UID>", "<tunnel credentials>"),
    )
    return "\n---\n".join(json.dumps(manifest, indent=2) for manifest in manifests)  # JSON is valid YAML


def _parse_flags(request: BackendRequest) -> dict[str, Any]:
    defaults = {
        "image": "",
        "namespace": "",
        "cpu": "1",
        "memory": "2Gi",
        "gpus": 0,
        "user": 0,
        "node-selector": list[str](),
    }
    flags = parse_engine_args(request.args, defaults)
    if not flags["image"]:
        raise ConfigError("--engine-args: --image is required. Use an image that contains ps and your script.")
    return flags


def _job_manifest(name: str, workers: int, flags: dict[str, Any]) -> dict[str, Any]:
    resources = {"cpu": flags["cpu"], "memory": flags["memory"]}
    if flags["gpus"]:
        resources["nvidia.com/gpu"] = str(flags["gpus"])
    container = {
        "name": "ps",
        "image": flags["image"],
        "command": ["python", "-P", "-m", "ps.launch.engines.stdio_tunnel_agent"],
        "env": [{"name": "PS_SLOT", "valueFrom": {"secretKeyRef": {"name": name, "key": "slot"}}}],
        "resources": {"requests": resources, "limits": {key: resources[key] for key in resources if key != "cpu"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "terminationMessagePolicy": "FallbackToLogsOnError",  # puts the log tail in the pod status
    }
    pod: dict[str, Any] = {"restartPolicy": "OnFailure", "terminationGracePeriodSeconds": GRACE_S}
    pod["containers"] = [container]
    pod |= {"automountServiceAccountToken": False, "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}}}
    if flags["user"]:
        pod["securityContext"] |= {"runAsNonRoot": True, "runAsUser": flags["user"]}
    if flags["node-selector"]:
        pod["nodeSelector"] = dict(selector.partition("=")[::2] for selector in flags["node-selector"])
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name, "labels": LABELS},
        "spec": {
            "completionMode": "Indexed",
            "completions": workers,
            "parallelism": workers,
            "ttlSecondsAfterFinished": JOB_TTL_S,
            "template": {"metadata": {"labels": LABELS}, "spec": pod},
        },
    }


def _secret_manifest(name: str, uid: str, credentials: str) -> dict[str, Any]:
    """Build the Secret that holds the pods' tunnel credentials. It is deleted together with its Job."""
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": uid}
    metadata = {"name": name, "labels": LABELS, "ownerReferences": [owner]}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"slot": credentials}}


def _pod_problem(pod: dict[str, Any]) -> tuple[str, bool]:
    """Return why a pod is not running ("" if nothing is wrong) and whether the problem is permanent."""
    for status in pod["status"].get("containerStatuses", ()):
        waiting = status["state"].get("waiting", {})
        if (reason := waiting.get("reason")) == CRASH_LOOP:
            message = status.get("lastState", {}).get("terminated", {}).get("message", "").strip() or "container exited"
            return message.splitlines()[-1], True
        if reason in FATAL_REASONS:
            return f"{reason}: {waiting.get('message', status['image'])}", True
    for condition in pod["status"].get("conditions", ()):
        if condition["type"] == "PodScheduled" and condition["status"] == "False":
            return condition.get("message", "no node has enough capacity").partition(". ")[0], False
    return "", False


@contextmanager
def _exit_on_sigterm() -> Iterator[None]:
    """Convert SIGTERM into SystemExit during startup, so that cleanup runs and the Job is deleted."""
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


class Kubernetes:
    """A backend that runs processes in the pods of a Kubernetes Job.

    Accepts these `--engine-args`: --image, --namespace, --user, --node-selector NAME=VALUE, and the per-pod resources
    --cpu, --memory and --gpus.
    """

    def __init__(self, request: BackendRequest) -> None:
        flags = _parse_flags(request)
        self._kubectl = ["kubectl", *([f"--namespace={flags['namespace']}"] if flags["namespace"] else [])]
        self._name = f"ps-{uuid4().hex[:8]}"
        self._workers = request.workers
        self._started_at, self._logged_reason = time.monotonic(), ""
        self._tunnel = TunnelServer()
        with _exit_on_sigterm():
            try:
                job = json.dumps(_job_manifest(self._name, request.workers, flags))
                created = json.loads(self._run_kubectl("create", "-f", "-", "-o", "json", stdin=job))
                secret = _secret_manifest(self._name, created["metadata"]["uid"], self._tunnel.credentials)
                self._run_kubectl("create", "-f", "-", stdin=json.dumps(secret))  # the pods cannot start without it
                self.hosts = self._tunnel.wait(request.workers, FLAG, self._startup_error, START_S + KUBECTL_TIMEOUT_S)
            except BaseException:
                self.close()
                raise

    def _startup_error(self) -> str:
        """Return why the pods failed to start, or "" while they still may. Logs why they are pending."""
        reason, permanent = "", False
        with suppress(ConfigError, ValueError):
            pods = self._list_resources("pods", f"--selector=job-name={self._name}")
            states = [_pod_problem(pod) for pod in pods]
            if len(pods) < self._workers:
                states.append(self._creation_problem())
            reason, permanent = max(states, key=lambda state: (state[1], state[0]))
        reason, waited_s = " ".join(reason.split()), time.monotonic() - self._started_at
        if permanent or waited_s > START_S:
            return reason
        if reason != self._logged_reason and waited_s > PENDING_NOTICE_S:
            self._logged_reason = reason
            print(f"ps: {FLAG}: Pods are pending: {reason}", file=sys.stderr, flush=True)
        return ""

    def _creation_problem(self) -> tuple[str, bool]:
        """Return why the cluster refuses to create pods and whether that is permanent. An exceeded quota is not."""
        selector = f"--field-selector=involvedObject.name={self._name},reason=FailedCreate"
        last = "".join([event.get("message", "") for event in self._list_resources("events", selector)][-1:])
        _, forbidden, reason = last.partition(" is forbidden: ")
        return reason or last, bool(forbidden) and "exceeded quota" not in reason

    def _list_resources(self, kind: str, selector: str) -> list[dict[str, Any]]:
        """List resources with `kubectl get`. Raise ConfigError if it fails, or ValueError if it prints invalid JSON."""
        items: list[dict[str, Any]] = json.loads(self._run_kubectl("get", kind, selector, "-o", "json"))["items"]
        return items

    def _run_kubectl(self, *args: str, stdin: str = "") -> str:
        """Run kubectl and return its stdout. Raise ConfigError if it fails."""
        try:
            result = subprocess.run(
                [*self._kubectl, *args],
                input=stdin,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=KUBECTL_TIMEOUT_S,
            )
        except FileNotFoundError:
            raise ConfigError(f"{FLAG}: Command kubectl not found. Install it on this machine.") from None
        except subprocess.TimeoutExpired:
            raise ConfigError(f"{FLAG}: The cluster did not respond within {KUBECTL_TIMEOUT_S:g} s.") from None
        if result.returncode:
            raise ConfigError(f"{FLAG}: {(result.stderr.strip().splitlines() or ['kubectl failed'])[-1]}")
        return result.stdout

    def command(self, host: str) -> list[str]:
        return self._tunnel.command(host)

    def address(self, host: str) -> str:
        """Return a pod's current address, which changes when the Job replaces the pod."""
        return self._tunnel.address(host)

    def close(self) -> None:
        self._tunnel.close()
        with suppress(ConfigError):
            self._run_kubectl("delete", "job", self._name, "--wait=false")
