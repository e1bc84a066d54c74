"""Keeping PyTorch's data loader processes alive when a scheduler sends SIGTERM to every process of a job.

Otherwise they die at once, and PyTorch raises in the middle of the step that the worker has to finish.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import traceback

LOADER_MODULE = "torch.utils.data.dataloader"


def is_loader_process() -> bool:
    """Return whether a `DataLoader` has just forked this process."""
    return any(frame.f_globals.get("__name__") == LOADER_MODULE for frame, _ in traceback.walk_stack(sys._getframe()))


def obey_only_parent() -> None:
    """Exit on SIGTERM only if the parent sends it. The loader itself exits when its parent is gone.

    Call it while the process has one thread. The signal is blocked, because PyTorch replaces any handler.
    """
    parent = os.getppid()

    def wait() -> None:
        while signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent:
            pass
        os._exit(0)  # as PyTorch's handler does

    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    threading.Thread(target=wait, name="ps sigterm", daemon=True).start()
