"""Local client of the tunnel: exposes a remote program's stdio and exit code as its own.

Every remote process has its own client, so it runs as a plain file under `python -I -S` to stay lightweight.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
import threading

FRAME_HEADER = struct.Struct(">BI")  # frame type and payload length
INPUT, OUTPUT, ERROR, EXIT = range(4)
CONNECTION_LOST_CODE = 255  # exit code after a lost connection, as in ssh


def encode_frame(kind: int, data: bytes) -> bytes:
    """Encode a tunnel frame."""
    return FRAME_HEADER.pack(kind, len(data)) + data


def main(socket_path: str, name: str) -> int:
    """Forward stdio to and from a program in slot `name`, and return its exit code."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(socket_path)
    connection.sendall(name.encode() + b"\n")

    def forward_input() -> None:
        data = b"first"
        while data:  # an empty frame signals end of input, because TLS connections cannot be half-closed
            data = os.read(0, 1 << 16)
            connection.sendall(encode_frame(INPUT, data))

    threading.Thread(target=forward_input, daemon=True).start()
    with connection.makefile("rb") as stream:
        while len(head := stream.read(FRAME_HEADER.size)) == FRAME_HEADER.size:
            kind, size = FRAME_HEADER.unpack(head)
            data = stream.read(size)
            if kind == EXIT:
                return data[0]
            os.write(kind, data)
    os.write(2, b"Lost the connection to the remote host.\n")
    return CONNECTION_LOST_CODE


if __name__ == "__main__":
    os._exit(main(*sys.argv[1:]))  # the input thread may still be blocked
