"""Capture of child process output for the terminal, per-process log files and failure reports."""

from __future__ import annotations

import os
import selectors
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path

LINE_BYTES = 64 * 1024  # longer lines are split
CHUNK_BYTES = 64 * 1024  # pipe capacity
PARTIAL_LINE_S = 5.0  # interval for showing an unterminated line, such as a progress bar
PARTIAL_LINE_BYTES = 1024  # longer unterminated lines are assumed to be text still being written
TAIL_LINES = 200  # kept in memory per child, so that failure reports work without log files

_TRACEBACK = "Traceback (most recent call last):"
_CHAIN_MARKERS = ("The above exception was the direct cause", "During handling of the above exception")


class LogFile:
    """An append-only log file that warns once and discards further writes after an I/O error."""

    def __init__(self, path: Path, warn: Callable[[str], None]) -> None:
        self.path, self._warn = path, warn
        self._fd = -1
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o666)
        except OSError as error:
            self._disable(error)

    def write(self, data: bytes) -> None:
        """Append `data` without buffering, so that `tail -f` shows it immediately."""
        try:
            while data and self._fd >= 0:
                data = data[os.write(self._fd, data) :]
        except OSError as error:
            self._disable(error)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _disable(self, error: OSError) -> None:
        self.close()
        self._warn(f"Cannot write {self.path}: {error.strerror or error}. The run continues without this log.")


class ChildOutput:
    """The output of one child process, split into lines."""

    def __init__(self, name: str, fd: int, log: LogFile | None) -> None:
        self.name, self.fd, self.log = name, fd, log
        self.tail: deque[str] = deque(maxlen=TAIL_LINES)
        self.ended = threading.Event()
        self._partial = b""
        self._started_at = self._shown_at = float("-inf")  # both refer to the unterminated line

    def feed(self, data: bytes) -> list[str]:
        """Consume `data` and return the completed lines. Empty `data` means end of file and flushes the remainder."""
        *complete, self._partial = (self._partial + data).split(b"\n")
        if (not data and self._partial) or len(self._partial) > LINE_BYTES:
            complete.append(self._partial)
            self._partial = b""
        if complete:
            self._started_at = float("-inf")
        pieces = [line[i : i + LINE_BYTES] for line in complete for i in range(0, max(1, len(line)), LINE_BYTES)]
        # Keep only the text after the last carriage return, as a terminal would for a progress bar.
        decoded = [piece.rstrip(b"\r").rpartition(b"\r")[2].decode(errors="replace") for piece in pieces]
        self.tail.extend(decoded)
        overwritten, _, last = self._partial.rstrip(b"\r").rpartition(b"\r")
        if overwritten:  # discard overwritten text
            self._partial = b"\r" + last + b"\r" * self._partial.endswith(b"\r")
        return decoded

    def partial_line(self, now: float) -> str | None:
        """Return the unterminated line if it is due for display, or None. A new progress bar is due immediately."""
        if not self._partial:
            self._started_at = float("-inf")
            return None
        if self._started_at == float("-inf"):
            self._started_at = now
        since = self._shown_at if self._partial.startswith(b"\r") else max(self._shown_at, self._started_at)
        text = self._partial.strip(b"\r").decode(errors="replace")
        if now - since < PARTIAL_LINE_S or len(self._partial) > PARTIAL_LINE_BYTES or not text.strip():
            return None
        self._shown_at = now
        return text


class OutputReader:
    """A background thread that drains all children's pipes, so that no child blocks on its output."""

    def __init__(self, show: Callable[[str, str], None]) -> None:
        """Start the reader thread, which calls `show(name, line)` for every line."""
        self._show = show
        self._new: deque[ChildOutput] = deque()
        self._closing = False
        self._wake_r, self._wake_w = os.pipe()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wake_r, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, name="ps output", daemon=True)
        self._thread.start()

    def add(self, name: str, fd: int, log: LogFile | None) -> ChildOutput:
        """Start reading a child's pipe. Takes ownership of `fd` and `log` and closes them at end of file."""
        stream = ChildOutput(name, fd, log)
        self._new.append(stream)
        os.write(self._wake_w, b".")
        return stream

    def close(self) -> None:
        """Stop the reader thread and discard unread output."""
        if not self._closing:
            self._closing = True
            os.write(self._wake_w, b".")
            self._thread.join()
            self._selector.close()
            os.close(self._wake_r)
            os.close(self._wake_w)

    def _run(self) -> None:
        while not self._closing:
            for key, _ in self._selector.select():
                if key.data is None:
                    os.read(self._wake_r, 4096)
                    while self._new:
                        stream = self._new.popleft()
                        self._selector.register(stream.fd, selectors.EVENT_READ, stream)
                else:
                    self._read(key.data)
        for key in list(self._selector.get_map().values()):
            if key.data is not None:
                self._close_stream(key.data)

    def _read(self, stream: ChildOutput) -> None:
        data = os.read(stream.fd, CHUNK_BYTES)
        if data and stream.log is not None:
            stream.log.write(data)
        for line in stream.feed(data):
            self._show(stream.name, line)
        if (partial_line := stream.partial_line(time.monotonic())) is not None:
            self._show(stream.name, partial_line)
        if not data:
            self._close_stream(stream)

    def _close_stream(self, stream: ChildOutput) -> None:
        self._selector.unregister(stream.fd)
        os.close(stream.fd)
        if stream.log is not None:
            stream.log.close()
        stream.ended.set()


def error_tail(tail: list[str], lines: int = 20) -> list[str]:
    """Return the output from the last traceback onward, including chained exceptions.

    Without a traceback, return the last `lines` lines.
    """
    starts = [number for number, line in enumerate(tail) if is_traceback([line])]
    if not starts:
        return tail[-lines:]
    start = starts.pop()
    while starts and any(line.startswith(_CHAIN_MARKERS) for line in tail[max(0, start - 3) : start]):
        start = starts.pop()
    return tail[start:]


def is_traceback(lines: list[str]) -> bool:
    """Return whether `lines` start with a Python traceback."""
    return bool(lines) and lines[0].startswith(_TRACEBACK)
