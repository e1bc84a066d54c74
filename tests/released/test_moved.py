"""The import hook that serves old module paths and names."""

import importlib
import subprocess
import sys

import pytest

from ps.moved import MOVED
from ps.renamed import RENAMED
from tests.released.source import definitions, syntax_trees


def test_old_path_is_the_same_module_object():
    for old, new in MOVED.items():
        assert importlib.import_module(old) is importlib.import_module(new)


def test_old_paths_shadow_nothing():
    """Importing a module sets an attribute on its package, which would replace a function of the same name."""
    trees = syntax_trees()
    assert not MOVED.keys() & trees.keys()
    for old in MOVED:
        package, _, name = old.rpartition(".")
        tree = trees[MOVED.get(package, package)]
        imported = [alias.asname or alias.name for node in tree.body for alias in getattr(node, "names", ())]
        assert name not in [*definitions(tree), *imported], old


def test_old_names_resolve_and_are_not_reused():
    for path, names in RENAMED.items():
        if path.startswith("ps.spark"):  # importing it needs pyspark
            assert set(names.values()) <= set(definitions(syntax_trees()[path]))
            continue
        module = importlib.import_module(path)
        for name in names:
            assert hasattr(module, name) and name not in vars(module), f"{path}.{name}"


def test_unknown_name_raises_import_error():
    with pytest.raises(ImportError):
        from ps.worker.core import Missing  # noqa: F401


def test_worker_modules_of_the_first_release_import():
    from ps.worker.parts import cut
    from ps.worker.payloads import Payloads, Sink

    assert cut([0, 1], [8, 8]) == [[0, 1]]
    assert Payloads.__module__ == Sink.__module__ == "ps.worker.io.payloads"


def test_python_m_runs_a_moved_module(tmp_path):
    (tmp_path / "target.py").write_text("import sys; print(__name__, sys.argv[1:]); sys.exit(3)")
    (tmp_path / "package").mkdir()
    (tmp_path / "package/__init__.py").write_text("import ps.moved; ps.moved.MOVED['package.old'] = 'target'")
    command = [sys.executable, "-m", "package.old", "x"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stdout) == (3, "__main__ ['x']\n"), result.stderr
