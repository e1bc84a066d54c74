"""An export reassembles split and bundled parameters in their registered dtypes."""

from __future__ import annotations

from pathlib import Path

import pytest
from safetensors import safe_open
from safetensors.numpy import load_file

from ps.checkpoint.export import export
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError
from tests.unit.checkpoint.helpers import sample_parameters, write_checkpoint


def test_export_is_readable_by_safetensors(store: CheckpointStore, tmp_path: Path) -> None:
    values = sample_parameters()
    manifest = write_checkpoint(CheckpointSeries(store), values)
    # Some parameters are split, and some are bundled into one slice.
    assert len(manifest.slices) > len({piece.parameter for item in manifest.slices for piece in item.pieces[:1]})
    assert any(len(item.pieces) > 1 for item in manifest.slices)
    export(store, manifest, tmp_path / "model.safetensors")
    exported = load_file(tmp_path / "model.safetensors")
    assert exported.keys() == values.keys()
    for name, value in values.items():
        assert (exported[name].dtype, exported[name].shape) == (value.dtype, value.shape)
        assert exported[name].tobytes() == value.tobytes()
    with safe_open(tmp_path / "model.safetensors", framework="numpy") as file:
        assert file.metadata()["format"] == "pt"  # accelerate and transformers reject the format "np"


def test_incomplete_checkpoint_fails_and_keeps_old_export(store: CheckpointStore, tmp_path: Path) -> None:
    manifest = write_checkpoint(CheckpointSeries(store), sample_parameters())
    target = tmp_path / "model.safetensors"
    target.write_bytes(b"old")
    lost = (manifest.slices[0].model_copy(update={"pieces": ()}), *manifest.slices[1:])
    with pytest.raises(ConfigError, match=r"'layer/größe 1' is incomplete in checkpoint 1"):
        export(store, manifest.model_copy(update={"slices": lost}), target)
    assert target.read_bytes() == b"old" and not list(tmp_path.glob(".*"))
