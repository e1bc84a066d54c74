"""Global test setup: the dataset directory, Hypothesis profiles and a check for leaked threads.

pytest's faulthandler (see pyproject.toml) ends a hung test and prints the stack of every thread.
"""

from __future__ import annotations

import gc
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

# Set before NumPy is imported, and inherited by child processes. One BLAS thread avoids oversubscription in parallel
# test runs and makes matrix products reproducible.
for variable in ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ.setdefault(variable, "1")

no_time_limits = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}  # tolerate a busy machine
settings.register_profile("default-ps", max_examples=50, derandomize=True, **no_time_limits)
settings.register_profile("soak", max_examples=2000, print_blob=True, **no_time_limits)  # new examples in each run
settings.load_profile("soak" if os.environ.get("PS_SOAK") == "1" else "default-ps")

CHECKOUT = Path(__file__).resolve().parent.parent
THREAD_GRACE_S = 2.0  # time for threads to exit after a module's last test


def pytest_configure() -> None:
    """Disable garbage collection during test collection, where it takes seconds and frees nothing."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Freeze the imported objects, about a million with PyTorch.

    Otherwise every full collection takes half a second, and closing a control connection triggers one.
    """
    gc.freeze()
    gc.enable()


@pytest.fixture(scope="module", autouse=True)
def freeze_heap() -> None:
    """Freeze what earlier modules have imported or cached, which heap searches and collections would scan again."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session")
def data_dir() -> Path:
    """Return the dataset directory: $PS_DATA, else ../shared/data, else ./data, relative to the checkout."""
    configured = os.environ.get("PS_DATA")
    shared = CHECKOUT.parent / "shared" / "data"
    folder = Path(configured or (shared if shared.is_dir() else CHECKOUT / "data")).resolve()
    if not folder.is_dir():
        if configured:  # a typo must not turn tests off
            pytest.fail(f"PS_DATA: expected an existing dataset directory, got {configured!r}")
        pytest.skip(f"No datasets in {folder}. Run `make data`, or set PS_DATA to a directory with mnist/, a9a/, ...")
    return folder


@pytest.fixture(scope="module", autouse=True)
def check_for_leaked_threads() -> Iterator[None]:
    """Fail a test module that leaves any thread running, and show the thread's stack.

    The check is per module because a cluster shared by several tests may start threads in any of them.
    """
    before = set(threading.enumerate())
    yield
    deadline = time.monotonic() + THREAD_GRACE_S
    leaked = [thread for thread in threading.enumerate() if thread not in before]
    # pyzmq's, one per process
    leaked = [thread for thread in leaked if type(thread).__name__ != "GarbageCollectorThread"]
    for thread in leaked:
        thread.join(max(0.0, deadline - time.monotonic()))
    leaked = [thread for thread in leaked if thread.is_alive()]
    if leaked:
        frames = sys._current_frames()
        stacks = [
            f"{thread!r}\n" + "".join(traceback.format_stack(frames[thread.ident]))
            for thread in leaked
            if thread.ident in frames
        ]
        names = ", ".join(thread.name for thread in leaked)
        pytest.fail(f"threads left running by this file's tests: {names}\n" + "\n".join(stacks), pytrace=False)


@pytest.fixture
def killed_at_end(monkeypatch):
    """End in-process jobs without a final checkpoint, as SIGKILL would, so that they resume from a periodic one."""
    monkeypatch.setattr("ps.controller.core.exit_checkpoint.ExitCheckpoint.is_needed", lambda *_: False)
    monkeypatch.setattr("ps.client.exit_state.ExitStateMixin._capture_exit_state", lambda *_: None)
