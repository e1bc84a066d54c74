"""Checks the command lines of a page as the programs themselves would, and starts none of them."""

from __future__ import annotations

import contextlib
import importlib.util
import io
import re
import shlex
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import typer

from ps.cli.main import app
from ps.config import SPELLED
from ps.launch.options import checked_config, rules_of
from ps.launch.sinks import SINKS
from tests.docs.pages import ROOT

# Programs of others that pages name. One that is missing here is taken for a slip of the pen.
OTHERS = {"cd", "export", "git", "kill", "ls", "mkdir", "python3", "rsync", "scp", "source", "ssh", "sudo", "torchrun"}
OTHERS |= {"docker", "kubectl"}
OURS = tuple(f"{folder}/" for folder in ("benchmarks", "docs", "examples", "experiments", "ps", "tests"))


def check_commands(text: str) -> None:
    """Each command of a block: all its lines, or those after `$ ` where there are such. Raises: AssertionError."""
    typed = [line[2:] for line in text.splitlines() if line.startswith("$ ")]
    for words in _commands("\n".join(typed) if typed else text):
        check = CHECKS.get(words[0])
        assert check or words[0] in OTHERS, f"{words[0]}: expected one of {sorted(CHECKS)}, or of OTHERS in {__file__}"
        try:
            for word in words:
                assert not word.startswith(OURS) or (ROOT / word).exists(), f"{word} is not in this repository"
            if check:
                check(words[1:])
        except Exception as error:
            wrong = getattr(error, "format_message", lambda error=error: str(error))()
            raise AssertionError(f"{shlex.join(words)}: {wrong}") from error


def _commands(text: str) -> Iterator[list[str]]:
    """The words of each command, without variables in front."""
    for line in text.replace("\\\n", " ").splitlines():
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        words: list[str] = []
        for word in [*lexer, ";"]:
            if set(word) <= set("();<>|&"):
                if words:
                    yield words
                words = []
            elif words or not re.match(r"[A-Z_]+=", word):
                words.append(word)


def check_psctl(words: list[str]) -> None:
    """Flags by the command itself, then what they say of a run, plug-ins and stop rules among it."""
    root = typer.main.get_command(app)
    if words[0] == "--version":
        return
    assert words[0] in root.list_commands(None), f"no command {words[0]}"  # type: ignore[attr-defined]
    if words[1:] == ["--help"]:
        return
    with contextlib.redirect_stderr(io.StringIO()) as said:
        given = root.get_command(None, words[0]).make_context(words[0], words[1:]).params  # type: ignore[attr-defined]
    assert not said.getvalue(), said.getvalue()
    config = {name: given[name] for name in SPELLED if given.get(name) is not None}
    if words[0] == "recommend":
        del config["servers"]  # several, to be compared
    checked_config(config, ranges=words[0] == "controller")
    rules_of(*(given.get(name) for name in ("stop_after", "stop_when", "patience")))
    sinks = (given.get("log_to") or "jsonl").split(",")
    assert set(sinks) <= set(SINKS), f"--log-to: expected some of {', '.join(SINKS)}, got {sinks}"
    if given.get("script"):
        _check_script(given["script"], given["args"] or [])


def check_python(words: list[str]) -> None:
    """A module that there is, or the flags of a script of this repository."""
    if words[0] == "-m":
        assert importlib.util.find_spec(words[1]), f"no module {words[1]}"
    else:
        _check_script(words[0], words[1:])


def _check_script(script: str, args: list[str]) -> None:
    """Of the reader's own scripts nothing is known."""
    if (ROOT / script).is_file():
        text = (ROOT / script).read_text()
        for flag in (word.partition("=")[0] for word in args if word.startswith("--")):
            assert f'"{flag}"' in text, f"{script} has no {flag}"


def check_make(words: list[str]) -> None:
    """Targets, and the variables that are meant to be set."""
    text = (ROOT / "Makefile").read_text()
    for word in words:
        name, is_set, _ = word.partition("=")
        pattern = rf"(?m)^{name} \?=" if is_set else rf"(?m)^{name}( \w+)*:.*##"
        assert re.search(pattern, text), f"the Makefile has no {name}"


def check_pip(words: list[str]) -> None:
    """The extras of our own package."""
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for word in words:
        if named := re.fullmatch(r"(?:\.|paramserver)\[(.*)\]", word):
            assert set(named[1].split(",")) <= extras.keys(), f"pyproject.toml has the extras {', '.join(extras)}"


CHECKS: dict[str, Callable[[list[str]], Any]] = {
    "psctl": check_psctl,
    "python": check_python,
    "make": check_make,
    "pip": check_pip,
}


def check_toml(text: str, name: str) -> None:
    """By the reader of experiment files where it has a script, else as options of `psctl run`. Raises: ConfigError."""
    from ps.experiments.config_file import parse_experiment
    from ps.launch.config_file import RunFile, read_file

    if "script" in tomllib.loads(text):
        parse_experiment(Path(name), text)
        return
    Path(name).write_text(text)
    options, _ = read_file(name, RunFile)
    checked_config({key: value for key, value in options.items() if key in (*SPELLED, "parameters")})
