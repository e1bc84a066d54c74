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
from ps.launch.engines.kubernetes_pod_template import build_pod_spec
from ps.launch.engines.stdio_tunnel_server import TunnelServer

FLAG = "--on kubernetes"
START_S = 300.0  # default of --start-timeout; allows time to pull an image or add a node
KUBECTL_TIMEOUT_S = 30.0
PENDING_NOTICE_S = 10.0  # delay before reporting why pods are pending
GRACE_S = 5  # short, because a pod's processes exit when its tunnel closes
JOB_TTL_S = 600  # TTL of a finished Job that the launcher did not delete
RETRIES_PER_POD = 6  # for failures other than evictions
# Failed image pulls are not listed: the kubelet retries them, and a registry's rate limit or outage passes.
FATAL_REASONS = frozenset({"InvalidImageName", "ErrImageNeverPull", "CreateContainerError", "RunContainerError"})
STARTING_REASONS = (None, "ContainerCreating", "PodInitializing")
FAILURE_COUNT = "batch.kubernetes.io/job-index-failure-count"  # annotation: how many pods have failed before this one
LABELS = {"app.kubernetes.io/name": "ps-run"}  # differs from deploy/kubernetes, whose policies must not apply
CRASH_LOOP = "CrashLoopBackOff"  # a sidecar has crashed at least twice


def describe_plan(request: BackendRequest) -> str:
    """Return the manifests that `--dry-run` prints. Raise ConfigError if `--engine-args` is invalid."""
    flags = _parse_flags(request)
    manifests = (
        _job_manifest("ps-run", request.workers, flags, _read_template(flags["pod-template"])),
        _secret_manifest("ps-run", "<Job UID>", "<tunnel credentials>"),
    )
    return "\n---\n".join(json.dumps(manifest, indent=2) for manifest in manifests)  # JSON is valid YAML


def _parse_flags(request: BackendRequest) -> dict[str, Any]:
    defaults = {
        "image": "",
        "pod-template": "",
        "namespace": "",
        "cpu": "",
        "memory": "",
        "gpus": 0,
        "user": 0,
        "node-selector": list[str](),
        "start-timeout": START_S,
    }
    flags = parse_engine_args(request.args, defaults)
    if not 0 < flags["start-timeout"] < float("inf"):
        raise ConfigError(f"--engine-args: --start-timeout: expected positive seconds, got {flags['start-timeout']:g}")
    return flags


def _read_template(path: str) -> dict[str, Any]:
    """Return the Pod manifest in a file, or an empty one without a path. Raise ConfigError if it is invalid."""
    if not path:
        return {}
    # An empty local patch makes kubectl convert YAML to JSON without contacting the cluster.
    text = _run_kubectl(["kubectl", "patch", "--local", f"--filename={path}", "--type=merge", "-p", "{}", "-o", "json"])
    with suppress(ValueError):  # several manifests
        pod: dict[str, Any] = json.loads(text)
        if pod["kind"] == "Pod":
            return pod
    raise ConfigError(f"--pod-template: {path} must contain exactly one manifest, with kind: Pod.")


def _job_manifest(name: str, workers: int, flags: dict[str, Any], template: dict[str, Any]) -> dict[str, Any]:
    given = template.get("metadata") or {}
    metadata = {"labels": (given.get("labels") or {}) | LABELS, "annotations": given.get("annotations") or {}}
    evicted = {"type": "DisruptionTarget", "status": "True"}
    pod = build_pod_spec(template.get("spec") or {}, flags, name, GRACE_S)
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name, "labels": metadata["labels"]},  # queueing systems read the Job's labels
        "spec": {
            "completionMode": "Indexed",
            "completions": workers,
            "parallelism": workers,
            "backoffLimitPerIndex": RETRIES_PER_POD,
            "podFailurePolicy": {"rules": [{"action": "Ignore", "onPodConditions": [evicted]}]},
            "ttlSecondsAfterFinished": JOB_TTL_S,
            "template": {"metadata": metadata, "spec": pod},
        },
    }


def _secret_manifest(name: str, uid: str, credentials: str) -> dict[str, Any]:
    """Build the Secret that holds the pods' tunnel credentials. It is deleted together with its Job."""
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": uid}
    metadata = {"name": name, "labels": LABELS, "ownerReferences": [owner]}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"slot": credentials}}


def _pod_problem(pod: dict[str, Any]) -> tuple[str, bool]:
    """Return why a pod is not running ("" if nothing is wrong) and whether the problem is permanent."""
    statuses = [*pod["status"].get("initContainerStatuses", ()), *pod["status"].get("containerStatuses", ())]
    is_retry = pod.get("metadata", {}).get("annotations", {}).get(FAILURE_COUNT, "0") != "0"
    for status in statuses:
        waiting, ended = status["state"].get("waiting", {}), status["state"].get("terminated", {})
        if (reason := waiting.get("reason")) == CRASH_LOOP:
            return _last_log_line(status.get("lastState", {}).get("terminated", {})), True
        if ended.get("exitCode"):
            return _last_log_line(ended), is_retry
        if reason not in STARTING_REASONS:
            return f"{reason}: {waiting.get('message', status['image'])}", reason in FATAL_REASONS
    for condition in pod["status"].get("conditions", ()):
        if condition["type"] == "PodScheduled" and condition["status"] == "False":
            return condition.get("message", "no node has enough capacity").partition(". ")[0], False
    return "", False


def _last_log_line(terminated: dict[str, Any]) -> str:
    message: str = terminated.get("message", "").strip() or "container exited"
    return message.splitlines()[-1]


def _run_kubectl(command: list[str], stdin: str = "") -> str:
    """Run a kubectl command and return its stdout. Raise ConfigError if it fails."""
    try:
        result = subprocess.run(
            command, input=stdin, capture_output=True, text=True, errors="replace", timeout=KUBECTL_TIMEOUT_S
        )
    except FileNotFoundError:
        raise ConfigError(f"{FLAG}: Command kubectl not found. Install it on this machine.") from None
    except subprocess.TimeoutExpired:
        raise ConfigError(f"{FLAG}: The cluster did not respond within {KUBECTL_TIMEOUT_S:g} s.") from None
    if result.returncode:
        raise ConfigError(f"{FLAG}: {(result.stderr.strip().splitlines() or ['kubectl failed'])[-1]}")
    return result.stdout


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

    Accepts these `--engine-args`: --image, --pod-template FILE, --namespace, --user, --node-selector NAME=VALUE,
    --start-timeout, and the per-pod resources --cpu, --memory and --gpus.
    """

    def __init__(self, request: BackendRequest) -> None:
        flags = _parse_flags(request)
        template = _read_template(flags["pod-template"])
        namespace = flags["namespace"] or (template.get("metadata") or {}).get("namespace")
        self._kubectl = ["kubectl", *([f"--namespace={namespace}"] if namespace else [])]
        self._name = f"ps-{uuid4().hex[:8]}"
        job = json.dumps(_job_manifest(self._name, request.workers, flags, template))
        self._workers, self._timeout_s = request.workers, flags["start-timeout"]
        self._started_at, self._logged_reason = time.monotonic(), ""
        self._tunnel = TunnelServer()
        with _exit_on_sigterm():
            try:
                created = json.loads(self._call("create", "-f", "-", "-o", "json", stdin=job))
                secret = _secret_manifest(self._name, created["metadata"]["uid"], self._tunnel.credentials)
                self._call("create", "-f", "-", stdin=json.dumps(secret))  # the pods cannot start without it
                wait_s = self._timeout_s + KUBECTL_TIMEOUT_S
                self.hosts = self._tunnel.wait(request.workers, FLAG, self._startup_error, wait_s)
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
        if permanent or waited_s > self._timeout_s:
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
        items: list[dict[str, Any]] = json.loads(self._call("get", kind, selector, "-o", "json"))["items"]
        return items

    def _call(self, *args: str, stdin: str = "") -> str:
        return _run_kubectl([*self._kubectl, *args], stdin)

    def command(self, host: str) -> list[str]:
        return self._tunnel.command(host)

    def address(self, host: str) -> str:
        """Return a pod's current address, which changes when the Job replaces the pod."""
        return self._tunnel.address(host)

    def close(self) -> None:
        self._tunnel.close()
        with suppress(ConfigError):
            self._call("delete", "job", self._name, "--wait=false")
