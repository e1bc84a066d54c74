"""Support for processes that are started with stdin, stdout or stderr closed."""

from __future__ import annotations

import os
import sys
from io import TextIOWrapper


def open_standard_files() -> None:
    """Point any closed standard file descriptor (as after `<&-`) at the null device.

    Otherwise the next socket would get that descriptor: libuv aborts on it, and printed output would go to the socket.
    """
    while (fd := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(fd, True)
    os.close(fd)


def open_standard_streams() -> None:
    """Make printing safe: reopen closed standard streams, and escape characters that their encoding lacks."""
    open_standard_files()
    sys.stdin = sys.stdin or open(0)  # noqa: SIM115
    sys.stdout = sys.stdout or open(1, "w")  # noqa: SIM115
    sys.stderr = sys.stderr or open(2, "w")  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):  # notebooks replace the streams with other types
            stream.reconfigure(errors="backslashreplace")
