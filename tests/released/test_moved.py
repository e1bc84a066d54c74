"""The import hook that serves old module paths and names."""

import importlib.util
import pickle
import subprocess
import sys
from unittest import mock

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
    assert Payloads.__module__ == Sink.__module__ == "ps.worker.io.payload_transfer"


def test_python_m_runs_a_moved_module(tmp_path):
    (tmp_path / "target.py").write_text("import sys; print(__name__, sys.argv[1:]); sys.exit(3)")
    (tmp_path / "package").mkdir()
    (tmp_path / "package/__init__.py").write_text("import ps.moved; ps.moved.MOVED['package.old'] = 'target'")
    command = [sys.executable, "-m", "package.old", "x"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stdout) == (3, "__main__ ['x']\n"), result.stderr


@pytest.mark.parametrize(
    ("path", "names"),
    [
        ("ps.buffers", {"own_memory", "allocate_private"}),
        ("ps.checkpoint.bucket", {"Bucket"}),
        ("ps.worker.core", {"cut"}),
        ("ps.compression.codecs", {"SAME", "SOME", "checked"}),
        ("ps.testing.schedules", {"Cut", "Kill", "Late", "Leaves", "Schedule", "shorten"}),
    ],
)
def test_star_import_includes_old_names(path, names):
    namespace = {}
    exec(f"from {path} import *", namespace)
    assert names <= namespace.keys()


def test_star_import_omits_old_names_that_were_not_exported():
    assert "Run" not in importlib.import_module("ps.testing.schedules").__all__


def test_old_paths_are_package_attributes_without_an_import():
    source = (
        "import ps.client, ps.launch, ps.worker\n"
        "ps.spans, ps.client.calls, ps.worker.verdicts, ps.launch.page.board, ps.client.run_client\n"
        "assert not hasattr(ps.client, 'missing')"
    )
    subprocess.run([sys.executable, "-c", source], check=True, timeout=60)


@pytest.mark.parametrize("create", [False, True])
@pytest.mark.parametrize(
    ("old", "path", "name"),
    [
        ("ps.checkpoint.parts.write_part", "ps.checkpoint.process_files", "write_checkpoint_file"),
        ("ps.worker.core.Session", "ps.worker.core.session", "Session"),
    ],
)
def test_patching_an_old_name_patches_its_successor(old, path, name, create):
    module = importlib.import_module(path)
    original = getattr(module, name)
    with mock.patch(old, create=create) as outer:
        with mock.patch(old, create=create) as inner:
            assert getattr(module, name) is inner
        assert getattr(module, name) is outer
    assert getattr(module, name) is original


def test_module_with_old_names_pickles_by_reference():
    module = importlib.import_module("ps.buffers")
    assert pickle.loads(pickle.dumps(module)) is module


def test_threads_import_an_old_path_concurrently():
    source = """
from concurrent.futures import ThreadPoolExecutor
import ps

def load(_):
    from ps.worker.verdicts import PushFuture
    return PushFuture

assert len(set(ThreadPoolExecutor(4).map(load, range(4)))) == 1
"""
    subprocess.run([sys.executable, "-c", source], check=True, timeout=60)


def test_old_package_path_serves_data_files():
    source = "import pkgutil; assert pkgutil.get_data('ps.launch.page', 'page.js')"
    subprocess.run([sys.executable, "-c", source], check=True, timeout=60)


def test_old_names_are_added_to_modules_from_another_finder(monkeypatch):
    """Frozen applications and instrumentation tools load modules through their own meta path finders."""

    class Importer:
        def find_spec(self, name, path, target=None):
            return importlib.util.spec_from_loader(name, self) if name == "ps.bundled" else None

        def create_module(self, spec):
            return None

        def exec_module(self, module):
            module.new = 1

    monkeypatch.setitem(RENAMED, "ps.bundled", {"old": "new"})
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, Importer()])
    spec = importlib.util.find_spec("ps.bundled")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    assert module.old == 1


def test_reloading_does_not_stack_attribute_hooks():
    source = """
import importlib, sys
import ps.worker.core

for _ in range(100):
    importlib.reload(ps.worker.core)
ps.worker.core.Session
sys.setrecursionlimit(50)
assert not hasattr(ps.worker.core, "missing")
"""
    subprocess.run([sys.executable, "-c", source], check=True, timeout=60)
