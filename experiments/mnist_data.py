"""A cached MNIST loader. Simulated workers share one process, so they also share the loaded arrays."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from ps.files import read_idx

Array = np.ndarray[Any, Any]


@cache
def mnist(folder: Path) -> tuple[Array, Array, Array, Array]:
    """Return training images and labels, then test images and labels. Images are float32 rows in [0, 1]."""
    arrays = []
    for split in ("train", "t10k"):
        images, labels = (read_idx(folder / f"{split}-{kind}-ubyte") for kind in ("images-idx3", "labels-idx1"))
        arrays += [images.reshape(len(labels), 784) / np.float32(255), labels.astype(np.int64)]
    return arrays[0], arrays[1], arrays[2], arrays[3]
