"""Finding out from a script's source whether its training loop depends on the index from `enumerate(loader)`.

That index restarts at 0 when a process begins in the middle of an epoch, and no sampler can advance it.
"""

from __future__ import annotations

import ast
import linecache
import re
from collections.abc import Iterator
from functools import lru_cache
from types import FrameType
from typing import NamedTuple

REPORTING_CALL = re.compile(r"print|log|info|debug|write|add_scalar|set_postfix|set_description|display")


class IndexUse(NamedTuple):
    """How a loop uses its index, apart from reporting it and from periodic tests such as `i % 4 == 0`.

    Attributes:
        location: The loop's file and line.
        finds_last: It compares the index with `len(...)`.
        affects_training: It uses the index in another way, for example to break or to compute a learning rate.
    """

    location: str = ""
    finds_last: bool = False
    affects_training: bool = False


def find_index_use(frame: FrameType | None) -> IndexUse:
    """Analyze the innermost `for ... in enumerate(...)` statement that is fetching an item on this call stack."""
    while frame is not None:
        code = frame.f_code
        if "enumerate" in code.co_names and (use := _analyze(code.co_filename, frame.f_lineno)).location:
            return use
        frame = frame.f_back
    return IndexUse()


@lru_cache(maxsize=256)
def _analyze(filename: str, line: int) -> IndexUse:
    try:
        tree = ast.parse("".join(linecache.getlines(filename)))
    except SyntaxError:  # the file was edited after the process started
        return IndexUse()
    for loop in ast.walk(tree):
        match loop:
            case ast.For(
                target=ast.Tuple(elts=[ast.Name(id=index), _]), iter=ast.Call(func=ast.Name(id="enumerate")) as call
            ) if loop.lineno <= line <= (call.end_lineno or 0) and _starts_at_constant(call):
                uses = {use for statement in loop.body for use in _classify_uses(statement, index)}
                return IndexUse(f"{filename}:{loop.lineno}", "length" in uses, "other" in uses)
    return IndexUse()


def _starts_at_constant(call: ast.Call) -> bool:
    starts = [*call.args[1:], *(keyword.value for keyword in call.keywords)]
    return all(isinstance(start, ast.Constant) for start in starts)


def _classify_uses(node: ast.AST, index: str, kind: str = "other") -> Iterator[str]:
    """Yield "length" or "other" for each use of the variable `index` that can affect training."""
    match node:
        case ast.BinOp(op=ast.Mod()):
            return
        case ast.Expr(value=ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name))) if REPORTING_CALL.search(name):
            return
        case ast.Name(id=name) if name == index:
            yield kind
        case ast.Compare() if any(isinstance(part, ast.Name) and part.id == "len" for part in ast.walk(node)):
            kind = "length"
    for child in ast.iter_child_nodes(node):
        yield from _classify_uses(child, index, kind)
