"""Diagnosis of a cluster key mismatch, which gRPC reports only as an unavailable controller."""

from __future__ import annotations

import socket
import ssl

from ps.control.addresses import split_address
from ps.transport.key import Key, OtherKey

KEY_CHECK_INTERVAL_S = 1.0  # check the key after this long without a reply
PROBE_TIMEOUT_S = 2.0  # probe timeout; a running controller completes the TLS handshake within milliseconds
REMEDY = "Use the same --key FILE (or PS_KEY) for all processes."


def check_key(address: str, key: Key | None) -> None:
    """Compare the key of the controller at "host:port" with `key`.

    This takes at most a few seconds, and returns normally if no process is listening.

    Raises:
        ConfigError: The keys differ, or only one side has a key.
    """
    certificate = _fetch_certificate(address)
    if certificate is None or (key is not None and certificate == key.certificate):
        return
    if key is None:
        if not certificate:
            return
        problem = "requires a cluster key, but none was given"
    elif certificate:
        problem = f"uses a different key than {key.path}"
    else:
        problem = f"uses no key (or is another program), but this process uses {key.path}"
    raise OtherKey(f"The controller at {address} {problem}. {REMEDY}")


def _fetch_certificate(address: str) -> bytes | None:
    """Return the listener's TLS certificate, empty bytes if it does not use TLS, or None if it is unreachable.

    The server sends its certificate before client authentication. It is only compared, never trusted.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    try:
        with socket.create_connection(split_address("controller", address), PROBE_TIMEOUT_S) as connection:
            try:
                with context.wrap_socket(connection) as tls:
                    return tls.getpeercert(binary_form=True)
            # A proxy closes the connection until its backend is up. The exception type depends on the Python version.
            except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
                return None
            except ssl.SSLError:
                return b""
    except (OSError, UnicodeError):  # UnicodeError means an invalid host name
        return None
