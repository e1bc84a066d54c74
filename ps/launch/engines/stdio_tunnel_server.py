"""The launcher's end of the stdio tunnel, for frameworks that start remote processes but do not forward stdio.

Each slot (a pod or task) runs a `stdio_tunnel_agent` that connects to this server. For every remote program, the
launcher starts a local `stdio_tunnel_client`, which this server connects to the agent, so that it behaves like `ssh`.
Connections use TLS. Agents verify the server's certificate and authenticate with a token delivered through the
framework.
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
from ps.launch.engines import stdio_tunnel_client
from ps.launch.engines.host_probe import local_addresses
from ps.transport.key import hidden_key, read_key

START_S = 60.0  # the framework may have to start its own workers first
OPEN_S = 30.0
CLOSE_TIMEOUT_S = 5.0
POLL_S = 1.0
STDIO_COMMAND = (sys.executable, "-I", "-S", stdio_tunnel_client.__file__)
CHUNK_BYTES = 64 << 10

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class TunnelServer:
    """The tunnel server of one run. Each agent must receive `credentials` in its PS_SLOT variable."""

    def __init__(self) -> None:
        addresses = local_addresses()  # first, because it can fail
        self._folder = TemporaryDirectory(prefix="ps-")
        self._socket_path = str(Path(self._folder.name, "slots"))
        path = hidden_key()
        self._token = secrets.token_hex(16)
        self._slots: dict[str, asyncio.StreamWriter] = {}
        self._addresses: dict[str, str] = {}  # by slot name, including disconnected slots
        self._listeners: list[asyncio.Server] = []
        self._pending: dict[str, asyncio.Future[Stream]] = {}  # by program id
        self._changed = threading.Condition()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="ps tunnel", daemon=True)
        self._thread.start()
        port = asyncio.run_coroutine_threadsafe(self._listen(path), self._loop).result(START_S)
        certificate = read_key(path).certificate_pem.decode()
        self.credentials = json.dumps(
            {"addresses": addresses, "port": port, "word": self._token, "certificate": certificate}
        )

    def wait(
        self, count: int, flag: str, failed: Callable[[], str] = lambda: "", seconds: float = START_S
    ) -> list[str]:
        """Wait for `count` agents to connect and return their slot names.

        Raises:
            ConfigError: The wait timed out, or the `failed` callback returned an error message.
        """
        deadline, error = time.monotonic() + seconds, ""
        while len(self._slots) < count and time.monotonic() < deadline and not error:
            with self._changed:
                self._changed.wait_for(lambda: len(self._slots) >= count, POLL_S)
            error = failed()
        if len(self._slots) < count:
            detail = error or f"Timed out after {seconds:g} s. Check the framework's logs."
            raise ConfigError(f"{flag}: Only {len(self._slots)} of {count} tasks connected to this machine: {detail}")
        return sorted(self._slots, key=lambda name: (len(name), name))

    def command(self, name: str) -> list[str]:
        """Return a local command that runs `remote_exec` in the named slot."""
        return [*STDIO_COMMAND, self._socket_path, name]

    def address(self, name: str) -> str:
        """Return a slot's current host address, which changes if the framework reschedules the slot."""
        return self._addresses[name]

    def close(self) -> None:
        """Disconnect all agents, which terminates their programs, and stop the server."""

        async def shut_down() -> None:
            for listener in self._listeners:
                listener.close()
            for writer in self._slots.values():
                writer.close()
            others = asyncio.all_tasks() - {asyncio.current_task()}
            if others:
                await asyncio.wait(others, timeout=CLOSE_TIMEOUT_S)

        asyncio.run_coroutine_threadsafe(shut_down(), self._loop).result(2 * CLOSE_TIMEOUT_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CLOSE_TIMEOUT_S)
        self._loop.close()
        self._folder.cleanup()

    # ---- event loop thread ------------------------------------------------------------------------------------------

    async def _listen(self, key: str) -> int:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(key)
        tls_server = await asyncio.start_server(self._on_remote_connection, "0.0.0.0", 0, ssl=context)
        unix_server = await asyncio.start_unix_server(self._on_local_connection, self._socket_path)
        self._listeners = [tls_server, unix_server]  # keep references to prevent garbage collection
        port: int = tls_server.sockets[0].getsockname()[1]
        return port

    async def _on_remote_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Authenticate a remote connection, which either registers an agent or carries a requested program's stdio."""
        hello: dict[str, Any] = {}
        with suppress(ValueError, TypeError, OSError, TimeoutError):
            hello = dict(json.loads(await asyncio.wait_for(reader.readline(), OPEN_S)))
        if not secrets.compare_digest(str(hello.get("word")), self._token):
            writer.close()
            return
        if (program := self._pending.pop(str(hello.get("program")), None)) is not None:
            program.set_result((reader, writer))
            return
        name = str(hello.get("slot"))
        with self._changed:
            self._slots[name], self._addresses[name] = writer, str(hello.get("address", ""))
            self._changed.notify_all()
        await reader.read()  # returns when the agent disconnects
        with self._changed:
            if self._slots.get(name) is writer:
                del self._slots[name]

    async def _on_local_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Start a program in the slot that a local `stdio_tunnel_client` process names, and connect the two."""
        name, program = (await reader.readline()).decode().strip(), secrets.token_hex(16)
        opened = self._pending[program] = self._loop.create_future()
        try:
            self._slots[name].write(json.dumps({"program": program}).encode() + b"\n")
            remote = await asyncio.wait_for(opened, OPEN_S)
        except (KeyError, OSError, TimeoutError):
            writer.write(
                stdio_tunnel_client.encode_frame(
                    stdio_tunnel_client.ERROR, f"Remote task {name} is not responding.\n".encode()
                )
            )
            writer.close()
            return
        await asyncio.gather(_copy_stream(reader, remote[1]), _copy_stream(remote[0], writer))


async def _copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy a stream until end of file, then close the writer."""
    with suppress(OSError, ssl.SSLError):
        while data := await reader.read(CHUNK_BYTES):
            writer.write(data)
            await writer.drain()
    with suppress(OSError, ssl.SSLError):
        writer.close()
