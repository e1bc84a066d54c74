"""Blocking administrative calls to a controller: fetch the status or stop the job."""

from __future__ import annotations

import json
from typing import Any

from ps.control import control_pb2 as pb
from ps.control.grpc_channels import SERVICE, channel, grpc
from ps.control.key_mismatch_diagnosis import check_key
from ps.errors import ConfigError, DeadlineError
from ps.transport.key import Key

ASK_S = 5.0  # default timeout; a running controller replies within milliseconds


def fetch_status(address: str, timeout_s: float = ASK_S, key: Key | None = None) -> dict[str, Any]:
    """Return the status of the controller at "host:port". See `ControlServer.status` for its keys.

    Raises:
        DeadlineError: The controller did not respond within `timeout_s` seconds.
        ConfigError: The address is invalid or belongs to another service, or `key` is not the controller's key.
    """
    status: dict[str, Any] = json.loads(pb.StatusReply.FromString(_call(address, "Status", b"", timeout_s, key)).json)
    return status


def ask_stop(address: str, reason: str, failed: bool = False, timeout_s: float = ASK_S, key: Key | None = None) -> None:
    """Stop the job of the controller at "host:port". Workers finish their current clock first.

    Args:
        reason: Text shown to all peers.
        failed: Mark the job as failed rather than stopped early.

    Raises:
        DeadlineError: The controller did not respond within `timeout_s` seconds.
        ConfigError: The address is invalid or belongs to another service, or `key` is not the controller's key.
    """
    _call(address, "Stop", pb.StopRequest(reason=reason, failed=failed).SerializeToString(), timeout_s, key)


def check_address(what: str, address: str) -> str:
    """Return `address` if it has the form host:port. Otherwise raise ConfigError naming the option `what`."""
    host, _, port = address.rpartition(":")
    if not (host and port.isdecimal() and 0 < int(port[:6]) < 1 << 16):
        raise ConfigError(f"{what}: expected host:port of a controller, got {address!r}")
    return address


def _call(address: str, method: str, request: bytes, timeout_s: float, key: Key | None) -> bytes:
    """Make a unary call and translate gRPC failures into the errors listed for `fetch_status`."""
    check_address("controller", address)
    with channel(address, key) as connection:
        try:
            reply: bytes = connection.unary_unary(f"/{SERVICE}/{method}")(request, timeout=timeout_s)
            return reply
        except grpc.RpcError as error:
            code = error.code()
            if code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                check_key(address, key)
                raise DeadlineError(f"Cannot reach a controller at {address}. Start it or check the address.") from None
            raise ConfigError(
                f"controller: The service at {address} is not a ps controller (gRPC status {code.name})."
            ) from None
