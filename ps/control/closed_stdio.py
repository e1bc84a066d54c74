"""The three files that every program has, also where it is started without them."""

from __future__ import annotations

import os
import sys
from io import TextIOWrapper


def open_standard_files() -> None:
    """Those of stdin, stdout and stderr that are closed, as by `<&-`, lead to nowhere from now on.

    Else the next socket gets such a number: libuv refuses it, and what is printed ends up there.
    """
    while (fd := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(fd, True)
    os.close(fd)


def open_standard_streams() -> None:
    """The same for a program of ours, which prints without asking whether anybody reads, and in which encoding: letters
    that it does not have are spelled."""
    open_standard_files()
    sys.stdin = sys.stdin or open(0)  # noqa: SIM115
    sys.stdout = sys.stdout or open(1, "w")  # noqa: SIM115
    sys.stderr = sys.stderr or open(2, "w")  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):  # not a notebook's
            stream.reconfigure(errors="backslashreplace")
