"""The architecture's import rules: dependencies point downward, there are no cycles, and cores do no I/O."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter

import pytest

from ps.moved import MOVED
from tests.released.source import syntax_trees

# The children of each package, from the bottom layer up. Children in the same layer must not import each other.
LAYERS = {
    "ps": [
        "types errors version intervals atomic_file units strict_json renamed",
        "wire_fields moved static_data_sharding",
        "wire keyspace plugins buffer_pool metrics files kernels",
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
    ],
    "ps.worker": ["core", "encoding", "io", "ops", "runtime", "lbfgs"],
    "ps.server": [
        "core payload_validation",
        "storage replay_log",
        "checkpoint replication lbfgs pull_replies",
        "runtime",
        "build",
    ],
    "ps.controller": [
        "core memory_estimate",
        "resume_changes exit_states",
        "resume",
        "checkpoint_finalizer in_process status",
        "build",
        "rpc",
    ],
}
NATIVE = ("ps.kernels._native", "ps.transport._fabric")
CORES = ("ps.worker.core", "ps.server.core", "ps.controller.core")
# Everything that a core may import. None of it opens a socket or file, starts a thread or reads a clock.
PURE = """
    __future__ array bisect collections dataclasses enum json functools heapq itertools math numpy sys.maxsize typing
    ps.buffer_pool ps.compression ps.config ps.consistency ps.static_data_sharding ps.errors ps.intervals
    ps.keyspace ps.messages
    ps.optim ps.types ps.wire ps.wire_fields ps.tables.initializers ps.transport.priorities
    ps.checkpoint.numbered_checkpoints.shard_file ps.checkpoint.numbered_checkpoints.worker_file
"""


def imported_names(tree: ast.Module) -> Iterator[str]:
    """Yield the dotted name of every import, including those inside functions and for type checking."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@cache
def import_graph() -> dict[str, set[str]]:
    """Map each module to the modules of `ps` that it imports. The lazy top-level package is left out."""
    trees, graph = syntax_trees(), {}
    for module in trees.keys() - {"ps"}:
        names = [name for name in imported_names(trees[module]) if name.startswith("ps.") and name not in NATIVE]
        graph[module] = {name if name in trees else name.rpartition(".")[0] for name in names} - {module, "ps"}
    return graph


def io_uses(core: str, tree: ast.Module) -> list[str]:
    allowed = tuple(f"{name}." for name in [core, *PURE.split()])
    calls = [getattr(node.func, "id", "") for node in ast.walk(tree) if isinstance(node, ast.Call)]
    imports = [name for name in imported_names(tree) if not f"{name}.".startswith(allowed)]
    return imports + [name for name in calls if name in ("open", "print", "input")]


@pytest.mark.parametrize("package", LAYERS)
def test_imports_point_to_lower_layers(package: str) -> None:
    height = {name: index for index, layer in enumerate(LAYERS[package]) for name in layer.split()}
    prefix = f"{package}."
    child = {name: name.removeprefix(prefix).split(".")[0] for name in import_graph() if name.startswith(prefix)}
    assert set(child.values()) == height.keys(), "every module needs a place in LAYERS"
    for module in child:
        for other in import_graph()[module] & child.keys():
            assert child[other] == child[module] or height[child[other]] < height[child[module]], (module, other)


def test_no_import_cycles() -> None:
    try:
        TopologicalSorter(import_graph()).prepare()
    except CycleError as error:
        pytest.fail(f"Import cycle: {' -> '.join(error.args[1])}")


@pytest.mark.parametrize("core", CORES)
def test_core_does_no_io(core: str) -> None:
    uses = {name: io_uses(core, tree) for name, tree in syntax_trees().items() if name.startswith(core)}
    assert uses and not any(uses.values()), uses


@pytest.mark.parametrize("code", ["import socket", "from time import time", "open('x')", "import ps.checkpoint.store"])
def test_io_in_a_core_is_detected(code: str) -> None:
    assert io_uses("ps.worker.core", ast.parse(code))


def test_every_package_states_its_job() -> None:
    trees = syntax_trees()
    for package in {name.rpartition(".")[0] for name in import_graph()}:
        assert package in trees and ast.get_docstring(trees[package]), package


def test_source_does_not_import_old_module_paths() -> None:
    for module, tree in syntax_trees().items():
        for name in imported_names(tree):
            assert name not in MOVED and name.rpartition(".")[0] not in MOVED, module
