"""A link with a fixed delay that works without the kernel's netem: `relay.py HOST NAMESPACE SECONDS`.

The relay starts in the switch's namespace and creates two TAP devices: HOST on the switch and eth0 in NAMESPACE. It
then daemonizes and forwards each frame to the other device SECONDS after it arrives.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from contextlib import suppress

TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TAP, IFF_NO_PI, IFF_VNET_HDR = 0x0002, 0x1000, 0x4000
CHECKSUM_TSO4_TSO6 = 7  # checksum and segmentation offload give fewer, larger frames
FRAME_BYTES_MAX = 70_000
READ_BATCH = 64  # bounds how long reading can postpone frames that are due


def open_tap(name: str) -> int:
    """Create a TAP device and return its non-blocking file descriptor."""
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR))
    fcntl.ioctl(fd, TUNSETOFFLOAD, CHECKSUM_TSO4_TSO6)
    return fd


def forward(near: int, far: int, delay_s: float) -> None:
    """Forward frames in both directions until the process is killed."""
    queues: dict[int, deque[tuple[float, bytes]]] = {near: deque(), far: deque()}  # (due time, frame) by destination
    while True:
        due = min((queue[0][0] for queue in queues.values() if queue), default=None)
        wait_s = None if due is None else max(0.0, due - time.monotonic())
        for fd in select.select([near, far], [], [], wait_s)[0]:
            queue = queues[far if fd == near else near]
            with suppress(BlockingIOError):
                for _ in range(READ_BATCH):
                    frame = os.read(fd, FRAME_BYTES_MAX)
                    queue.append((time.monotonic() + delay_s, frame))
        for fd, queue in queues.items():
            while queue and queue[0][0] <= time.monotonic():
                try:
                    os.write(fd, queue.popleft()[1])
                except OSError:
                    continue  # as on a real link, a frame is lost if the interface is down


def main() -> None:
    host, namespace, delay_s = sys.argv[1:]
    near, far = open_tap(host), open_tap(f"{host}-far")
    subprocess.run(["ip", "link", "set", f"{host}-far", "netns", namespace, "name", "eth0"], check=True)
    if os.fork():
        os._exit(0)
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):
        os.dup2(null, fd)
    forward(near, far, float(delay_s))


if __name__ == "__main__":
    main()
