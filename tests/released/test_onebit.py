"""Recordings and checkpoints of a release in which `onebit` means `onebit:rotate=false`.

That release ran `run(**options("onebit")[case])` for each case, with a checkpoint at clock 4. `checksums.json` holds
the results.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.sim.network import Host, Network
from tests.recording_helpers import replay_all

SAMPLES = Path(__file__).parent / "5cbee20" / "onebit"
UNROTATED = "onebit:rotate=false"


def options(spec: str) -> dict[str, dict[str, Any]]:
    """Return the run options for each way to select the codec."""
    return {
        "run": {"compression": spec},
        "directions": {"push_compression": spec, "pull_compression": spec},
        "parameter": {"parameters": ({"match": "*", "push_compression": spec, "pull_compression": spec},)},
        "auto": {"compression": spec if spec == UNROTATED else "auto"},
        "implied": {
            "optimizer": "onebit_adam:lr=0.01,warmup=1" + (",bounded=false" if spec == UNROTATED else ""),
            "compression": f"{spec},warmup=1" if spec == UNROTATED else None,
        },
    }


def train(client: ps.Client) -> None:
    client.register({name: (np.arange(1024, dtype=np.float32) * 37 % 101 / 64).reshape(16, 64) for name in "vw"})
    while client.clock < 6:
        values = client.pull()
        client.spend(0.5)
        client.push({name: value - np.float32(0.3) for name, value in values.items()})
        client.tick()


def run(**changes: Any) -> str:
    defaults: dict[str, Any] = {"workers": 1, "seed": 1, "optimizer": "momentum:lr=0.1,decay=0.9"}
    with ps.LocalCluster(network=Network(worker=Host(1e7), server=Host(1e7)), **defaults | changes) as cluster:
        cluster.run(train)
        return cluster.checksum()


def resume(case: str, folder: Path, **changes: Any) -> str:
    shutil.copytree(SAMPLES / case / "checkpoint", folder)
    return run(checkpoint_dir=str(folder), resume="must", **changes)


def released_checksum(case: str) -> str:
    return str(json.loads((SAMPLES / "checksums.json").read_text("utf-8"))[case])


@pytest.mark.parametrize("case", options("onebit"))
def test_recording_replays_to_released_checksum(case: str) -> None:
    [outcome], checksum = replay_all(SAMPLES / case / "recording")
    assert outcome.is_equal and checksum == released_checksum(case)


@pytest.mark.parametrize("case", options("onebit"))
def test_checkpoint_resumes_bitwise_without_rotation(case: str, tmp_path: Path) -> None:
    assert resume(case, tmp_path / case, **options(UNROTATED)[case]) == released_checksum(case)


@pytest.mark.parametrize("case", ["directions", "parameter", "auto"])
def test_checkpoint_resumes_with_rotation_under_unchanged_options(case: str, tmp_path: Path) -> None:
    rotated = resume("run", tmp_path / "run", compression="onebit")
    assert resume(case, tmp_path / case, **options("onebit")[case]) == rotated != released_checksum(case)


def test_onebit_adam_checkpoint_resumes_under_unchanged_options(tmp_path: Path) -> None:
    assert resume("implied", tmp_path / "implied", **options("onebit")["implied"]) != released_checksum("implied")
