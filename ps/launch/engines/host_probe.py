"""Asks every host beforehand: does it answer, has it what the run needs, and where do they reach each other?"""

from __future__ import annotations

import fcntl
import json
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
from ps.launch.engines.base import Engine
from ps.version import __version__

ANSWER_S = 60.0  # a busy scheduler takes some seconds for a step
AT_ONCE = 32  # hosts that are asked
SIOCGIFADDR = 0x8915  # <linux/sockios.h>
LOOPBACK = "127.0.0.1"
WORD = 16  # bytes by which a host knows that it has reached this machine, and no other with the same address


@dataclass(frozen=True)
class Host:
    """What one has said. address: where the others reach it."""

    name: str
    address: str
    cores: int


def survey(flag: str, engine: Engine, files: Sequence[str]) -> tuple[str, dict[str, Host]]:
    """The address at which all hosts reach this machine, and each host by name.

    files: what has to be there. Raises: ConfigError naming the host, what was expected, what came.
    """
    names = list(dict.fromkeys(engine.hosts))
    with _listening() as (port, word), ThreadPoolExecutor(AT_ONCE) as pool:
        candidates = addresses()
        asked = json.dumps({"addresses": candidates, "port": port, "word": word, "files": list(files)})
        answers = list(pool.map(lambda name: _answer(flag, name, engine.command(name), asked), names))
    for name, answer in zip(names, answers, strict=True):
        if answer["version"] != __version__:
            raise ConfigError(
                f"{flag}: {name}: expected ps {__version__}, as here, got {answer['version']}; install it"
            )
        if answer["missing"]:
            raise ConfigError(
                f"{flag}: {name}: expected {answer['missing'][0]}, as on this machine, got nothing there; share the "
                f"folder between the hosts, or copy it"
            )
    own = next((one for one in candidates if all(one in answer["reached"] for answer in answers)), None)
    if own is None:
        lost = next((name for name, answer in zip(names, answers, strict=True) if not answer["reached"]), names[0])
        tried = ", ".join(candidates[:-1]) or "no address"
        raise ConfigError(
            f"{flag}: {lost}: expected to reach this machine at one of {tried}, got no connection; open its ports to "
            f"the hosts, or start the run on one of them"
        )
    rows = zip(names, answers, strict=True)
    return own, {name: Host(name, answer["reached"][own], answer["cores"]) for name, answer in rows}


def _answer(flag: str, name: str, command: list[str], asked: str) -> dict[str, Any]:
    """What the host says. Raises: ConfigError."""
    try:
        how: dict[str, Any] = {"capture_output": True, "text": True, "errors": "replace", "timeout": ANSWER_S}
        done = subprocess.run(command, input=f"{asked}\n", **how)
    except FileNotFoundError:
        raise ConfigError(f"{flag}: expected the command {command[0]} on this machine, got none; install it") from None
    except subprocess.TimeoutExpired:
        raise ConfigError(f"{flag}: {name}: expected an answer within {ANSWER_S:g} s, got none") from None
    with suppress(ValueError, IndexError):
        found = json.loads(done.stdout.splitlines()[-1])
        if isinstance(found, dict):
            return found
    said = [line for line in (done.stdout + done.stderr).splitlines() if line.strip()]
    why = said[-1].strip() if said else f"no word, and exit code {done.returncode}"
    raise ConfigError(f"{flag}: {name}: expected ps to start there as here, got: {why}")


@contextmanager
def _listening() -> Iterator[tuple[int, str]]:
    """Says a word that nobody else knows to whoever dials, meanwhile."""
    word = secrets.token_hex(WORD // 2)
    with socket.create_server(("", 0)) as door:

        def greet() -> None:
            with suppress(OSError):  # it is closed
                while True:
                    with door.accept()[0] as link:
                        link.sendall(word.encode())

        threading.Thread(target=greet, daemon=True).start()
        try:
            yield door.getsockname()[1], word
        finally:
            with suppress(OSError):
                door.shutdown(socket.SHUT_RDWR)  # ends the accept


def addresses() -> list[str]:
    """Those of this machine's cards, and the one that only itself reaches."""
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for _, card in socket.if_nameindex():
            with suppress(OSError):  # it has none
                answer = fcntl.ioctl(any_socket.fileno(), SIOCGIFADDR, struct.pack("256s", card.encode()[:15]))
                found.append(socket.inet_ntoa(answer[20:24]))
    return [*(address for address in found if not address.startswith("127.")), LOOPBACK]
