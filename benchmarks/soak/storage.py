"""The soak test's object store: SeaweedFS behind a proxy that fails requests while the file FAILING exists.

Usage: python -m benchmarks.soak.storage ADDRESS
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from contextlib import closing, suppress
from pathlib import Path

from benchmarks.seaweedfs import serve_seaweedfs

PORT = 9000
READY, FAILING = "storage-ready", "storage-failing"
ERROR = b"HTTP/1.1 %b\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
# The empty response drops the connection.
RESPONSES = itertools.cycle([ERROR % b"503 Slow Down", ERROR % b"500 Internal Server Error", b""])


async def forward(source: asyncio.StreamReader, sink: asyncio.StreamWriter, client: asyncio.StreamWriter) -> None:
    """Copy one direction of a connection. A failure can hit a request, or the response to one that has succeeded."""
    with closing(sink), suppress(OSError):
        while data := await source.read(1 << 16):
            if Path(FAILING).exists():
                print("Failed a request.", flush=True)
                client.write(next(RESPONSES))
                return
            sink.write(data)
            await sink.drain()


async def serve_proxy(address: str, upstream_port: int) -> None:
    async def relay(requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        responses, upstream = await asyncio.open_connection("127.0.0.1", upstream_port)
        await asyncio.gather(forward(requests, upstream, client), forward(responses, client, client))

    async with await asyncio.start_server(relay, address, PORT) as server:
        Path(READY).touch()
        await server.serve_forever()


def main() -> None:
    (folder := Path("seaweedfs").resolve()).mkdir()
    with serve_seaweedfs(folder) as (_, port):
        asyncio.run(serve_proxy(sys.argv[1], port))


if __name__ == "__main__":
    main()
