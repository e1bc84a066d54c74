"""Waits on a host for programs that `Slots` wants to run there. It ends with its connection, and they with it."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
import subprocess
import sys
from contextlib import suppress
from typing import Any

from ps.launch.engines.base import THERE
from ps.launch.engines.tunnel_stdio import ERROR, EXIT, HEAD, OUTPUT, frame
from ps.transport.key import NAME

VARIABLE = "PS_SLOT"  # what `Slots` has told, with the name of this one
INDEX = "JOB_COMPLETION_INDEX"  # what Kubernetes calls the number of a pod
CONNECT_S = 5.0
CHUNK_BYTES = 64 << 10


def stay(told: str, number: int, **env: str) -> None:
    """Runs slot `number` in a process of its own, until the run is over. env: more for what will run there."""
    named = json.dumps({**json.loads(told), "slot": str(number)})
    subprocess.run([sys.executable, "-P", "-m", __name__], env={**os.environ, **env, VARIABLE: named})


async def dial(told: dict[str, Any], **said: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """The first address of the other machine that answers as it should. Raises: ConnectionError."""
    context = ssl.create_default_context(cadata=told["certificate"])
    for address in told["addresses"]:
        with suppress(OSError, TimeoutError):
            reader, writer = await asyncio.wait_for(
                asyncio.open_connection(address, told["port"], ssl=context, server_hostname=NAME), CONNECT_S
            )
            own = writer.get_extra_info("sockname")[0]
            writer.write(json.dumps({"word": told["word"], "address": own, **said}).encode() + b"\n")
            return reader, writer
    raise ConnectionError(f"expected psctl at one of {', '.join(told['addresses'])}, got no answer")


async def run(told: dict[str, Any], program: str) -> None:
    """One program, from its orders to its exit code."""
    reader, writer = await dial(told, program=program)
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*THERE, stdin=pipe, stdout=pipe, stderr=pipe)
    assert process.stdin is not None and process.stdout is not None and process.stderr is not None

    async def orders(to: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            while size := HEAD.unpack(await reader.readexactly(HEAD.size))[1]:
                to.write(await reader.readexactly(size))
                await to.drain()
        to.close()

    async def output(kind: int, stream: asyncio.StreamReader) -> None:
        while data := await stream.read(CHUNK_BYTES):
            with suppress(OSError):  # nobody reads it any more
                writer.write(frame(kind, data))
                await writer.drain()

    hearing = asyncio.create_task(orders(process.stdin))
    await asyncio.gather(output(OUTPUT, process.stdout), output(ERROR, process.stderr))
    code = await process.wait()
    hearing.cancel()
    with suppress(OSError):
        writer.write(frame(EXIT, bytes([code & 0xFF])))
        await writer.drain()
        writer.close()


async def main() -> None:
    """Until the connection ends."""
    told = json.loads(os.environ.pop(VARIABLE))
    reader, _ = await dial(told, slot=told.get("slot") or os.environ.get(INDEX) or socket.gethostname())
    running = set[asyncio.Task[None]]()
    while line := await reader.readline():
        task = asyncio.create_task(run(told, json.loads(line)["program"]))
        running.add(task)
        task.add_done_callback(running.discard)
    await asyncio.gather(*running, return_exceptions=True)  # their connections have ended, too


if __name__ == "__main__":
    asyncio.run(main())
