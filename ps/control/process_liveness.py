"""Evidence of whether a peer whose connection has ended is still running."""

from __future__ import annotations

import asyncio
import os
import socket
from functools import cache
from pathlib import Path
from typing import Literal

from ps.control.host_info import BOOT_ID

PROBE_S = 1.0  # timeout of one connection attempt
ProcessState = Literal["running", "stopped", "exited", "unknown"]


@cache
def pid_namespace() -> str:
    """Return an id shared by the processes that can see each other's pids, or an empty string if there is no /proc."""
    try:
        return f"{BOOT_ID.read_text().strip()}/{Path('/proc/self/ns/pid').stat().st_ino}"
    except OSError:
        return ""


os.register_at_fork(after_in_child=pid_namespace.cache_clear)  # only a new process can be in another namespace


def process_state(namespace: str, pid: int) -> ProcessState:
    """Return the state of a process, which is unknown unless it shares this one's `pid_namespace`."""
    if not namespace or namespace != pid_namespace():
        return "unknown"
    try:
        state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return "exited"
    except OSError:
        return "unknown"
    return "exited" if state in b"ZX" else "stopped" if state in b"Tt" else "running"


async def refuses_connections(host: str, port: int) -> bool:
    """Return whether the host answers that nothing listens on the port, as opposed to accepting or staying silent."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(PROBE_S):
            is_refused = False
            for family, kind, _, _, address in await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM):
                with socket.socket(family, kind) as probe:
                    probe.setblocking(False)
                    try:
                        await loop.sock_connect(probe, address)
                    except OSError as error:
                        is_refused |= isinstance(error, ConnectionRefusedError)
                    else:
                        return False
            return is_refused
    except (OSError, UnicodeError):
        return False
