"""Completing the servers' parameters to a whole model, with the tensors that only workers hold.

A model entry of a worker's state has `arrays` by name, and may have `aliases`: further names of tied weights.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from ps.checkpoint.manifest import Manifest
from ps.checkpoint.state_encoding import read_state
from ps.checkpoint.store import CheckpointStore
from ps.checkpoint.worker_state_keys import GRADIENT_FLAGS, GRADIENT_PREFIX, MODEL_PREFIX
from ps.errors import PeerError
from ps.types import Array

T = TypeVar("T")


def complete_model(
    parameters: Mapping[str, T], states: Iterable[Mapping[str, Any]], convert: Callable[[Array], T]
) -> dict[str, T]:
    """Return the parameters together with the model entries of some worker states, one for each pipeline stage.

    Raises:
        PeerError: The servers hold only the gradient of a parameter, and the states lack its value.
    """
    model = {name: value for name, value in parameters.items() if not is_gradient_slot(name)}
    entries = [entry for state in states for name, entry in state.items() if name.startswith(MODEL_PREFIX)]
    for entry in entries:
        model |= {name: convert(array) for name, array in entry["arrays"].items()}
    for entry in entries:
        model |= {alias: model[name] for alias, name in entry.get("aliases", {}).items() if name in model}
    if missing := [name for name in worker_held_names(parameters) if name not in model]:
        raise PeerError(
            f"No worker has provided the weights of {missing[0]!r}. Under bsp, the servers only average the gradients "
            "of a DistributedDataParallel model. Use an earlier checkpoint, or one that the script has saved."
        )
    return model


def is_gradient_slot(name: str) -> bool:
    """Return whether a server parameter only serves to average gradients, so that it is no part of the model."""
    return name.startswith((GRADIENT_PREFIX, GRADIENT_FLAGS))


def worker_held_names(names: Iterable[str]) -> list[str]:
    """Return the model's parameters of which these server parameters hold only the gradients."""
    return [name.removeprefix(GRADIENT_PREFIX) for name in names if name.startswith(GRADIENT_PREFIX)]


def chief_file(manifest: Manifest, stage: int) -> str | None:
    """Return the state file of the chief's worker of a pipeline stage, or of the lowest such rank that has one."""
    stages = manifest.config.get("parts", 1)
    pipeline = manifest.job.get("chief", 0) // stages
    ranks = [rank for rank in manifest.workers if rank % stages == stage]
    return manifest.workers[min(ranks, key=lambda rank: (rank // stages != pipeline, rank))] if ranks else None


def read_model_states(store: CheckpointStore, manifest: Manifest) -> list[dict[str, Any]]:
    """Read the chief's model entries from a checkpoint."""
    files = [chief_file(manifest, stage) for stage in range(manifest.config.get("parts", 1))]
    return [read_state(store, name, MODEL_PREFIX) for name in files if name is not None]
