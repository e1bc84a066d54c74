"""A cluster of Kubernetes: an Indexed Job with a pod for each worker, made and removed by `kubectl`."""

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
from ps.launch.engines.base import Asked, flags_of
from ps.launch.engines.tunnel_server import Slots

FLAG = "--on kubernetes"
START_S = 300.0  # for an image to be fetched, or a node to be added
CALL_S = 30.0
TELL_S = 10.0  # after so long a line says what the pods wait for
GRACE_S = 5  # what runs in a pod ends with its connection
KEEP_S = 600  # a Job that nobody has removed is removed so long after its end
NEVER = frozenset({"ErrImagePull", "ImagePullBackOff", "InvalidImageName", "CreateContainerError", "RunContainerError"})
LABELS = {"app.kubernetes.io/name": "ps-run"}  # deploy/kubernetes has others: its rules are not for these pods
FAILS = "CrashLoopBackOff"  # it has, twice


def planned(asked: Asked) -> str:
    """The manifests that would be applied. Raises: ConfigError."""
    made = _job("ps-run", asked.workers, _flags(asked)), _secret("ps-run", "of the Job", "how the pods reach this run")
    return "\n---\n".join(json.dumps(one, indent=2) for one in made)  # YAML is a superset


def _flags(asked: Asked) -> dict[str, Any]:
    known = {
        "image": "",
        "namespace": "",
        "cpu": "1",
        "memory": "2Gi",
        "gpus": 0,
        "user": 0,
        "node-selector": list[str](),
    }
    given = flags_of(asked.args, known)
    if not given["image"]:
        raise ConfigError("--engine-args: expected --image, which has ps and your script, got none")
    return given


def _job(name: str, workers: int, given: dict[str, Any]) -> dict[str, Any]:
    needs = {"cpu": given["cpu"], "memory": given["memory"]}
    if given["gpus"]:
        needs["nvidia.com/gpu"] = str(given["gpus"])
    container = {
        "name": "ps",
        "image": given["image"],
        "command": ["python", "-P", "-m", "ps.launch.engines.tunnel_agent"],
        "env": [{"name": "PS_SLOT", "valueFrom": {"secretKeyRef": {"name": name, "key": "slot"}}}],
        "resources": {"requests": needs, "limits": {key: needs[key] for key in needs if key != "cpu"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "terminationMessagePolicy": "FallbackToLogsOnError",  # its last words are in the state of the pod
    }
    pod: dict[str, Any] = {"restartPolicy": "OnFailure", "terminationGracePeriodSeconds": GRACE_S}
    pod["containers"] = [container]
    pod |= {"automountServiceAccountToken": False, "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}}}
    if given["user"]:
        pod["securityContext"] |= {"runAsNonRoot": True, "runAsUser": given["user"]}
    if given["node-selector"]:
        pod["nodeSelector"] = dict(one.partition("=")[::2] for one in given["node-selector"])
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name, "labels": LABELS},
        "spec": {
            "completionMode": "Indexed",
            "completions": workers,
            "parallelism": workers,
            "ttlSecondsAfterFinished": KEEP_S,
            "template": {"metadata": {"labels": LABELS}, "spec": pod},
        },
    }


def _secret(name: str, uid: str, told: str) -> dict[str, Any]:
    """What the pods have to know. It goes with its Job."""
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": uid}
    metadata = {"name": name, "labels": LABELS, "ownerReferences": [owner]}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"slot": told}}


def _state(pod: dict[str, Any]) -> tuple[str, bool]:
    """Why a pod does not run, and whether it never will; an empty text where it does, or will soon."""
    for status in pod["status"].get("containerStatuses", ()):
        waiting = status["state"].get("waiting", {})
        if (reason := waiting.get("reason")) == FAILS:
            said = status.get("lastState", {}).get("terminated", {}).get("message", "").strip() or "it has ended"
            return said.splitlines()[-1], True
        if reason in NEVER:
            return f"{reason}: {waiting.get('message', status['image'])}", True
    for condition in pod["status"].get("conditions", ()):
        if condition["type"] == "PodScheduled" and condition["status"] == "False":
            return condition.get("message", "no node has room").partition(". ")[0], False
    return "", False


@contextmanager
def _exiting_at_sigterm() -> Iterator[None]:
    """Before the run has begun nobody else takes it, and the Job would stay."""
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


class Kubernetes:
    """args: --image, --namespace, --cpu, --memory and --gpus of each pod, --user, --node-selector NAME=VALUE."""

    def __init__(self, asked: Asked) -> None:
        given = _flags(asked)
        self._kubectl = ["kubectl", *([f"--namespace={given['namespace']}"] if given["namespace"] else [])]
        self._name = f"ps-{uuid4().hex[:8]}"
        self._workers = asked.workers
        self._began, self._told = time.monotonic(), ""
        self._slots = Slots()
        with _exiting_at_sigterm():
            try:
                job = json.dumps(_job(self._name, asked.workers, given))
                made = json.loads(self._call("create", "-f", "-", "-o", "json", given=job))
                secret = _secret(self._name, made["metadata"]["uid"], self._slots.told)
                self._call("create", "-f", "-", given=json.dumps(secret))  # pods wait for it
                self.hosts = self._slots.wait(asked.workers, FLAG, self._why_not, START_S + CALL_S)
            except BaseException:
                self.close()
                raise

    def _why_not(self) -> str:
        """Why pods do not come, once there is no hope. Until then it is empty, and a line says what they wait for."""
        why, never = "", False
        with suppress(ConfigError, ValueError):
            pods = self._found("pods", f"--selector=job-name={self._name}")
            states = [_state(pod) for pod in pods]
            if len(pods) < self._workers:
                states.append(self._refused())
            why, never = max(states, key=lambda state: (state[1], state[0]))
        why, waited_s = " ".join(why.split()), time.monotonic() - self._began
        if never or waited_s > START_S:
            return why
        if why != self._told and waited_s > TELL_S:
            self._told = why
            print(f"ps: {FLAG}: pods wait: {why}", file=sys.stderr, flush=True)
        return ""

    def _refused(self) -> tuple[str, bool]:
        """As `_state`, where the cluster makes no pods: a quota may have room again, a rule stays."""
        selector = f"--field-selector=involvedObject.name={self._name},reason=FailedCreate"
        last = "".join([event.get("message", "") for event in self._found("events", selector)][-1:])
        _, forbidden, why = last.partition(" is forbidden: ")
        return why or last, bool(forbidden) and "exceeded quota" not in why

    def _found(self, kind: str, selector: str) -> list[dict[str, Any]]:
        """Raises: ConfigError, ValueError."""
        items: list[dict[str, Any]] = json.loads(self._call("get", kind, selector, "-o", "json"))["items"]
        return items

    def _call(self, *words: str, given: str = "") -> str:
        """What kubectl says. Raises: ConfigError."""
        try:
            done = subprocess.run(
                [*self._kubectl, *words], input=given, capture_output=True, text=True, errors="replace", timeout=CALL_S
            )
        except FileNotFoundError:
            raise ConfigError(f"{FLAG}: expected the command kubectl on this machine, got none; install it") from None
        except subprocess.TimeoutExpired:
            raise ConfigError(f"{FLAG}: expected an answer of the cluster within {CALL_S:g} s, got none") from None
        if done.returncode:
            raise ConfigError(f"{FLAG}: {(done.stderr.strip().splitlines() or ['kubectl has failed'])[-1]}")
        return done.stdout

    def command(self, host: str) -> list[str]:
        return self._slots.command(host)

    def address(self, host: str) -> str:
        """Another one, once the Job has replaced its pod."""
        return self._slots.address(host)

    def close(self) -> None:
        self._slots.close()
        with suppress(ConfigError):
            self._call("delete", "job", self._name, "--wait=false")
