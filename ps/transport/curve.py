"""CURVE encryption and authentication of ZeroMQ connections with the cluster key.

libzmq asks the `Authenticator` to approve each client's public key (ZAP, RFC 27). The receiving thread answers these
requests, so no extra thread competes for the GIL; a handshake waits at most until the current message is handled.
"""

from __future__ import annotations

from typing import Any

import zmq
from zmq.utils import z85

from ps.transport.key import Key

ZAP_ENDPOINT = "inproc://zeromq.zap.01"  # libzmq's fixed per-context endpoint for authentication requests
OVERHEAD_BYTES = 64  # upper bound on the bytes that encryption adds to a frame
DOMAIN = b"ps"
HANDSHAKE_S = 5  # a client that has not authenticated by then is disconnected and its data discarded
NOBLOCK, POLLIN = int(zmq.NOBLOCK), int(zmq.POLLIN)


def configure_server(socket: zmq.Socket[bytes], key: Key) -> None:
    """Require the cluster key on a socket before binding it. Without an `Authenticator`, all clients are rejected."""
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    socket.setsockopt(zmq.CURVE_SECRETKEY, key.servers.secret)
    socket.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_S * 1000)
    socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)


def configure_client(socket: zmq.Socket[bytes], key: Key) -> None:
    """Set a client socket's CURVE credentials before it connects to a server that requires the cluster key."""
    socket.setsockopt(zmq.CURVE_SERVERKEY, key.servers.public)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, key.dialers.public)
    socket.setsockopt(zmq.CURVE_SECRETKEY, key.dialers.secret)


class Authenticator:
    """ZAP handler that admits only clients with the cluster key. Create it before binding; it is not thread-safe."""

    def __init__(self, context: zmq.Context[Any], key: Key) -> None:
        self._client_public_key = z85.decode(key.dialers.public)
        self._socket: zmq.Socket[bytes] = context.socket(zmq.REP)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.bind(ZAP_ENDPOINT)
        self.fd: int = self._socket.FD

    def handle_requests(self) -> None:
        """Answer all pending authentication requests without blocking."""
        while int(self._socket.getsockopt(zmq.EVENTS)) & POLLIN:
            version, request, _, _, _, mechanism, *credentials = self._socket.recv_multipart(NOBLOCK)
            admitted = mechanism == b"CURVE" and credentials == [self._client_public_key]
            status = (b"200", b"") if admitted else (b"400", b"another key")
            self._socket.send_multipart([version, request, *status, b"", b""], NOBLOCK)

    def close(self) -> None:
        """Close the handler, after which all new clients are rejected."""
        self._socket.close()
