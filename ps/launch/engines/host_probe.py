"""Pre-launch check of every remote host: connectivity, `ps` version and required files."""

from __future__ import annotations

import fcntl
import json
import os
import secrets
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from ps.errors import ConfigError
from ps.launch.engines.base import LauncherBackend
from ps.version import __version__

PROBE_TIMEOUT_S = 60.0  # a busy scheduler can take many seconds to start a job step
CONCURRENT_PROBES = 32
SIOCGIFADDR = 0x8915  # <linux/sockios.h>
LOOPBACK = "127.0.0.1"
INTERFACE_VARIABLE = "PS_INTERFACE"  # hosts use the address from which they reach it, so it selects their network too
TOKEN_LENGTH = 16  # length of the token that proves a host reached this machine and not another with the same address


@dataclass(frozen=True)
class ProbedHost:
    """The probe result for one host. `address` is where the other hosts reach it."""

    name: str
    address: str
    cores: int


def probe_hosts(flag: str, engine: LauncherBackend, files: Sequence[str]) -> tuple[str, dict[str, ProbedHost]]:
    """Probe all hosts of a backend in parallel.

    Returns:
        An address of this machine that every host can reach, and the probe results by host name.

    Raises:
        ConfigError: A host does not respond, has another `ps` version, lacks one of `files` or cannot connect back.
    """
    names = list(dict.fromkeys(engine.hosts))
    with _serve_token() as (port, token), ThreadPoolExecutor(CONCURRENT_PROBES) as pool:
        candidates = local_addresses()
        request = json.dumps({"addresses": candidates, "port": port, "word": token, "files": list(files)})
        answers = list(pool.map(lambda name: _probe_host(flag, name, engine.command(name), request), names))
    for name, answer in zip(names, answers, strict=True):
        if answer["version"] != __version__:
            raise ConfigError(
                f"{flag}: {name}: The host has ps {answer['version']}. Install {__version__} to match this machine."
            )
        if answer["missing"]:
            raise ConfigError(
                f"{flag}: {name}: {answer['missing'][0]} does not exist on the host. "
                "Copy it there or use a shared file system."
            )
    local_address = next(
        (address for address in candidates if all(address in answer["reached"] for answer in answers)), None
    )
    if local_address is None:
        isolated_host = next(
            (name for name, answer in zip(names, answers, strict=True) if not answer["reached"]), names[0]
        )
        tried = ", ".join(candidates[:-1]) or "no address"
        raise ConfigError(
            f"{flag}: {isolated_host}: The host cannot connect to this machine (tried {tried}). "
            "Open this machine's ports to the hosts, or launch from one of them."
        )
    rows = zip(names, answers, strict=True)
    return local_address, {
        name: ProbedHost(name, answer["reached"][local_address], answer["cores"]) for name, answer in rows
    }


def _probe_host(flag: str, name: str, command: list[str], request: str) -> dict[str, Any]:
    """Send the probe request to one host and return its reply. Raise ConfigError if that fails."""
    try:
        run_args: dict[str, Any] = {
            "capture_output": True,
            "text": True,
            "errors": "replace",
            "timeout": PROBE_TIMEOUT_S,
        }
        result = subprocess.run(command, input=f"{request}\n", **run_args)
    except FileNotFoundError:
        raise ConfigError(f"{flag}: Command {command[0]} not found. Install it on this machine.") from None
    except subprocess.TimeoutExpired:
        raise ConfigError(f"{flag}: {name}: The host did not respond within {PROBE_TIMEOUT_S:g} s.") from None
    with suppress(ValueError, IndexError):
        reply = json.loads(result.stdout.splitlines()[-1])
        if isinstance(reply, dict):
            return reply
    output = [line for line in (result.stdout + result.stderr).splitlines() if line.strip()]
    reason = output[-1].strip() if output else f"no output, exit code {result.returncode}"
    raise ConfigError(f"{flag}: {name}: Could not start ps on the host: {reason}")


@contextmanager
def _serve_token() -> Iterator[tuple[int, str]]:
    """Listen on a free port, send a random token to every connection, and yield (port, token)."""
    token = secrets.token_hex(TOKEN_LENGTH // 2)
    with socket.create_server(("", 0)) as listener:

        def greet() -> None:
            with suppress(OSError):  # the listener was closed
                while True:
                    with listener.accept()[0] as connection:
                        connection.sendall(token.encode())

        threading.Thread(target=greet, daemon=True).start()
        try:
            yield listener.getsockname()[1], token
        finally:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # unblocks `accept`


def local_addresses() -> list[str]:
    """Return the IPv4 addresses of this machine's network interfaces, or only of PS_INTERFACE, with loopback last.

    Raises:
        ConfigError: PS_INTERFACE names no interface with an IPv4 address.
    """
    assigned = _interface_addresses()
    if interface := os.environ.get(INTERFACE_VARIABLE):
        if interface not in assigned:
            raise ConfigError(f"{INTERFACE_VARIABLE}: expected one of {', '.join(assigned)}, got {interface!r}")
        assigned = {interface: assigned[interface]}
    return [*(address for address in assigned.values() if not address.startswith("127.")), LOOPBACK]


def _interface_addresses() -> dict[str, str]:
    assigned = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for _, interface in socket.if_nameindex():
            with suppress(OSError):  # the interface has no IPv4 address
                answer = fcntl.ioctl(sock.fileno(), SIOCGIFADDR, struct.pack("256s", interface.encode()[:15]))
                assigned[interface] = socket.inet_ntoa(answer[20:24])
    return assigned
