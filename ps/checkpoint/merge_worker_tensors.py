"""Completing the servers' parameters to a whole model, with the tensors that only workers hold.

A model entry of a worker's state has `arrays` by name, and may have `aliases`: further names of tied weights.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from ps.checkpoint.manifest import Manifest
from ps.checkpoint.state_encoding import read_state
from ps.checkpoint.store import CheckpointStore
from ps.checkpoint.worker_state_keys import MODEL_PREFIX
from ps.types import Array

T = TypeVar("T")


def complete_model(
    parameters: Mapping[str, T], states: Iterable[Mapping[str, Any]], convert: Callable[[Array], T]
) -> dict[str, T]:
    """Return the parameters together with the model entries of some worker states, one for each pipeline stage."""
    model = dict(parameters)
    entries = [entry for state in states for name, entry in state.items() if name.startswith(MODEL_PREFIX)]
    for entry in entries:
        model |= {name: convert(array) for name, array in entry["arrays"].items()}
    for entry in entries:
        model |= {alias: model[name] for alias, name in entry.get("aliases", {}).items() if name in model}
    return model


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
