"""Who may read metrics and the page: everybody who reaches them, or, where the cluster has a key, who shows that he has
it: programs by a token, people by a link that opens once.

All is made from the key, so a link can be made wherever the key is, and a cookie outlives the process that gave it.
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
from ps.web.http import Reply, Request, said

LINK_S = 600  # a link opens so long
COOKIE_S = 30 * 86400
PASS = "pass"  # the link's parameter
REFUSED = (
    "This cluster has a key. Programs send the header Authorization: Bearer TOKEN, with what psctl key --token FILE "
    "prints. People open the link that psctl status --page prints: it works once."
)


class Guard:
    """Of one address. now: seconds since 1970, the same on all machines to within LINK_S."""

    def __init__(self, key: Key | None, now: Callable[[], float] = time.time) -> None:
        self._secret = None if key is None else _secret(key)
        self._used: dict[str, int] = {}  # links that were opened: until when they would have
        self._lock = threading.Lock()
        self._now = now

    def refusal(self, request: Request) -> Reply | None:
        """What who may not read gets instead; None: he may."""
        if self._secret is None or self._has_token(request) or self._has_cookie(request):
            return None
        return said(REFUSED, HTTPStatus.UNAUTHORIZED)

    def opened(self, request: Request) -> Reply | None:
        """The way in for who has come by a link that was not used yet: a cookie, and the page without its parameter."""
        given = request.query.get(PASS)
        if self._secret is None or given is None or not self._takes(given):
            return None
        until = int(self._now()) + COOKIE_S
        cookie = f"{_cookie(request)}={_signed(self._secret, 'cookie', str(until))}"
        headers = {"Location": "/", "Set-Cookie": f"{cookie}; Max-Age={COOKIE_S}; Path=/; HttpOnly; SameSite=Lax"}
        return Reply(b"", status=HTTPStatus.SEE_OTHER, headers=headers)

    def _has_token(self, request: Request) -> bool:
        scheme, _, given = request.headers.get("authorization", "").partition(" ")
        assert self._secret is not None
        return scheme.lower() == "bearer" and _is(given.strip(), _mac(self._secret, "token", ""))

    def _has_cookie(self, request: Request) -> bool:
        """Beside cookies of any other program of this host's, which need not hold what they should."""
        pairs = (pair.strip().partition("=") for pair in request.headers.get("cookie", "").split(";"))
        return any(name == _cookie(request) and self._holds(value, "cookie") for name, _, value in pairs)

    def _takes(self, given: str) -> bool:
        if not self._holds(given, "link"):
            return False
        now = int(self._now())
        with self._lock:
            self._used = {link: until for link, until in self._used.items() if until > now}
            is_new = given not in self._used
            self._used[given] = _until(given)
        return is_new

    def _holds(self, given: str, purpose: str) -> bool:
        assert self._secret is not None
        text = given.rpartition(".")[0]
        return _is(given, _signed(self._secret, purpose, text)) and _until(given) > self._now()


def token(key: Key) -> str:
    """With which programs read metrics. It lets nobody join."""
    return _mac(_secret(key), "token", "")


def link(address: str, key: Key | None) -> str:
    """Of the page at HOST:PORT. With a key it opens once, within LINK_S."""
    if key is None:
        return f"http://{address}/"
    text = f"{int(time.time()) + LINK_S}.{secrets.token_urlsafe(9)}"
    return f"http://{address}/?{PASS}={_signed(_secret(key), 'link', text)}"


def _secret(key: Key) -> bytes:
    body = b"".join(key.private_pem.split(b"-----")[2].split())
    return hashlib.sha256(b"ps web" + base64.b64decode(body)).digest()


def _mac(secret: bytes, purpose: str, text: str) -> str:
    return hmac.new(secret, f"{purpose} {text}".encode(), hashlib.sha256).hexdigest()[:32]


def _signed(secret: bytes, purpose: str, text: str) -> str:
    """text: begins with the time until when it holds."""
    return f"{text}.{_mac(secret, purpose, text)}"


def _until(signed: str) -> int:
    return int(signed.partition(".")[0])


def _is(given: str, expected: str) -> bool:
    return hmac.compare_digest(given.encode(), expected.encode())


def _cookie(request: Request) -> str:
    """Cookies know hosts, not ports: two runs of one machine must not take each other's."""
    port = request.headers.get("host", "").rpartition(":")[2]
    return f"ps-{port if port.isdecimal() else 80}"
