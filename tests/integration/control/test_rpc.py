"""The gRPC options take effect. gRPC silently ignores options that it does not recognize."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import grpc._cython.cygrpc as grpc_library

from ps.control.addresses import split_address
from ps.control.grpc_channels import OPTIONS
from tests.integration.control.peers import WAIT_S, ScriptedCluster

# The HTTP/2 client preface and frame types (RFC 9113).
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS, PING, GOAWAY = 4, 6, 7


def test_grpc_recognizes_every_option() -> None:
    library = Path(grpc_library.__file__).read_bytes()
    assert [name for name, _ in OPTIONS if name.encode() + b"\0" not in library] == []


def test_idle_peer_is_not_disconnected_for_too_many_pings() -> None:
    """An idle peer sends only keepalive pings, and the controller must answer all of them."""
    with (
        ScriptedCluster() as cluster,
        socket.create_connection(split_address("controller", cluster.server.address)) as peer,
    ):
        peer.settimeout(WAIT_S)
        peer.sendall(PREFACE + encode_frame(SETTINGS))
        incoming = read_frames(peer)
        for number in range(20):
            peer.sendall(encode_frame(PING, ping := struct.pack(">Q", number)))
            assert next((kind, payload) for kind, payload in incoming if kind in (PING, GOAWAY)) == (PING, ping)


def encode_frame(kind: int, payload: bytes = b"") -> bytes:
    """Encode a connection-level HTTP/2 frame without flags."""
    return struct.pack(">I", len(payload))[1:] + bytes([kind, 0]) + bytes(4) + payload


def read_frames(peer: socket.socket) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each incoming HTTP/2 frame."""
    with peer.makefile("rb") as file:
        while len(head := file.read(9)) == 9:
            yield head[3], file.read(int.from_bytes(head[:3], "big"))
