"""A fault-tolerant parameter server for training on heterogeneous, preemptible or low-bandwidth clusters.

Public names are attributes of this package. They are loaded on first use to keep `import ps` fast.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

from ps.moved import MOVED, Finder
from ps.version import __version__ as __version__

if TYPE_CHECKING:
    from ps import data as data
    from ps import files as files
    from ps import huggingface as huggingface
    from ps import jax as jax
    from ps import testing as testing
    from ps import torch as torch
    from ps.client.aio import AsyncClient as AsyncClient
    from ps.client.client import Client as Client
    from ps.client.embedding_ids import ids as ids
    from ps.client.reader import Reader as Reader
    from ps.client.reader_snapshot import Snapshot as Snapshot
    from ps.cluster.local import LocalCluster as LocalCluster
    from ps.cluster.local import connect as connect
    from ps.compression.factors import Factors as Factors
    from ps.errors import ConfigError as ConfigError
    from ps.errors import DeadlineError as DeadlineError
    from ps.errors import DivergenceError as DivergenceError
    from ps.errors import Error as Error
    from ps.errors import FrameError as FrameError
    from ps.errors import OutboxFull as OutboxFull
    from ps.errors import PeerError as PeerError
    from ps.errors import StoppedError as StoppedError
    from ps.keyspace import Options as Options
    from ps.tables.worker_table_api import Rows as Rows
    from ps.tables.worker_table_api import Table as Table
    from ps.worker.ops.push_future import Accumulated as Accumulated
    from ps.worker.ops.push_future import Applied as Applied
    from ps.worker.ops.push_future import Gathered as Gathered
    from ps.worker.ops.push_future import Refused as Refused

sys.meta_path.insert(0, Finder())

_DEFINING_MODULE = {
    **dict.fromkeys(
        ("Error", "ConfigError", "PeerError", "FrameError", "OutboxFull", "DeadlineError", "StoppedError"), "ps.errors"
    ),
    **dict.fromkeys(("Applied", "Gathered", "Refused", "Accumulated"), "ps.worker.ops.push_future"),
    "DivergenceError": "ps.errors",
    "Factors": "ps.compression.factors",
    "Rows": "ps.tables.worker_table_api",
    "Table": "ps.tables.worker_table_api",
    "ids": "ps.client.embedding_ids",
    "Options": "ps.keyspace",
    "LocalCluster": "ps.cluster.local",
    "connect": "ps.cluster.local",
    "Client": "ps.client.client",
    "Reader": "ps.client.reader",
    "Snapshot": "ps.client.reader_snapshot",
    "AsyncClient": "ps.client.aio",
}
_MODULES = ("data", "files", "testing")
_FRAMEWORKS = ("huggingface", "jax", "torch")  # optional dependencies, so excluded from `from ps import *`

__all__ = ["__version__", *sorted(_DEFINING_MODULE), *_MODULES]


def __getattr__(name: str) -> Any:
    if name in _DEFINING_MODULE:
        return getattr(importlib.import_module(_DEFINING_MODULE[name]), name)
    if name in _MODULES or name in _FRAMEWORKS or f"ps.{name}" in MOVED:
        return importlib.import_module(f"ps.{name}")
    raise AttributeError(f"module 'ps' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
