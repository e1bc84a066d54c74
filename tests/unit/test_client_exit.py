"""`sys.exit` inside the `with` block of a client."""

import signal
import sys
from functools import partial

import pytest

from ps.client.client import Client


class Recorder(Client):
    def __init__(self):
        self.errors = []

    def close(self, error=""):
        self.errors.append(error)


@pytest.mark.parametrize(("code", "fails"), [(0, False), (None, False), (1, True), ("no data", True)])
def test_only_a_nonzero_exit_code_fails_the_job(code, fails):
    with pytest.raises(SystemExit), Recorder() as client:
        sys.exit(code)
    assert list(map(bool, client.errors)) == [fails]


def restore_and_exit(code, signum, frame):
    signal.signal(signum, signal.SIG_DFL)
    sys.exit(code)


@pytest.mark.parametrize("handler", [lambda *_: sys.exit(0), partial(restore_and_exit, 0)], ids=["lambda", "partial"])
def test_exit_from_a_signal_handler_counts_as_an_interrupted_step(handler):
    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(SystemExit), Recorder() as client:
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert "SystemExit" in client.errors[0]
