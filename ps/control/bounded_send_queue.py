"""A bounded FIFO queue of outgoing frames for one control stream."""

from __future__ import annotations

import asyncio
from collections import deque

from ps.wire import HEADER_BYTES_MAX

BYTES_MAX = HEADER_BYTES_MAX  # limit on queued bytes; an empty queue accepts one frame of any size
FRAMES_MAX = 1 << 16


class FrameQueue:
    """The frames waiting to be written to one peer. Use it only on the event loop thread."""

    def __init__(self) -> None:
        self._frames: deque[bytes] = deque()
        self._nbytes = 0
        self._has_ended = False
        self._changed = asyncio.Event()

    def has_room(self, nbytes: int) -> bool:
        """Return whether the queue has room for a frame of this size."""
        return not self._frames or (self._nbytes + nbytes <= BYTES_MAX and len(self._frames) < FRAMES_MAX)

    def put(self, frame: bytes) -> None:
        """Queue a frame without checking the limits."""
        self._frames.append(frame)
        self._nbytes += len(frame)
        self._changed.set()

    def end(self) -> None:
        """Mark the end of the stream. Frames that are already queued are still delivered."""
        self._has_ended = True
        self._changed.set()

    async def get(self) -> bytes | None:
        """Wait for the next frame and return it, or return None at the end of the stream."""
        while not self._frames:
            if self._has_ended:
                return None
            self._changed.clear()
            await self._changed.wait()
        frame = self._frames.popleft()
        self._nbytes -= len(frame)
        return frame
