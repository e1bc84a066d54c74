"""A buffer of unacknowledged control messages, which are resent after a reconnect."""

from __future__ import annotations

from collections import deque

ACK_EVERY = 64  # messages per acknowledgment


class ResendBuffer:
    """Unacknowledged frames in order of increasing sequence number."""

    def __init__(self) -> None:
        self._frames: deque[tuple[int, bytes]] = deque()
        self.nbytes = 0

    def __bool__(self) -> bool:
        return bool(self._frames)

    def add(self, number: int, frame: bytes) -> None:
        """Keep an outgoing frame until it is acknowledged."""
        self._frames.append((number, frame))
        self.nbytes += len(frame)

    def acknowledge(self, number: int) -> None:
        """Discard all frames up to and including this sequence number."""
        while self._frames and self._frames[0][0] <= number:
            self.nbytes -= len(self._frames.popleft()[1])

    def unacknowledged(self) -> list[bytes]:
        """Return the unacknowledged frames, oldest first."""
        return [frame for _, frame in self._frames]
