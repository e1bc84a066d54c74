"""Loader for MovieLens-100k: ratings of 1,682 films by 943 users."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np

from ps.files import read_text

USERS, FILMS = 943, 1682


def load(path: Path) -> Any:
    """Read (user, film, rating) rows with zero-based ids. Exit with an error message if the file is invalid."""
    try:
        lines = [line for line in read_text(path).split("\n") if line.strip()] or ["an empty file"]
        rows = np.loadtxt(lines, delimiter="\t", usecols=(0, 1, 2), ndmin=2, comments=None, quotechar='"')
        invalid = rows[((rows % 1 != 0) | (rows < 1) | (rows > (USERS, FILMS, 5))).any(1)]
        if len(invalid):
            raise ValueError(f"{path}: expected user 1-{USERS}, film 1-{FILMS} and rating 1-5, got {invalid[0]}")
        return rows.astype(np.int64) - (1, 1, 0)
    except ValueError as error:
        sys.exit(f"--data: Cannot load {path.name} (movielens-100k must contain u1.base and u1.test): {error}")
