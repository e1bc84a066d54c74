"""Run a page's code blocks in the current directory: `python -m tests.docs.run_page docs/NAME.md`."""

from __future__ import annotations

import contextlib
import io
import sys
from pathlib import Path
from types import ModuleType

from tests.docs.pages import PAGES, Block

SHELL = ("sh", "bash", "console")


def run(page: str) -> None:
    """Run the Python blocks in one fresh `__main__` module, and validate the shell and TOML blocks.

    A block below `<!-- output -->` must equal the output of the preceding Python block.
    """
    main, printed = ModuleType("__main__"), io.StringIO()
    for block in PAGES[page].blocks:
        where = f"{page}:{block.line}"
        if block.skip_reason is not None:
            assert block.skip_reason, f"{where}: `not run:` needs a reason"
            continue
        if block.file:
            Path(block.file).write_text(block.text)
        if block.language == "python":
            sys.modules["__main__"] = main
            exec(compile(block.setup, f"setup of {where}", "exec", dont_inherit=True), main.__dict__)
            text = "\n" * (block.line - 1) + block.text
            with contextlib.redirect_stdout(io.StringIO()) as printed:
                exec(compile(text, str(PAGES[page].path), "exec", dont_inherit=True), main.__dict__)
        elif block.comment == "output":
            assert block.text == printed.getvalue(), f"{where}: the preceding block printed\n{printed.getvalue()}"
        elif block.language in (*SHELL, "toml"):
            _check(block, where)


def _check(block: Block, where: str) -> None:
    from tests.docs.commands import check_commands, check_toml  # lazy: the CLI is slow to import

    try:
        check_toml(block.text, block.file or "page.toml") if block.language == "toml" else check_commands(block.text)
    except (AssertionError, ValueError) as error:
        raise AssertionError(f"{where}: {error}") from error


if __name__ == "__main__":
    run(sys.argv[1])
