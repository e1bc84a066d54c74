"""Authentication for metrics and the dashboard: bearer tokens for programs, single-use login links for browsers.

Without a cluster key, access is open. All credentials derive from the key, so any host with the key can create a link,
and cookies remain valid after the serving process restarts.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets
import threading
import time
from collections.abc import Callable
from http import HTTPStatus

from ps.transport.key import Key
from ps.web.http import Reply, Request, text_reply

LINK_S = 600  # lifetime of a login link
COOKIE_S = 30 * 86400
LINK_PARAMETER = "pass"  # query parameter of a login link
UNAUTHORIZED_MESSAGE = (
    "Authentication required. Send the header `Authorization: Bearer TOKEN` with the token from `psctl key --token "
    "FILE`, or open the single-use link from `psctl status --dashboard` in a browser."
)


class HttpAuthenticator:
    """The access check for one HTTP server.

    Args:
        now: Returns Unix time in seconds. The hosts' clocks must agree to within the lifetime of a login link.
    """

    def __init__(self, key: Key | None, now: Callable[[], float] = time.time) -> None:
        self._secret = None if key is None else _secret(key)
        self._used: dict[str, int] = {}  # redeemed link -> its expiry time
        self._lock = threading.Lock()
        self._now = now

    def check(self, request: Request) -> Reply | None:
        """Return a 401 reply if the request lacks valid credentials, or None if it is allowed."""
        if self._secret is None or self._has_token(request) or self._has_cookie(request):
            return None
        return text_reply(UNAUTHORIZED_MESSAGE, HTTPStatus.UNAUTHORIZED)

    def redeem_link(self, request: Request) -> Reply | None:
        """Redeem a login link with a redirect that sets a session cookie. Return None unless it is valid and unused."""
        credential = request.query.get(LINK_PARAMETER)
        if self._secret is None or credential is None or not self._redeem(credential):
            return None
        expiry = int(self._now()) + COOKIE_S
        cookie = f"{_cookie_name(request)}={_sign(self._secret, 'cookie', str(expiry))}"
        headers = {"Location": "/", "Set-Cookie": f"{cookie}; Max-Age={COOKIE_S}; Path=/; HttpOnly; SameSite=Lax"}
        return Reply(b"", status=HTTPStatus.SEE_OTHER, headers=headers)

    def _has_token(self, request: Request) -> bool:
        scheme, _, credential = request.headers.get("authorization", "").partition(" ")
        assert self._secret is not None
        return scheme.lower() == "bearer" and _constant_time_equal(credential.strip(), _mac(self._secret, "token", ""))

    def _has_cookie(self, request: Request) -> bool:
        """Check for a valid session cookie, tolerating malformed cookies of other services on the same host."""
        pairs = (pair.strip().partition("=") for pair in request.headers.get("cookie", "").split(";"))
        return any(name == _cookie_name(request) and self._is_valid(value, "cookie") for name, _, value in pairs)

    def _redeem(self, credential: str) -> bool:
        if not self._is_valid(credential, "link"):
            return False
        now = int(self._now())
        with self._lock:
            self._used = {link: expiry for link, expiry in self._used.items() if expiry > now}
            is_new = credential not in self._used
            self._used[credential] = _expiry_of(credential)
        return is_new

    def _is_valid(self, credential: str, purpose: str) -> bool:
        assert self._secret is not None
        text = credential.rpartition(".")[0]
        return (
            _constant_time_equal(credential, _sign(self._secret, purpose, text))
            and _expiry_of(credential) > self._now()
        )


def bearer_token(key: Key) -> str:
    """Return the bearer token for reading metrics. It does not grant permission to join the cluster."""
    return _mac(_secret(key), "token", "")


def login_link(address: str, key: Key | None) -> str:
    """Return the URL of the dashboard at HOST:PORT. With a key, it is a single-use login link that expires."""
    if key is None:
        return f"http://{address}/"
    text = f"{int(time.time()) + LINK_S}.{secrets.token_urlsafe(9)}"
    return f"http://{address}/?{LINK_PARAMETER}={_sign(_secret(key), 'link', text)}"


def _secret(key: Key) -> bytes:
    body = b"".join(key.private_pem.split(b"-----")[2].split())
    return hashlib.sha256(b"ps web" + base64.b64decode(body)).digest()


def _mac(secret: bytes, purpose: str, text: str) -> str:
    return hmac.new(secret, f"{purpose} {text}".encode(), hashlib.sha256).hexdigest()[:32]


def _sign(secret: bytes, purpose: str, text: str) -> str:
    """Append a signature to `text`, which must start with its expiry time."""
    return f"{text}.{_mac(secret, purpose, text)}"


def _expiry_of(signed: str) -> int:
    return int(signed.partition(".")[0])


def _constant_time_equal(credential: str, expected: str) -> bool:
    return hmac.compare_digest(credential.encode(), expected.encode())


def _cookie_name(request: Request) -> str:
    """Return a cookie name that includes the port, because browsers share cookies among all ports of a host."""
    port = request.headers.get("host", "").rpartition(":")[2]
    return f"ps-{port if port.isdecimal() else 80}"
