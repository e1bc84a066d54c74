"""Validate documented command lines with the programs' parsers, without running them."""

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
from ps.config import FLAG_OPTIONS
from ps.launch.options import parse_stop_rules, validate_config
from ps.launch.sinks import SINKS
from tests.docs.pages import ROOT

# Third-party programs used in the manual. Any other name is treated as a typo.
EXTERNAL = {
    "cd",
    "export",
    "git",
    "kill",
    "ls",
    "mkdir",
    "python3",
    "rsync",
    "scp",
    "source",
    "ssh",
    "sudo",
    "torchrun",
}
EXTERNAL |= {"curl", "docker", "kubectl"}
SOURCE_FOLDERS = tuple(f"{folder}/" for folder in ("benchmarks", "docs", "examples", "experiments", "ps", "tests"))


def check_commands(text: str) -> None:
    """Assert that every command in a block is valid. If there are `$ ` prompts, other lines are output."""
    prompted = [line[2:] for line in text.splitlines() if line.startswith("$ ")]
    for words in _commands("\n".join(prompted) if prompted else text):
        check = CHECKS.get(words[0])
        assert check or words[0] in EXTERNAL, f"{words[0]} is unknown; add it to EXTERNAL in {__file__}"
        try:
            for word in words:
                assert not word.startswith(SOURCE_FOLDERS) or (ROOT / word).exists(), (
                    f"{word} is not in this repository"
                )
            if check:
                check(words[1:])
        except Exception as error:
            message = getattr(error, "format_message", lambda error=error: str(error))()
            raise AssertionError(f"{shlex.join(words)}: {message}") from error


def _commands(text: str) -> Iterator[list[str]]:
    """Yield the words of each command, without leading variable assignments."""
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
    """Parse the flags, then validate the run configuration, plugin specs and stop rules."""
    root = typer.main.get_command(app)
    if words[0] == "--version":
        return
    assert words[0] in root.list_commands(None), f"no command {words[0]}"  # type: ignore[attr-defined]
    if words[1:] == ["--help"]:
        return
    with contextlib.redirect_stderr(io.StringIO()) as stderr:
        params = root.get_command(None, words[0]).make_context(words[0], words[1:]).params  # type: ignore[attr-defined]
    assert not stderr.getvalue(), stderr.getvalue()
    config = {name: params[name] for name in FLAG_OPTIONS if params.get(name) is not None}
    if words[0] == "recommend":
        del config["servers"]  # a list of candidates
    validate_config(config, ranges=True)
    parse_stop_rules(*(params.get(name) for name in ("stop_after", "stop_when", "patience")))
    sinks = (params.get("log_to") or "jsonl").split(",")
    assert set(sinks) <= set(SINKS), f"--log-to: expected some of {', '.join(SINKS)}, got {sinks}"
    if params.get("script"):
        _check_script(params["script"], params["args"] or [])


def check_python(words: list[str]) -> None:
    """Check that the module exists, or that the script accepts the flags."""
    if words[0] == "-m":
        assert importlib.util.find_spec(words[1]), f"no module {words[1]}"
    else:
        _check_script(words[0], words[1:])


def _check_script(script: str, args: list[str]) -> None:
    """Check the flags of a script in this repository. Other scripts are placeholders and pass."""
    if (ROOT / script).is_file():
        text = (ROOT / script).read_text()
        for flag in (word.partition("=")[0] for word in args if word.startswith("--")):
            assert f'"{flag}"' in text, f"{script} has no {flag}"


def check_make(words: list[str]) -> None:
    """Check that the targets and overridable variables exist."""
    text = (ROOT / "Makefile").read_text()
    for word in words:
        name, is_set, _ = word.partition("=")
        pattern = rf"(?m)^{name} \?=" if is_set else rf"(?m)^{name}( \w+)*:.*##"
        assert re.search(pattern, text), f"the Makefile has no {name}"


def check_pip(words: list[str]) -> None:
    """Check that the requested extras of this package exist."""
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
    """Validate an experiment file (it has a `script` key) or a `psctl run` configuration file."""
    from ps.experiments.config_file import parse_experiment
    from ps.launch.config_file import RunFile, read_config_file

    if "script" in tomllib.loads(text):
        parse_experiment(Path(name), text)
        return
    Path(name).write_text(text)
    options, _ = read_config_file(name, RunFile)
    validate_config({key: value for key, value in options.items() if key in (*FLAG_OPTIONS, "parameters")})
