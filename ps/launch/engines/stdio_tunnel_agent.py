"""The remote end of the tunnel: connects to the launcher's `TunnelServer` and runs programs on request.

The agent and its programs exit when the connection closes.
"""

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

from ps.launch.engines.base import REMOTE_EXEC_COMMAND
from ps.launch.engines.stdio_tunnel_client import ERROR, EXIT, FRAME_HEADER, OUTPUT, encode_frame
from ps.transport.key import CERTIFICATE_NAME

VARIABLE = "PS_SLOT"  # JSON with the tunnel credentials and this agent's slot name
POD_INDEX_VARIABLE = "JOB_COMPLETION_INDEX"  # pod index in a Kubernetes Indexed Job
CONNECT_S = 5.0
CHUNK_BYTES = 64 << 10


def run_tunnel_agent(credentials: str, number: int, **env: str) -> None:
    """Run the agent for slot `number` in a subprocess until the run ends. Its programs inherit `env`."""
    slot_config = json.dumps({**json.loads(credentials), "slot": str(number)})
    subprocess.run([sys.executable, "-P", "-m", __name__], env={**os.environ, **env, VARIABLE: slot_config})


async def connect(credentials: dict[str, Any], **fields: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first launcher address that presents the expected certificate, or raise ConnectionError."""
    context = ssl.create_default_context(cadata=credentials["certificate"])
    for address in credentials["addresses"]:
        with suppress(OSError, TimeoutError):
            reader, writer = await asyncio.wait_for(
                asyncio.open_connection(address, credentials["port"], ssl=context, server_hostname=CERTIFICATE_NAME),
                CONNECT_S,
            )
            local_address = writer.get_extra_info("sockname")[0]
            writer.write(json.dumps({"word": credentials["word"], "address": local_address, **fields}).encode() + b"\n")
            return reader, writer
    raise ConnectionError(f"Cannot connect to psctl at any of {', '.join(credentials['addresses'])}.")


async def run(credentials: dict[str, Any], program: str) -> None:
    """Run one program and forward its stdio and exit code over a new connection."""
    reader, writer = await connect(credentials, program=program)
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*REMOTE_EXEC_COMMAND, stdin=pipe, stdout=pipe, stderr=pipe)
    assert process.stdin is not None and process.stdout is not None and process.stderr is not None

    async def forward_input(stdin: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            while size := FRAME_HEADER.unpack(await reader.readexactly(FRAME_HEADER.size))[1]:
                stdin.write(await reader.readexactly(size))
                await stdin.drain()
        stdin.close()

    async def forward_output(kind: int, stream: asyncio.StreamReader) -> None:
        while data := await stream.read(CHUNK_BYTES):
            with suppress(OSError):  # the launcher disconnected
                writer.write(encode_frame(kind, data))
                await writer.drain()

    input_task = asyncio.create_task(forward_input(process.stdin))
    await asyncio.gather(forward_output(OUTPUT, process.stdout), forward_output(ERROR, process.stderr))
    code = await process.wait()
    input_task.cancel()
    with suppress(OSError):
        writer.write(encode_frame(EXIT, bytes([code & 0xFF])))
        await writer.drain()
        writer.close()


async def main() -> None:
    """Start programs on request until the launcher closes the connection."""
    credentials = json.loads(os.environ.pop(VARIABLE))
    reader, _ = await connect(
        credentials, slot=credentials.get("slot") or os.environ.get(POD_INDEX_VARIABLE) or socket.gethostname()
    )
    running = set[asyncio.Task[None]]()
    while line := await reader.readline():
        task = asyncio.create_task(run(credentials, json.loads(line)["program"]))
        running.add(task)
        task.add_done_callback(running.discard)
    await asyncio.gather(*running, return_exceptions=True)  # their connections have closed too


if __name__ == "__main__":
    asyncio.run(main())
