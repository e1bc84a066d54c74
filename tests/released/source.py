"""Read names from the source of `ps` without importing it, so that optional dependencies are not needed."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

import ps


@cache
def syntax_trees() -> dict[str, ast.Module]:
    """Return the syntax tree of every module, by dotted name."""
    root = Path(ps.__file__).parent
    return {
        ".".join(path.relative_to(root.parent).with_suffix("").parts).removesuffix(".__init__"): ast.parse(
            path.read_text("utf-8")
        )
        for path in sorted(root.rglob("*.py"))
    }


def definitions(scope: ast.Module | ast.ClassDef) -> list[str]:
    """Return the public functions, classes and constants that a module or class defines."""
    names = set()
    for node in scope.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                names |= {item.id for item in getattr(target, "elts", [target]) if isinstance(item, ast.Name)}
    return sorted(name for name in names - {"log"} if not name.startswith("_") and len(name) > 1)  # no TypeVars


def classes(module: str) -> dict[str, ast.ClassDef]:
    return {node.name: node for node in syntax_trees()[module].body if isinstance(node, ast.ClassDef)}


def instance_attributes(cls: type) -> set[str]:
    """Return the fields of a class and the attributes that its methods assign to `self`, inherited ones included."""
    names = set()
    for base in cls.__mro__:
        if base.__module__ in syntax_trees() and (tree := classes(base.__module__).get(base.__name__)):
            names.update(definitions(tree))
            for node in ast.walk(tree):
                match node:
                    case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                        names.add(node.attr)
    return names


def string_literals(pattern: str, *packages: str) -> list[str]:
    """Return the string literals in these packages that match a regular expression in full."""
    trees = (tree for name, tree in syntax_trees().items() if name.startswith(packages))
    return sorted({text for tree in trees for text in _strings(tree) if re.fullmatch(pattern, text)})


@cache
def _strings(tree: ast.Module) -> set[str]:
    return {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}
