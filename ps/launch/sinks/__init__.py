"""Metric sinks, the destinations selected with `--log-to jsonl,tensorboard,wandb,mlflow`."""

from __future__ import annotations

from importlib.util import find_spec

from ps.errors import ConfigError
from ps.launch.sinks.base import Sink, Started
from ps.launch.sinks.jsonl import JsonLines
from ps.launch.sinks.mlflow import MLflow
from ps.launch.sinks.tensorboard import TensorBoard
from ps.launch.sinks.wandb import WandB

SINKS: dict[str, type[Sink]] = {"jsonl": JsonLines, "tensorboard": TensorBoard, "wandb": WandB, "mlflow": MLflow}
DEFAULT_SINKS = "jsonl"  # default for --log-to


def create_sinks(text: str) -> dict[str, Sink]:
    """Create the sinks in a comma-separated list. Raise ConfigError if one is unknown, repeated or not installed."""
    sinks: dict[str, Sink] = {}
    for name in (item.strip() for item in text.split(",")):
        if name not in SINKS:
            raise ConfigError(f"--log-to: expected a comma-separated list of {', '.join(SINKS)}, got {name!r}")
        if name in sinks:
            raise ConfigError(f"--log-to: expected each name once, got {name!r} twice")
        package = SINKS[name].package
        if package and not _is_installed(package):
            raise ConfigError(
                f"--log-to: {name} needs the package {package}, which is not installed; run pip install "
                f"'paramserver[{name}]'"
            )
        sinks[name] = SINKS[name]()
    return sinks


def _is_installed(package: str) -> bool:
    """Return whether a package is installed, ignoring plain directories such as the `wandb/` that wandb creates."""
    spec = find_spec(package)
    return spec is not None and spec.origin is not None


__all__ = ["DEFAULT_SINKS", "SINKS", "Sink", "Started", "create_sinks"]
