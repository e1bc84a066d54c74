"""The kernel's counters for a TCP connection, which show progress within a message that takes long to transfer."""

from __future__ import annotations

import socket
import struct
from typing import NamedTuple

# From Linux's `struct tcp_info`: retransmits, unacked, rtt, bytes_acked, bytes_received, notsent_bytes.
TCP_INFO = struct.Struct("=2xB21xI40xI48xQQ8xI")


class TcpCounters(NamedTuple):
    """A snapshot of one connection."""

    received_bytes: int
    acked_bytes: int
    is_sending: bool = False  # some bytes are unsent or unacknowledged
    timeouts: int = 0  # consecutive retransmission timeouts
    rtt_s: float = 0.0


def read_counters(fd: int) -> TcpCounters | None:
    """Return the counters of a socket that the caller does not own, or None if the kernel has none or no byte came."""
    try:
        borrowed = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fd)
        try:
            info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
        finally:
            borrowed.detach()
        timeouts, unacked, rtt_us, acked, received, unsent = TCP_INFO.unpack(info)
    except (OSError, ValueError, struct.error):  # closed meanwhile, not TCP, or an emulated kernel
        return None
    return TcpCounters(received, acked, bool(unacked or unsent), timeouts, rtt_us / 1e6) if received else None
