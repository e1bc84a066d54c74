"""Messages that one end of a control stream keeps until the other end has got them: the stream may end in between."""

from __future__ import annotations

from collections import deque

GOT_EVERY = 64  # messages between two words on what is here


class Kept:
    """Frames by number, which grows."""

    def __init__(self) -> None:
        self._frames: deque[tuple[int, bytes]] = deque()
        self.nbytes = 0

    def __bool__(self) -> bool:
        return bool(self._frames)

    def add(self, number: int, frame: bytes) -> None:
        """One that leaves now, or would if there were a stream."""
        self._frames.append((number, frame))
        self.nbytes += len(frame)

    def got(self, number: int) -> None:
        """The other end has all up to this one."""
        while self._frames and self._frames[0][0] <= number:
            self.nbytes -= len(self._frames.popleft()[1])

    def left(self) -> list[bytes]:
        """What the other end has not got, as far as one knows."""
        return [frame for _, frame in self._frames]
