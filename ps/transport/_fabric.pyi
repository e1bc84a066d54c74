"""Stubs for native/fabric.cpp, which performs RDMA reads. It is built only if libfabric is installed."""

class Fabric:
    """A libfabric endpoint on one NIC, with its own progress thread. Failures raise RuntimeError."""

    name: bytes  # the endpoint address that peers pass to `connect`

    def __init__(self, provider: str) -> None: ...
    def connect(self, name: bytes) -> int:
        """Add the peer with this endpoint address and return its handle for `read`."""

    def add(self, address: int, size: int) -> None:
        """Register local memory as a source for remote reads and a destination for local ones."""

    def place(self, address: int) -> tuple[int, int]:
        """Return the remote key and remote address with which peers can read this registered local address."""

    def read(self, id: int, peer: int, parts: list[tuple[int, int, int, int]], word: tuple[int, int]) -> None:
        """Start an asynchronous read.

        Args:
            id: Identifies the read in the result of `done`.
            peer: A handle from `connect`.
            parts: (local address, size, remote address, key) of each buffer.
            word: (address, key) of the peer's 8-byte revocation flag. It is read last; if nonzero, the read fails.
        """

    def fileno(self) -> int:
        """Return a descriptor that is readable when `done` has results."""

    def done(self) -> list[tuple[int, str]]:
        """Return and clear the completed reads, as (id, error message or "")."""

    def close(self) -> None:
        """Stop the progress thread and end remote access to local memory."""
