"""Bearer tokens, login links and session cookies for the HTTP endpoints."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest

from ps.transport.key import Key, make_key, read_key
from ps.web import auth
from ps.web.auth import Guard, link, token
from ps.web.http import Request

HOST = {"host": "h1:7080"}


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> list[Key]:
    folder = tmp_path_factory.mktemp("keys")
    for name in "ab":
        make_key(str(folder / name))
    return [read_key(str(Path(folder) / name)) for name in "ab"]


def request(url: str = "/", **headers: str) -> Request:
    parts = urlsplit(url)
    return Request(parts.path, dict(parse_qsl(parts.query)), HOST | headers)


def test_access_is_open_without_key() -> None:
    assert Guard(None).refusal(request()) is None
    assert link("h1:7080", None) == "http://h1:7080/"


def test_only_bearer_token_of_same_key_is_accepted(keys: list[Key]) -> None:
    authenticator = Guard(keys[0])
    assert authenticator.refusal(request(authorization=f"Bearer {token(keys[0])}")) is None
    for wrong in ("", "Bearer", f"Bearer {token(keys[1])}", f"Basic {token(keys[0])}", "Bearer \u00e4"):
        refused = authenticator.refusal(request(authorization=wrong))
        assert refused is not None and refused.status == 401


def test_login_link_is_single_use_and_cookie_survives_restart(keys: list[Key]) -> None:
    authenticator, url = Guard(keys[0]), link("h1:7080", keys[0])
    redirect = authenticator.opened(request(url))
    assert redirect is not None and redirect.headers["Location"] == "/"
    cookie = redirect.headers["Set-Cookie"].partition(";")[0]
    for other in ("other=1", 'odd={"x": 1}', "a[b]=1", "\u00e4", ""):
        assert Guard(keys[0]).refusal(request(cookie=f"{other}; {cookie}")) is None, "ignore foreign cookies"
    assert authenticator.opened(request(url)) is None, "the link was already used"
    assert Guard(keys[1]).refusal(request(cookie=cookie)) is not None


def test_links_and_cookies_expire(keys: list[Key], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth.time, "time", lambda: 1000.0)
    url = link("h1:7080", keys[0])
    late = Guard(keys[0], now=lambda: 1000.0 + auth.LINK_S)
    assert late.opened(request(url)) is None
    redirect = Guard(keys[0], now=lambda: 1000.0).opened(request(url))
    assert redirect is not None
    cookie = redirect.headers["Set-Cookie"].partition(";")[0]
    assert late.refusal(request(cookie=cookie)) is None
    assert Guard(keys[0], now=lambda: 1000.0 + auth.COOKIE_S).refusal(request(cookie=cookie)) is not None


@pytest.mark.parametrize("forged", ["", "x", "9999999999", "9999999999.abc", "9999999999.abc.0", "\u00e4.\u00e4"])
def test_forged_credentials_are_rejected(keys: list[Key], forged: str) -> None:
    authenticator = Guard(keys[0])
    assert authenticator.opened(Request("/", {auth.PASS: forged}, HOST)) is None
    assert authenticator.refusal(request(cookie=f"ps-7080={forged}")) is not None


def test_links_and_cookies_are_not_interchangeable(keys: list[Key]) -> None:
    authenticator, url = Guard(keys[0]), link("h1:7080", keys[0])
    text = url.partition(f"{auth.PASS}=")[2]
    assert authenticator.refusal(request(cookie=f"ps-7080={text}")) is not None
    redirect = authenticator.opened(request(url))
    assert redirect is not None
    cookie = redirect.headers["Set-Cookie"].partition(";")[0].partition("=")[2]
    assert authenticator.opened(Request("/", {auth.PASS: cookie}, HOST)) is None
