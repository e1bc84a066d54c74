"""For frameworks that start processes, but give nobody their input and output: each host has a slot that dials here.

A slot (`slot.py`) waits for orders. For each program that is to run there, `attach.py` is started here and connected
with it: so an engine's command is what it is for `ssh`. All of it is encrypted. A slot knows this end by its
certificate, and shows a word that its framework has given it.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import ssl
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ps.errors import ConfigError
from ps.launch.engines import tunnel_stdio
from ps.launch.engines.host_probe import addresses
from ps.transport.key import hidden_key, read_key

START_S = 60.0  # a framework may have to start workers of its own first
OPEN_S = 30.0
END_S = 5.0
LOOK_S = 1.0
ATTACH = (sys.executable, "-I", "-S", tunnel_stdio.__file__)
CHUNK_BYTES = 64 << 10

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Slots:
    """The slots of one run, by name. `told` is what each of them has to be given, in its environment variable."""

    def __init__(self) -> None:
        self._folder = TemporaryDirectory(prefix="ps-")
        self._door = str(Path(self._folder.name, "slots"))
        path = hidden_key()
        self._word = secrets.token_hex(16)
        self._slots: dict[str, asyncio.StreamWriter] = {}
        self._addresses: dict[str, str] = {}  # by name, also of those that are gone
        self._doors: list[asyncio.Server] = []
        self._opened: dict[str, asyncio.Future[Stream]] = {}  # by word
        self._changed = threading.Condition()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="ps slots", daemon=True)
        self._thread.start()
        port = asyncio.run_coroutine_threadsafe(self._listen(path), self._loop).result(START_S)
        certificate = read_key(path).certificate_pem.decode()
        self.told = json.dumps({"addresses": addresses(), "port": port, "word": self._word, "certificate": certificate})

    def wait(
        self, count: int, flag: str, failed: Callable[[], str] = lambda: "", seconds: float = START_S
    ) -> list[str]:
        """The names of so many slots. failed: why none will come. Raises: ConfigError where they do not come."""
        deadline, why = time.monotonic() + seconds, ""
        while len(self._slots) < count and time.monotonic() < deadline and not why:
            with self._changed:
                self._changed.wait_for(lambda: len(self._slots) >= count, LOOK_S)
            why = failed()
        if len(self._slots) < count:
            got = why or f"{len(self._slots)} within {seconds:g} s; look at the framework's own logs"
            raise ConfigError(f"{flag}: expected {count} places that reach this machine, got: {got}")
        return sorted(self._slots, key=lambda name: (len(name), name))

    def command(self, name: str) -> list[str]:
        """As that of an engine."""
        return [*ATTACH, self._door, name]

    def address(self, name: str) -> str:
        """Of its machine. A framework may start a slot anew on another one."""
        return self._addresses[name]

    def close(self) -> None:
        """Ends all slots, and what runs in them."""

        async def end() -> None:
            for door in self._doors:
                door.close()
            for writer in self._slots.values():
                writer.close()
            others = asyncio.all_tasks() - {asyncio.current_task()}
            if others:
                await asyncio.wait(others, timeout=END_S)

        asyncio.run_coroutine_threadsafe(end(), self._loop).result(2 * END_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(END_S)
        self._loop.close()
        self._folder.cleanup()

    # ---- in the thread ----------------------------------------------------------------------------------------------

    async def _listen(self, key: str) -> int:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(key)
        far = await asyncio.start_server(self._on_far, "0.0.0.0", 0, ssl=context)
        near = await asyncio.start_unix_server(self._on_near, self._door)
        self._doors = [far, near]  # asyncio closes what nobody holds
        port: int = far.sockets[0].getsockname()[1]
        return port

    async def _on_far(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """A slot, or the program that it was asked for."""
        said: dict[str, Any] = {}
        with suppress(ValueError, TypeError, OSError, TimeoutError):
            said = dict(json.loads(await asyncio.wait_for(reader.readline(), OPEN_S)))
        if not secrets.compare_digest(str(said.get("word")), self._word):
            writer.close()
            return
        if (program := self._opened.pop(str(said.get("program")), None)) is not None:
            program.set_result((reader, writer))
            return
        name = str(said.get("slot"))
        with self._changed:
            self._slots[name], self._addresses[name] = writer, str(said.get("address", ""))
            self._changed.notify_all()
        await reader.read()  # until it ends
        with self._changed:
            if self._slots.get(name) is writer:
                del self._slots[name]

    async def _on_near(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """An `attach` that wants a program in a slot."""
        name, program = (await reader.readline()).decode().strip(), secrets.token_hex(16)
        opened = self._opened[program] = self._loop.create_future()
        try:
            self._slots[name].write(json.dumps({"program": program}).encode() + b"\n")
            far = await asyncio.wait_for(opened, OPEN_S)
        except (KeyError, OSError, TimeoutError):
            writer.write(tunnel_stdio.frame(tunnel_stdio.ERROR, f"place {name} does not answer\n".encode()))
            writer.close()
            return
        await asyncio.gather(_pass_on(reader, far[1]), _pass_on(far[0], writer))


async def _pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """To the end; then the other side hears of it."""
    with suppress(OSError, ssl.SSLError):
        while data := await reader.read(CHUNK_BYTES):
            writer.write(data)
            await writer.drain()
    with suppress(OSError, ssl.SSLError):
        writer.close()
