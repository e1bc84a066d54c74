"""Imports go down only: no folder knows one above it, and no two files know each other."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

import ps

ROOT = Path(ps.__file__).parent
# From the bottom. Within a layer folders know nothing of each other, unless the next line says so.
LAYERS = [
    "types errors version intervals atomic_file units strict_json renamed",
    "wire_fields moved",
    "wire keyspace plugins buffers metrics files kernels",
    "messages optim consistency stragglers",
    "tables",
    "compression",
    "checkpoint config transport",
    "control server worker",
    "controller client web",
    "sim",
    "record cluster data testing",
    "torch jax",
    "huggingface",
    "launch",
    "experiments spark",
    "predict doctor",
    "cli",
]
HEIGHT = {name: height for height, layer in enumerate(LAYERS) for name in layer.split()}


def modules() -> dict[str, ast.Module]:
    found = {}
    for path in sorted(ROOT.rglob("*.py")):
        parts = ("ps", *path.relative_to(ROOT).with_suffix("").parts)
        found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = ast.parse(path.read_text("utf-8"))
    return found


MODULES = modules()


def imported(name: str) -> Iterator[str]:
    """Every module of ours that this one names, wherever it does so: at its top, for types, or in a function."""
    for node in ast.walk(MODULES[name]):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in MODULES)
        elif isinstance(node, ast.ImportFrom) and node.module in MODULES:
            whole = [f"{node.module}.{alias.name}" for alias in node.names]
            yield from {one if one in MODULES else node.module for one in whole}


def folder(name: str) -> str:
    return name.split(".")[1]


def test_each_folder_has_its_layer() -> None:
    assert {folder(name) for name in MODULES if name != "ps"} == HEIGHT.keys()


@pytest.mark.parametrize("name", sorted(HEIGHT))
def test_a_folder_knows_only_what_lies_below_it(name: str) -> None:
    for module in (one for one in MODULES if one != "ps" and folder(one) == name):
        for other in imported(module):
            if other != "ps" and folder(other) != name:
                assert HEIGHT[folder(other)] < HEIGHT[name], f"{module} imports {other}, which lies above or beside it"


def test_no_two_files_know_each_other() -> None:
    graph = {name: {other for other in imported(name) if other not in (name, "ps")} for name in MODULES if name != "ps"}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(f"a circle: {' -> '.join(error.args[1])}")
