"""`deploy/kubernetes`: files that fit together, and with releases of Kubernetes; `test_cluster.py` runs them."""

from __future__ import annotations

import json
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from kubernetes_validate import validate

from ps.launch.config_file import ControllerFile, read_file
from ps.launch.engines.base import Asked
from ps.launch.engines.kubernetes import planned
from tests.docs.commands import check_psctl

FOLDER = Path(__file__).resolve().parents[2] / "deploy/kubernetes"
RELEASES = ("1.29", "1.33", "1.37")  # the first has limits for each pod of a Job

Manifest = dict[str, Any]


def documents(path: str) -> list[Manifest]:
    return [one for one in yaml.safe_load_all((FOLDER / path).read_text()) if one]


def merged(one: Any, other: Any) -> Any:
    """As kustomize merges a patch: lists of things with names by these."""
    if isinstance(one, dict) and isinstance(other, dict):
        return {**one, **{key: merged(one[key], value) if key in one else value for key, value in other.items()}}
    if isinstance(one, list) and all(isinstance(item, dict) and "name" in item for item in [*one, *other]):
        found = {item["name"]: item for item in one}
        return list({**found, **{item["name"]: merged(found.get(item["name"], {}), item) for item in other}}.values())
    return other


def base() -> list[Manifest]:
    """What `kustomize build` makes of it, without its defaults."""
    (every,) = documents("base/every-job.yaml")
    made = []
    for path in yaml.safe_load((FOLDER / "base/kustomization.yaml").read_text())["resources"]:
        for one in documents(f"base/{path}"):
            if one["kind"] == "Job":
                one = merged(every, one)
                one["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"] = "ps"
            made.append(one)
    return made


def pods(manifests: list[Manifest]) -> Iterator[tuple[str, Manifest]]:
    """The template of each Job, by its name; those of a JobSet, too."""
    for one in manifests:
        if one["kind"] == "Job":
            yield one["metadata"]["name"], one["spec"]["template"]
        elif one["kind"] == "JobSet":
            for job in one["spec"]["replicatedJobs"]:
                yield f"ps-{job['name']}", job["template"]["spec"]["template"]


def built(folder: str, tmp_path: Path, *components: str) -> list[Manifest]:
    """By kustomize itself."""
    command = next(([name, *rest] for name, *rest in (("kustomize", "build"), ("kubectl", "kustomize"))
                    if shutil.which(name)), None)  # fmt: skip
    if command is None:
        pytest.skip("neither kustomize nor kubectl is installed (conda-forge: kubernetes-client)")
    shutil.copytree(FOLDER, tmp_path / "kubernetes")
    run = tmp_path / "kubernetes/run/kustomization.yaml"
    text = run.read_text()
    assert "# components: [../gpu, ../s3]" in text
    run.write_text(text.replace("# components: [../gpu, ../s3]", f"components: [{', '.join(components)}]"))
    done = subprocess.run([*command, str(tmp_path / "kubernetes" / folder)], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return [one for one in yaml.safe_load_all(done.stdout) if one]


def check_fits(manifests: list[Manifest]) -> None:
    """What refers to something finds it."""
    templates = dict(pods(manifests))
    assert templates.keys() == {"ps-controller", "ps-servers", "ps-workers"}
    labels = [template["metadata"]["labels"] for template in templates.values()]
    for one in manifests:
        spec = one.get("spec", {})
        selector = {"Service": spec.get("selector"), "PodDisruptionBudget": spec.get("selector", {}).get("matchLabels"),
                    "NetworkPolicy": spec.get("podSelector", {}).get("matchLabels")}.get(one["kind"])  # fmt: skip
        if selector is not None:
            assert any(selector.items() <= label.items() for label in labels), one
    for template in templates.values():
        spec = template["spec"]
        (container,) = spec["containers"]
        volumes = {volume["name"] for volume in spec["volumes"]}
        assert {mount["name"] for mount in container["volumeMounts"]} == volumes
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        for probe in ("readinessProbe", "livenessProbe"):
            assert probe not in container or container[probe]["httpGet"]["port"] in ports
        listened = [
            int(flag.rpartition(":")[2]) for flag in container["args"] if flag.startswith(("--http", "--listen"))
        ]
        assert {*listened, *({7070} & {*ports.values()})} == {*ports.values()}


def test_the_files_are_valid_in_three_releases() -> None:
    for release in RELEASES:
        for one in [*base(), *documents("volume.yaml"), *documents("files.yaml")]:
            validate(one, release, strict=True)  # a kind that it does not know raises, too


def test_what_psctl_run_makes_is_valid_in_three_releases() -> None:
    args = "--image registry.example/train:1 --gpus 1 --user 1000 --node-selector pool=gpu"
    for release in RELEASES:
        for one in planned(Asked(None, args, workers=4)).split("---"):
            validate(json.loads(one), release, strict=True)


def test_what_refers_to_something_finds_it() -> None:
    check_fits(base())
    (volume,), (files,) = documents("volume.yaml"), documents("files.yaml")
    for template in [files, *(template for _, template in pods(base()))]:
        claims = [one["persistentVolumeClaim"]["claimName"] for one in template["spec"]["volumes"]
                  if "persistentVolumeClaim" in one]  # fmt: skip
        assert claims == [volume["metadata"]["name"]]


def test_psctl_takes_the_arguments_of_every_container() -> None:
    kustomization = yaml.safe_load((FOLDER / "run/kustomization.yaml").read_text())
    (generated,) = kustomization["configMapGenerator"]
    numbers = dict(literal.split("=") for literal in generated["literals"])
    for name, template in pods(base()):
        (container,) = template["spec"]["containers"]
        words = " ".join(container["args"])
        for variable in container["env"]:
            reference = variable.get("valueFrom", {}).get("configMapKeyRef")
            found = numbers[reference["key"]] if reference else "192.0.2.1"
            words = words.replace(f"$({variable['name']})", found)
        assert "$" not in words, name
        check_psctl(words.split())
    read_file(str(FOLDER / "run/run.toml"), ControllerFile)


def test_pods_meet_the_restricted_standard() -> None:
    for _, template in pods(base()):
        pod = template["spec"]
        (container,) = pod["containers"]
        assert pod["securityContext"]["runAsNonRoot"] and pod["securityContext"]["seccompProfile"]
        own = {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True, "capabilities": {"drop": ["ALL"]}}
        assert container["securityContext"] == own
        assert container["resources"]["requests"] and container["resources"]["limits"]


@pytest.mark.parametrize("components", [(), ("../gpu", "../s3")])
@pytest.mark.parametrize("folder", ["run", "jobset"])
def test_kustomize_builds_what_fits(tmp_path: Path, folder: str, components: tuple[str, ...]) -> None:
    made = built(folder, tmp_path, *components)
    check_fits(made)
    for release in RELEASES:
        for one in made:
            if one["kind"] != "JobSet":
                validate(one, release, strict=True)
                continue
            for job in one["spec"]["replicatedJobs"]:  # the rest has no schema here
                whole = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": job["name"]}, **job["template"]}
                validate(whole, release, strict=True)


def test_the_numbers_of_a_run_stand_in_one_place(tmp_path: Path) -> None:
    made = {(one["kind"], one["metadata"]["name"]): one for one in built("run", tmp_path)}
    data = made["ConfigMap", "ps-run"]["data"]
    servers, workers = made["Job", "ps-servers"]["spec"], made["Job", "ps-workers"]["spec"]
    assert workers["completions"] == workers["parallelism"] == int(data["workers"])
    copies = tomllib.loads(data["run.toml"])["replicas"]
    assert servers["completions"] == servers["parallelism"] == int(data["servers"]) * copies
    assert made["PodDisruptionBudget", "ps-servers"]["spec"]["minAvailable"] == servers["completions"] - 1
