"""gRPC channels, options and mutual TLS. Import gRPC through this module, which sets its environment first."""

from __future__ import annotations

import asyncio
import os
from typing import Any

from ps.control.addresses import split_address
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

OPTIONS: tuple[tuple[str, int], ...] = (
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
    # Only keepalive pings detect a dead host or a partition, also behind a tunnel on loopback. gRPC sends and answers
    # them in its own threads, so a script that holds the GIL is not mistaken for an outage.
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 10_000),  # also applies to unacknowledged TCP data
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),  # keep pinging on idle streams
)


def options(host: str) -> tuple[tuple[str, int], ...]:
    """Return `OPTIONS`, which are the same for every host. Programs written for earlier releases call this."""
    return OPTIONS


def channel(address: str, key: Key | None) -> grpc.Channel:
    """Create a blocking channel to the controller at "host:port". Raise ConfigError if the address is malformed."""
    split_address("controller", address)  # gRPC would only report that it is unreachable
    if key is None:
        return grpc.insecure_channel(address, options=OPTIONS)
    return grpc.secure_channel(address, _client_credentials(key), options=(*OPTIONS, _TARGET_NAME))


def aio_channel(address: str, key: Key | None) -> aio.Channel:
    """Create an asyncio channel to the controller at "host:port"."""
    if key is None:
        return aio.insecure_channel(address, options=OPTIONS)
    return aio.secure_channel(address, _client_credentials(key), options=(*OPTIONS, _TARGET_NAME))


async def dial(address: str, key: Key | None, renew_s: float) -> aio.Channel:
    """Return a channel that has connected to the controller, however long that takes.

    TCP's backoff outlasts an outage, so one attempt is renewed every `renew_s`. Another is kept for slow links.
    """
    channels = [aio_channel(address, key)]
    attempts = [asyncio.ensure_future(channels[0].channel_ready())]
    try:
        while not (done := (await asyncio.wait(attempts, timeout=renew_s, return_when=asyncio.FIRST_COMPLETED))[0]):
            if len(channels) > 1:
                attempts.pop().cancel()
                await channels.pop().close()
            channels.append(aio_channel(address, key))
            attempts.append(asyncio.ensure_future(channels[1].channel_ready()))
        return channels.pop(attempts.index(done.pop()))
    finally:
        for attempt in attempts:
            attempt.cancel()
        for unused in channels:
            await unused.close()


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


def _client_credentials(key: Key) -> Any:
    return grpc.ssl_channel_credentials(key.certificate_pem, key.private_pem, key.certificate_pem)
