"""Data sets of the codec accuracy experiments, read from $PS_DATA once per process."""

from __future__ import annotations

import gzip
import os
from functools import cache
from pathlib import Path

import numpy as np

from ps.files import read_idx
from ps.types import Array

FOLDER = Path(os.environ.get("PS_DATA", "data"))


@cache
def fashion_mnist() -> list[Array]:
    """Return the training images and labels, then the test images and labels. Images are rows of 784 bytes."""
    arrays: list[Array] = []
    for split in ("train", "t10k"):
        arrays.append(read_idx(FOLDER / f"fashion-mnist/{split}-images-idx3-ubyte").reshape(-1, 784))
        arrays.append(read_idx(FOLDER / f"fashion-mnist/{split}-labels-idx1-ubyte").astype(np.int64))
    return arrays


@cache
def cifar10_subset() -> list[Array]:
    """Return 5,000 training images and their labels, then 1,000 test images and their labels."""
    arrays: list[Array] = []
    for split in ("train", "test"):
        content = gzip.decompress((FOLDER / f"cifar10-jpeg/cifar10_subset_{split}.bin.gz").read_bytes())
        records = np.frombuffer(content, np.uint8).reshape(-1, 3073)
        arrays += [records[:, 1:].reshape(-1, 3, 32, 32), records[:, 0].astype(np.int64)]
    return arrays


@cache
def shakespeare(context: int) -> list[Array]:
    """Return windows of characters and their successors: the first 90 % for training, the rest for validation."""
    _, tokens = np.unique(np.fromfile(FOLDER / "tinyshakespeare/input.txt", np.uint8), return_inverse=True)
    arrays: list[Array] = []
    for text in np.split(tokens, [len(tokens) * 9 // 10]):
        windows = np.lib.stride_tricks.sliding_window_view(text, context + 1)[::context]
        arrays += [windows[:, :-1], windows[:, 1:]]
    return arrays
