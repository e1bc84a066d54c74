"""Every name that an earlier release offered still exists and accepts the same arguments."""

from __future__ import annotations

import importlib
import json
import sys
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import ps
import ps.cli.stop
from ps.metrics import METRICS
from tests.released.interface import SECTIONS, describe

SNAPSHOTS = sorted(Path(__file__).parent.glob("*/interface.json"))
RELEASES = {path.parent.name: json.loads(path.read_text("utf-8")) for path in SNAPSHOTS}
REMOVED = {  # internals that no program could use on their own
    "ps.client.minimising.PLAIN": "an internal list of L-BFGS restrictions, now rows of ps.config.conflicts",
    "ps.launch.outcomes.blamed": "parsed a rank out of a failure message",
    "ps.launch.page.board.INTERRUPTED": "prefix by which a stop reason was parsed",
    "ps.torch.pulls": "half of DistributedOptimizer.step",
    "ps.torch.pushes": "half of DistributedOptimizer.step",
    "ps.worker.engine.OF_WORKERS": "dispatch table of the event loop",
    "ps.worker.engine.WHO_IS_WAITED_FOR": "dispatch table of the event loop",
}

each_release = pytest.mark.parametrize("release", RELEASES)


@cache
def current(section: str) -> Any:
    return SECTIONS[section]()


def missing(old: Any, new: Any, path: str) -> list[str]:
    """List the entries of `old` that `new` lacks or no longer accepts."""
    if isinstance(old, list):
        return [f"{path}: {item}" for item in old if item not in new]
    if not isinstance(old, dict):
        return []
    if new is None:
        return [path]
    if all(isinstance(kind, str) for kind in [*old.values(), *new.values()]):
        return broken_calls(old, new, path)
    removed = [f"{path}.{name}" for name in old if name not in new]
    return removed + [line for name in old if name in new for line in missing(old[name], new[name], f"{path}.{name}")]


def broken_calls(old: dict[str, str], new: dict[str, str], path: str) -> list[str]:
    """List the calls that the old signature accepted and the new one rejects."""
    has_kwargs = any(kind.startswith("var_keyword") for kind in new.values())
    broken = [f"{path}({name}=)" for name in old if name not in new and not has_kwargs]
    broken += [f"{path}({name}): now required" for name in new if required(new[name]) and not required(old.get(name))]
    order = [name for name, kind in old.items() if kind.startswith("positional")]
    if order != [name for name, kind in new.items() if kind.startswith("positional")][: len(order)]:
        broken.append(f"{path}: {', '.join(order)} by position")
    return broken


def required(kind: str | None) -> bool:
    return kind is not None and not kind.endswith("?") and not kind.startswith("var_")


def broken_imports(snapshot: dict[str, Any]) -> list[str]:
    """List the modules and module-level names of a release that can no longer be imported."""
    broken = []
    for path in snapshot["modules"]:
        try:
            module = importlib.import_module(path)
        except ModuleNotFoundError as error:
            if error.name not in ("pandas", "pyspark"):  # optional
                broken.append(path)
        else:
            names = snapshot.get("definitions", {}).get(path, ())
            broken += [f"{path}.{name}" for name in names if not hasattr(module, name)]
    return [name for name in broken if name not in REMOVED]


def broken_signatures(snapshot: dict[str, Any]) -> list[str]:
    """Compare the documented classes and functions, looked up by their released names as a program would."""
    broken = []
    for path, names in snapshot["names"].items():
        module = importlib.import_module(path)
        broken += missing(
            names, {name: describe(getattr(module, name)) for name in names if hasattr(module, name)}, path
        )
    return broken


@each_release
def test_released_imports_work(release: str) -> None:
    assert not broken_imports(RELEASES[release])


@each_release
def test_released_signatures_and_attributes_are_kept(release: str) -> None:
    assert not broken_signatures(RELEASES[release])


@pytest.mark.parametrize("section", sorted(SECTIONS.keys() - {"modules", "definitions", "names"}))
def test_released_names_are_kept(section: str) -> None:
    assert RELEASES["5cbee20"][section]
    for release, snapshot in RELEASES.items():
        assert not missing(snapshot.get(section), current(section), f"{release} {section}")


def test_removed_flag_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ps.cli.stop, "add_to", lambda app: app.command("stop")(lambda: None))
    assert "psctl.commands.stop.flags: --reason" in missing(RELEASES["5cbee20"]["psctl"], SECTIONS["psctl"](), "psctl")


def test_removed_argument_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ps.Client, "barrier", lambda self: None)
    assert "ps.Client.members.barrier(timeout=)" in broken_signatures(RELEASES["5cbee20"])


def test_removed_metric_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.released.interface.METRICS", {k: v for k, v in METRICS.items() if k != "staleness"})
    assert missing(RELEASES["5cbee20"]["metrics"], SECTIONS["metrics"](), "metrics") == ["metrics.staleness"]


def test_removed_module_and_function_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ps.controller.knots", None)
    monkeypatch.delattr(ps.files, "read_idx")
    assert broken_imports(RELEASES["5cbee20"]) == ["ps.controller.knots", "ps.files.read_idx"]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"x": "positional_or_keyword"}, {}),
        ({"x": "positional_or_keyword"}, {"y": "positional_or_keyword", "x": "positional_or_keyword"}),
        ({"x": "positional_or_keyword?"}, {"x": "positional_or_keyword"}),
        ({"x": "positional_or_keyword", "y": "keyword_only"}, {"y": "keyword_only"}),
    ],
)
def test_incompatible_signature_is_detected(old: dict[str, str], new: dict[str, str]) -> None:
    assert missing({"f": {"call": old}}, {"f": {"call": new}}, "ps")
    assert not missing({"f": {"call": old}}, {"f": {"call": old | {"new": "keyword_only?"}}}, "ps")
