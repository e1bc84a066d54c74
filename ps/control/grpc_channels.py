"""gRPC channels, options and mutual TLS. Import gRPC through this module, which sets its environment first."""

from __future__ import annotations

import os
from typing import Any

from ps.control.addresses import is_loopback, split_address
from ps.transport.key import CERTIFICATE_NAME, Key
from ps.wire import HEADER_BYTES_MAX

# gRPC's fork handlers occasionally hang the child, and training scripts fork for data loading. Without the handlers, a
# child is safe as long as it does not use gRPC, which ControlLink enforces. gRPC reads this variable on import.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# At higher verbosity, gRPC prints a line to stderr for every failed handshake of an unauthenticated peer.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

import grpc as grpc
from grpc import aio as aio

SERVICE = "ps.control.v1.Control"
FRAME_BYTES_MAX = HEADER_BYTES_MAX + (64 << 10)  # the largest message plus framing

_COMMON_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_send_message_length", FRAME_BYTES_MAX),
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.so_reuseport", 0),  # otherwise two controllers could bind the same port
    ("grpc.use_local_subchannel_pool", 1),  # otherwise all links of a process share one TCP connection
    ("grpc.enable_http_proxy", 0),  # HTTP proxy variables must not apply within a cluster
    ("grpc.http2.max_ping_strikes", 0),  # otherwise idle streams are closed with "too many pings"
    # Retry quickly, because peers often start before their controller. The minimum backoff stays at gRPC's 20 s: it is
    # also the connection timeout, and connecting can take seconds on a slow link or a busy machine.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)
# Options between hosts, where only keepalive pings can detect a dead or partitioned peer.
OPTIONS = (
    *_COMMON_OPTIONS,
    # Streams survive outages of up to 20 s. gRPC also applies this timeout to unacknowledged TCP data.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),  # keep pinging on idle streams
)


def options(host: str) -> tuple[tuple[str, int], ...]:
    """Return the gRPC options for connecting to, or listening on, `host`.

    Keepalives are off on loopback: the kernel reports process exits, and a paused process (SIGSTOP, a debugger) should
    not be declared lost.
    """
    return (*_COMMON_OPTIONS, ("grpc.keepalive_time_ms", 2**31 - 1)) if is_loopback(host) else OPTIONS


def channel(address: str, key: Key | None) -> grpc.Channel:
    """Create a blocking channel to the controller at "host:port"."""
    if key is None:
        return grpc.insecure_channel(address, options=_channel_options(address))
    return grpc.secure_channel(address, _client_credentials(key), options=(*_channel_options(address), _TARGET_NAME))


def aio_channel(address: str, key: Key | None) -> aio.Channel:
    """Create an asyncio channel to the controller at "host:port"."""
    if key is None:
        return aio.insecure_channel(address, options=_channel_options(address))
    return aio.secure_channel(address, _client_credentials(key), options=(*_channel_options(address), _TARGET_NAME))


def add_port(server: aio.Server, address: str, key: Key | None) -> int:
    """Bind a server and return its port, or 0 on failure. With a key, clients must authenticate with the same key."""
    try:
        if key is None:
            return int(server.add_insecure_port(address))
        pairs = [(key.private_pem, key.certificate_pem)]
        credentials = grpc.ssl_server_credentials(pairs, key.certificate_pem, require_client_auth=True)
        return int(server.add_secure_port(address, credentials))
    except RuntimeError:
        return 0


_TARGET_NAME = ("grpc.ssl_target_name_override", CERTIFICATE_NAME)


def _channel_options(address: str) -> tuple[tuple[str, int], ...]:
    return options(split_address("controller", address)[0])


def _client_credentials(key: Key) -> Any:
    return grpc.ssl_channel_credentials(key.certificate_pem, key.private_pem, key.certificate_pem)
