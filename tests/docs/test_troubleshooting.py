"""Every message quoted in the troubleshooting page occurs in a string literal of the package."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from tests.docs.pages import PAGES, ROOT

PAGE = PAGES["docs/operations/troubleshooting.md"]
MESSAGE_CELLS = re.findall(r"^\| (?!Message \||--- \|)(.*?) \|", PAGE.text, re.MULTILINE)
MESSAGES = [message for cell in MESSAGE_CELLS for message in re.findall(r"`([^`]+)`", cell)]


def templates(node: ast.AST) -> Iterator[str]:
    """Yield string literals other than docstrings. As on the page, `...` replaces each formatted value."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return
        case ast.Constant(value=str(text)):
            yield re.sub(r"%[.\d]*[dfgrs]", "...", text)
        case ast.JoinedStr(values=parts):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "..." for part in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from templates(child)


def test_quoted_messages_occur_in_the_source() -> None:
    modules = (ast.parse(path.read_bytes()) for path in ROOT.glob("ps/**/*.py"))
    source = "\n".join(template for module in modules for template in templates(module))
    assert [message for message in MESSAGES if message not in source] == []


def test_every_table_row_starts_with_quoted_messages() -> None:
    assert MESSAGE_CELLS
    assert [cell for cell in MESSAGE_CELLS if not re.fullmatch(r"`[^`]+`(, `[^`]+`)*", cell)] == []


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ('raise Error(f"worker {rank!r} was " "lost")', ["worker ... was lost"]),
        ('log.warning("Worker %d waited %.0f s", rank, seconds)', ["Worker ... waited ... s"]),
        ('def close():\n    "A docstring."  # a comment', []),
    ],
)
def test_templates_include_messages_but_not_documentation(code: str, expected: list[str]) -> None:
    assert list(templates(ast.parse(code))) == expected
