"""`sys.exit` inside the `with` block of a client."""

import signal
import sys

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


def test_exit_from_a_signal_handler_counts_as_an_interrupted_step():
    previous = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    try:
        with pytest.raises(SystemExit), Recorder() as client:
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert "SystemExit" in client.errors[0]
