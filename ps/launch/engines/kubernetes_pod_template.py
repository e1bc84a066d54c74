"""The pod of `--on kubernetes`: the user's `--pod-template`, completed with defaults and the tunnel agent."""

from __future__ import annotations

from typing import Any

from ps.errors import ConfigError

Manifest = dict[str, Any]

AGENT_COMMAND = ("python", "-P", "-m", "ps.launch.engines.stdio_tunnel_agent")
DEFAULT_RESOURCES = {"cpu": "1", "memory": "2Gi"}


def build_pod_spec(template: Manifest, flags: dict[str, Any], secret: str, grace_s: int) -> Manifest:
    """Return the pod spec. Flags override the template, which overrides the defaults.

    Args:
        template: The `spec` of the user's Pod manifest, or an empty dict.
        secret: Name of the Secret with the tunnel credentials.

    Raises:
        ConfigError: There is no image, or the template has several containers.
    """
    container, *others = template.get("containers") or [{}]
    if others:  # a pod is replaced only after all its regular containers have ended
        raise ConfigError(
            "--pod-template: The pod must have one container. Move sidecars to initContainers, with "
            "restartPolicy: Always."
        )
    defaults = {
        "terminationGracePeriodSeconds": grace_s,
        "automountServiceAccountToken": "serviceAccountName" in template,
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
    }
    overrides: Manifest = {"containers": [_build_container(container, flags, secret)]}
    overrides["restartPolicy"] = "Never"  # required by the Job's pod failure policy
    if flags["user"]:
        overrides["securityContext"] = {"runAsNonRoot": True, "runAsUser": flags["user"]}
    if flags["node-selector"]:
        overrides["nodeSelector"] = dict(selector.partition("=")[::2] for selector in flags["node-selector"])
    return _merge(_merge(defaults, template), overrides)


def _build_container(template: Manifest, flags: dict[str, Any], secret: str) -> Manifest:
    if not (image := flags["image"] or template.get("image")):
        raise ConfigError("--engine-args: --image is required. Use an image that contains ps and your script.")
    defaults = {
        "name": "ps",
        "terminationMessagePolicy": "FallbackToLogsOnError",  # puts the log tail in the pod status
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    credentials = {"name": "PS_SLOT", "valueFrom": {"secretKeyRef": {"name": secret, "key": "slot"}}}
    overrides = {
        "image": image,
        "command": list(AGENT_COMMAND),
        "args": [],
        "env": [*(template.get("env") or ()), credentials],
        "resources": _build_resources(template.get("resources") or {}, flags),
    }
    # The template's security context is taken whole: Kubernetes refuses `privileged` together with the defaults.
    return defaults | template | overrides


def _build_resources(template: Manifest, flags: dict[str, Any]) -> Manifest:
    requests, limits = template.get("requests") or {}, template.get("limits") or {}
    amounts = {name: amount for name, amount in DEFAULT_RESOURCES.items() if name not in requests | limits}
    for flag, name in (("cpu", "cpu"), ("memory", "memory"), ("gpus", "nvidia.com/gpu")):
        if flags[flag]:
            amounts[name] = str(flags[flag])
    new_limits = {name: amount for name, amount in amounts.items() if name != "cpu" or name in limits}
    return template | {"requests": requests | amounts, "limits": limits | new_limits}


def _merge(base: Manifest, overrides: Manifest) -> Manifest:
    """Merge nested mappings. Any other value, including a list, replaces the one in `base`."""
    merged = dict(base)
    for key, value in overrides.items():
        are_mappings = isinstance(value, dict) and isinstance(base.get(key), dict)
        merged[key] = _merge(base[key], value) if are_mappings else value
    return merged
