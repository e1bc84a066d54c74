"""The event loop shared by all control connections of a process, run in a reference-counted daemon thread.

There is only one loop because gRPC's asyncio layer delivers events through a single queue and socket per process, for
which two loops in different threads would race.
"""

from __future__ import annotations

import asyncio
import gc
import os
import threading
from collections.abc import Coroutine
from typing import Any, TypeVar

import uvloop

from ps.control.closed_stdio import open_standard_files
from ps.errors import ConfigError, DeadlineError

SHUTDOWN_S = 3.0  # time for remaining tasks to exit after the last connection closes, before the thread is abandoned

T = TypeVar("T")

_lock = threading.Lock()
_users = 0
_pid = 0
_loop: asyncio.AbstractEventLoop | None = None
_thread: threading.Thread | None = None


def acquire() -> asyncio.AbstractEventLoop:
    """Return the shared loop, starting it if necessary. Match each call with one call to `release`.

    Raises:
        ConfigError: This process was forked while its parent had control connections.
    """
    global _users, _pid, _loop, _thread
    with _lock:
        check_process(_pid or os.getpid())
        if _loop is None:
            open_standard_files()
            _pid, _loop = os.getpid(), uvloop.new_event_loop()
            _thread = threading.Thread(target=_run, args=(_loop,), name="ps control", daemon=True)
            _thread.start()
        _users += 1
        return _loop


def release() -> None:
    """Release the loop. The last user stops it and, unless running on the loop's thread, joins that thread."""
    global _users, _pid, _loop, _thread
    with _lock:
        _users -= 1
        if _users or _loop is None or _thread is None:
            return
        ending, _pid, _loop, _thread = (_loop, _thread), 0, None, None
        ending[0].call_soon_threadsafe(ending[0].stop)
        if threading.current_thread() is not ending[1]:
            ending[1].join(2 * SHUTDOWN_S)


def check_process(pid: int) -> None:
    """Raise ConfigError unless the current process has this pid, to catch the use of a connection after a fork."""
    if pid != os.getpid():
        raise ConfigError(
            f"A control connection opened in process {pid} cannot be used in forked process {os.getpid()}. "
            "Use the `spawn` start method, or connect only after forking."
        )


def in_loop_thread() -> bool:
    """Return whether the caller runs on the event loop thread, where blocking on the loop would deadlock."""
    return threading.current_thread() is _thread


def call(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T], timeout: float, description: str) -> T:
    """Run a coroutine on the loop and return its result. On timeout, raise DeadlineError with `description`."""
    future = asyncio.run_coroutine_threadsafe(work, loop)
    try:
        return future.result(timeout)
    except TimeoutError:
        future.cancel()
        raise DeadlineError(f"Timed out after {timeout:g} s while {description}.") from None


def _run(loop: asyncio.AbstractEventLoop) -> None:
    asyncio.set_event_loop(loop)
    try:
        loop.run_forever()
        remaining = asyncio.all_tasks(loop)
        for task in remaining:
            task.cancel()
        if remaining:
            loop.run_until_complete(asyncio.wait(remaining, timeout=SHUTDOWN_S))
        gc.collect()  # gRPC stops its thread when its last object is freed, which requires this loop
    finally:
        asyncio.set_event_loop(None)
        loop.close()
