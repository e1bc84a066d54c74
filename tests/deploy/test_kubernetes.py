"""Static checks of the manifests in deploy/kubernetes. `test_cluster.py` runs them on a real cluster."""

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

from ps.launch.config_file import ControllerFile, read_config_file
from ps.launch.engines.base import BackendRequest
from ps.launch.engines.kubernetes import describe_plan
from tests.docs.commands import check_psctl

FOLDER = Path(__file__).resolve().parents[2] / "deploy/kubernetes"
RELEASES = ("1.29", "1.33", "1.37")  # 1.29 is the first release with backoffLimitPerIndex

Manifest = dict[str, Any]


def documents(path: str) -> list[Manifest]:
    return [manifest for manifest in yaml.safe_load_all((FOLDER / path).read_text()) if manifest]


def merge(original: Any, patch: Any) -> Any:
    """Apply a patch as kustomize does, merging lists of named items by name."""
    if isinstance(original, dict) and isinstance(patch, dict):
        return {
            **original,
            **{key: merge(original[key], value) if key in original else value for key, value in patch.items()},
        }
    if isinstance(original, list) and all(isinstance(item, dict) and "name" in item for item in [*original, *patch]):
        by_name = {item["name"]: item for item in original}
        return list(
            {**by_name, **{item["name"]: merge(by_name.get(item["name"], {}), item) for item in patch}}.values()
        )
    return patch


def base() -> list[Manifest]:
    """Approximate `kustomize build` of the base folder without running kustomize."""
    (common,) = documents("base/every-job.yaml")
    manifests = []
    for path in yaml.safe_load((FOLDER / "base/kustomization.yaml").read_text())["resources"]:
        for manifest in documents(f"base/{path}"):
            if manifest["kind"] == "Job":
                manifest = merge(common, manifest)
                manifest["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"] = "ps"
            manifests.append(manifest)
    return manifests


def pods(manifests: list[Manifest]) -> Iterator[tuple[str, Manifest]]:
    """Yield the name and pod template of each Job, including those inside a JobSet."""
    for manifest in manifests:
        if manifest["kind"] == "Job":
            yield manifest["metadata"]["name"], manifest["spec"]["template"]
        elif manifest["kind"] == "JobSet":
            for job in manifest["spec"]["replicatedJobs"]:
                yield f"ps-{job['name']}", job["template"]["spec"]["template"]


def kustomize_build(folder: str, tmp_path: Path, *components: str) -> list[Manifest]:
    """Build an overlay with the real kustomize, or skip the test if it is not installed."""
    command = next(([name, *rest] for name, *rest in (("kustomize", "build"), ("kubectl", "kustomize"))
                    if shutil.which(name)), None)  # fmt: skip
    if command is None:
        pytest.skip("neither kustomize nor kubectl is installed (conda-forge: kubernetes-client)")
    shutil.copytree(FOLDER, tmp_path / "kubernetes")
    run = tmp_path / "kubernetes/run/kustomization.yaml"
    text = run.read_text()
    assert "# components: [../gpu, ../s3]" in text
    run.write_text(text.replace("# components: [../gpu, ../s3]", f"components: [{', '.join(components)}]"))
    result = subprocess.run(
        [*command, str(tmp_path / "kubernetes" / folder)], capture_output=True, text=True, timeout=60
    )
    assert result.returncode == 0, result.stderr
    return [manifest for manifest in yaml.safe_load_all(result.stdout) if manifest]


def check_references(manifests: list[Manifest]) -> None:
    """Assert that all selectors, volume mounts and port references resolve."""
    templates = dict(pods(manifests))
    assert templates.keys() == {"ps-controller", "ps-servers", "ps-workers"}
    labels = [template["metadata"]["labels"] for template in templates.values()]
    for manifest in manifests:
        spec = manifest.get("spec", {})
        selector = {"Service": spec.get("selector"), "PodDisruptionBudget": spec.get("selector", {}).get("matchLabels"),
                    "NetworkPolicy": spec.get("podSelector", {}).get("matchLabels")}.get(manifest["kind"])  # fmt: skip
        if selector is not None:
            assert any(selector.items() <= label.items() for label in labels), manifest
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


def test_manifests_are_valid_in_supported_releases() -> None:
    for release in RELEASES:
        for manifest in [*base(), *documents("volume.yaml"), *documents("files.yaml")]:
            validate(manifest, release, strict=True)  # also raises for unknown kinds


def test_generated_manifests_are_valid_in_supported_releases() -> None:
    args = "--image registry.example/train:1 --gpus 1 --user 1000 --node-selector pool=gpu"
    for release in RELEASES:
        for manifest in describe_plan(BackendRequest(None, args, workers=4)).split("---"):
            validate(json.loads(manifest), release, strict=True)


def test_references_resolve() -> None:
    check_references(base())
    (volume,), (files,) = documents("volume.yaml"), documents("files.yaml")
    for template in [files, *(template for _, template in pods(base()))]:
        claims = [source["persistentVolumeClaim"]["claimName"] for source in template["spec"]["volumes"]
                  if "persistentVolumeClaim" in source]  # fmt: skip
        assert claims == [volume["metadata"]["name"]]


def test_container_arguments_are_valid() -> None:
    kustomization = yaml.safe_load((FOLDER / "run/kustomization.yaml").read_text())
    (generated,) = kustomization["configMapGenerator"]
    numbers = dict(literal.split("=") for literal in generated["literals"])
    for name, template in pods(base()):
        (container,) = template["spec"]["containers"]
        args = " ".join(container["args"])
        for variable in container["env"]:
            reference = variable.get("valueFrom", {}).get("configMapKeyRef")
            value = numbers[reference["key"]] if reference else "192.0.2.1"
            args = args.replace(f"$({variable['name']})", value)
        assert "$" not in args, name
        check_psctl(args.split())
    read_config_file(str(FOLDER / "run/run.toml"), ControllerFile)


def test_pods_meet_the_restricted_standard() -> None:
    for _, template in pods(base()):
        pod = template["spec"]
        (container,) = pod["containers"]
        assert pod["securityContext"]["runAsNonRoot"] and pod["securityContext"]["seccompProfile"]
        expected = {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert container["securityContext"] == expected
        assert container["resources"]["requests"] and container["resources"]["limits"]


@pytest.mark.parametrize("components", [(), ("../gpu", "../s3")])
@pytest.mark.parametrize("folder", ["run", "jobset"])
def test_kustomize_output_is_valid_and_consistent(tmp_path: Path, folder: str, components: tuple[str, ...]) -> None:
    manifests = kustomize_build(folder, tmp_path, *components)
    check_references(manifests)
    for release in RELEASES:
        for manifest in manifests:
            if manifest["kind"] != "JobSet":
                validate(manifest, release, strict=True)
                continue
            for job in manifest["spec"]["replicatedJobs"]:  # no schema is available for the JobSet itself
                standalone = {
                    "apiVersion": "batch/v1",
                    "kind": "Job",
                    "metadata": {"name": job["name"]},
                    **job["template"],
                }
                validate(standalone, release, strict=True)


def test_pod_counts_follow_config_map(tmp_path: Path) -> None:
    manifests = {
        (manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in kustomize_build("run", tmp_path)
    }
    data = manifests["ConfigMap", "ps-run"]["data"]
    servers, workers = manifests["Job", "ps-servers"]["spec"], manifests["Job", "ps-workers"]["spec"]
    assert workers["completions"] == workers["parallelism"] == int(data["workers"])
    replicas = tomllib.loads(data["run.toml"])["replicas"]
    assert servers["completions"] == servers["parallelism"] == int(data["servers"]) * replicas
    assert manifests["PodDisruptionBudget", "ps-servers"]["spec"]["minAvailable"] == servers["completions"] - 1


@pytest.mark.parametrize(("folder", "label"), [("run", "controller-uid"), ("jobset", "jobset-uid")])
def test_launch_id_outlives_restarts(tmp_path: Path, folder: str, label: str) -> None:
    (container,) = dict(pods(kustomize_build(folder, tmp_path)))["ps-controller"]["spec"]["containers"]
    values: dict[str, str] = {}
    for variable in container["env"]:  # $(NAME) refers only to earlier variables
        text = variable.get("value") or str(variable["valueFrom"])
        values[variable["name"]] = text.replace("$(JOB)", values.get("JOB", ""))
    assert label in values["PS_LAUNCH_ID"]


def test_run_leaves_the_optimizer_to_the_script() -> None:
    assert "optimizer" not in tomllib.loads((FOLDER / "run/run.toml").read_text())
