"""The near end of a program in a slot: its input, output and exit code are those of this process.

Run as a file under `python -I -S`, as there is one for each process of a run.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
import threading

HEAD = struct.Struct(">BI")  # of a frame: what it is, and its bytes
INPUT, OUTPUT, ERROR, EXIT = range(4)
LOST = 255  # the exit code where the other end is gone, as ssh has it


def frame(kind: int, data: bytes) -> bytes:
    """Of the input or output of a program."""
    return HEAD.pack(kind, len(data)) + data


def main(door: str, name: str) -> int:
    """The exit code of the program."""
    link = socket.socket(socket.AF_UNIX)
    link.connect(door)
    link.sendall(name.encode() + b"\n")

    def pass_on() -> None:
        data = b"first"
        while data:  # the empty last one is the end of the input, as an encrypted connection cannot be half closed
            data = os.read(0, 1 << 16)
            link.sendall(frame(INPUT, data))

    threading.Thread(target=pass_on, daemon=True).start()
    with link.makefile("rb") as stream:
        while len(head := stream.read(HEAD.size)) == HEAD.size:
            kind, size = HEAD.unpack(head)
            data = stream.read(size)
            if kind == EXIT:
                return data[0]
            os.write(kind, data)
    os.write(2, b"the connection to its machine is lost\n")
    return LOST


if __name__ == "__main__":
    os._exit(main(*sys.argv[1:]))  # the thread may wait for input
