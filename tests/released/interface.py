"""Describe the public interface of this checkout as plain data.

To snapshot a release, run `python -m tests.released.interface > tests/released/COMMIT/interface.json`.
`test_interface.py` checks the current code against every snapshot.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import json
import pkgutil
from typing import Any

import typer

import ps
from ps.cli.main import app
from ps.config import RunConfig
from ps.metrics import METRICS
from tests.released import source

# Modules that the docs and examples import from, by released path. Their signatures and attributes are recorded.
DOCUMENTED = [
    "ps", "ps.data", "ps.testing", "ps.torch", "ps.jax", "ps.huggingface", "ps.config", "ps.consistency",
    "ps.compression", "ps.optim", "ps.metrics", "ps.sim.network", "ps.sim.scale", "ps.types", "ps.errors",
    "ps.files", "ps.stragglers", "ps.compression.frame", "ps.optim.base", "ps.launch.sinks.base", "ps.transport.base",
    "ps.transport.key", "ps.sim.links", "ps.cluster.colocated", "ps.control.commands", "ps.experiments.files",
    "ps.experiments.measures", "ps.experiments.results", "ps.experiments.tables", "ps.predict.measure",
    "ps.predict.profile", "ps.predict.recommend", "ps.predict.simulate",
]  # fmt: skip
# A subclass of the internal controller service that `ps.predict.measure` defines, by released and current name.
INTERNAL = {"Watching", "ProfilingController"}
# Classes that programs receive from the client but never construct.
RETURNED = ["ps.worker.verdicts:PushFuture", "ps.worker.pulling:PullFuture", "ps.client.minimising:Minimum"]
# Modules with classes whose field names are keys in TOML or JSON files, in addition to those of the documented modules.
FILE_SCHEMAS = ["ps.checkpoint.manifest", "ps.experiments.cells", "ps.transport.link_rates"]
REGISTRIES = {
    "ps.consistency": "ps.consistency:CONSISTENCY",
    "ps.compression": "ps.compression:COMPRESSORS",
    "ps.optim": "ps.optim:OPTIMIZERS",
    "wrappers": "ps.optim:WRAPPERS",
    "schedules": "ps.optim:SCHEDULES",
    "stragglers": "ps.stragglers:STRAGGLERS",
}


def parameters(function: Any) -> dict[str, str]:
    """Map each parameter name to its kind, in order. Optional parameters end in a question mark."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
        return {}
    return {
        name: parameter.kind.name.lower() + ("?" if parameter.default is not parameter.empty else "")
        for name, parameter in signature.parameters.items()
        if name != "self"
    }


def members(cls: type) -> dict[str, Any]:
    """Map public methods to their parameters, and public class and instance attributes to None."""
    names = sorted(name for name in {*dir(cls), *source.instance_attributes(cls)} if not name.startswith("_"))
    return {name: parameters(value) if callable(value := getattr(cls, name, None)) else None for name in names}


def describe(value: Any) -> dict[str, Any]:
    return {"call": parameters(value)} | ({"members": members(value)} if inspect.isclass(value) else {})


def exports(module_name: str) -> dict[str, Any]:
    """Return the public classes and functions that a module defines or lists in `__all__`."""
    module = importlib.import_module(module_name)
    names = vars(module).get("__all__") or [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", "").startswith(module.__name__)
    ]
    return {name: value for name in names if name not in INTERNAL and callable(value := getattr(module, name))}


def flags(command: Any) -> dict[str, Any]:
    """Return the flags of a command and its subcommands."""
    own = sorted(flag for param in command.params for flag in (*param.opts, *param.secondary_opts) if flag[0] == "-")
    if not hasattr(command, "list_commands"):  # Typer bundles its own Click, so a group is not a `click.Group`
        return {"flags": own}
    context = typer.Context(command)
    names = sorted(command.list_commands(context))
    return {"flags": own, "commands": {name: flags(command.get_command(context, name)) for name in names}}


def spark_classes() -> dict[str, list[str]]:
    """Return the members and constructor arguments of the Spark estimator and model."""
    described = {}
    for name, tree in source.classes("ps.spark.estimator").items():
        constructors = [node.args for node in tree.body if getattr(node, "name", "") == "__init__"]
        arguments = [f"{node.arg}=" for args in constructors for node in ast.walk(args) if isinstance(node, ast.arg)]
        inherited = [member for base in tree.bases for member in described.get(ast.unparse(base), [])]
        described[name] = inherited + source.definitions(tree) + arguments
    return {name: described[name] for name in ("Estimator", "Model")}


def status_keys() -> list[str]:
    with ps.LocalCluster(workers=1, seed=1) as cluster:
        cluster.run(lambda client: None)
        status = cluster.status()
    return sorted([*status, *(f"{role}.{key}" for role in ("workers", "servers") for key in status[role][0])])


SECTIONS = {
    "modules": lambda: sorted(source.syntax_trees()),
    "definitions": lambda: {name: source.definitions(tree) for name, tree in source.syntax_trees().items()},
    "names": lambda: {
        module: {name: describe(value) for name, value in exports(module).items()} for module in DOCUMENTED
    },
    "returned": lambda: {path: members(pkgutil.resolve_name(path)) for path in RETURNED},
    "spark": spark_classes,
    "plugins": lambda: {
        kind: {name: parameters(cls) for name, cls in pkgutil.resolve_name(path).items()}
        for kind, path in REGISTRIES.items()
    },
    "options": lambda: sorted(RunConfig.model_fields),
    "file_keys": lambda: {
        module: sorted({key for cls in exports(module).values() if inspect.isclass(cls) for key in parameters(cls)})
        for module in FILE_SCHEMAS
    },
    "psctl": lambda: flags(typer.main.get_command(app)),
    "metrics": lambda: {name: [metric.kind, metric.unit, *metric.labels] for name, metric in METRICS.items()},
    "prometheus": lambda: source.string_literals(r"ps_\w+", "ps.launch", "ps.web"),
    "variables": lambda: source.string_literals(r"PS_[A-Z_]+", "ps"),
    "routes": lambda: source.string_literals(r"/[a-z.]+", "ps.launch.dashboard", "ps.web"),
    "status": status_keys,
}


def interface() -> dict[str, Any]:
    return {name: collect() for name, collect in SECTIONS.items()}


def dumps(value: Any, depth: int = 3) -> str:
    """Format JSON with one line per class, function or command."""
    if not depth or not value or not isinstance(value, dict):
        return json.dumps(value)
    return "{\n" + ",\n".join(f"{json.dumps(key)}: {dumps(item, depth - 1)}" for key, item in value.items()) + "\n}"


if __name__ == "__main__":
    print(dumps(interface()))
