"""Bearer tokens, login links and session cookies for the HTTP endpoints."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest

from ps.transport.key import Key, make_key, read_key
from ps.web import auth
from ps.web.auth import HttpAuthenticator, bearer_token, login_link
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
    assert HttpAuthenticator(None).check(request()) is None
    assert login_link("h1:7080", None) == "http://h1:7080/"


def test_only_bearer_token_of_same_key_is_accepted(keys: list[Key]) -> None:
    authenticator = HttpAuthenticator(keys[0])
    assert authenticator.check(request(authorization=f"Bearer {bearer_token(keys[0])}")) is None
    for wrong in ("", "Bearer", f"Bearer {bearer_token(keys[1])}", f"Basic {bearer_token(keys[0])}", "Bearer \u00e4"):
        refused = authenticator.check(request(authorization=wrong))
        assert refused is not None and refused.status == 401


def test_login_link_is_single_use_and_cookie_survives_restart(keys: list[Key]) -> None:
    authenticator, url = HttpAuthenticator(keys[0]), login_link("h1:7080", keys[0])
    redirect = authenticator.redeem_link(request(url))
    assert redirect is not None and redirect.headers["Location"] == "/"
    cookie = redirect.headers["Set-Cookie"].partition(";")[0]
    for other in ("other=1", 'odd={"x": 1}', "a[b]=1", "\u00e4", ""):
        assert HttpAuthenticator(keys[0]).check(request(cookie=f"{other}; {cookie}")) is None, "ignore foreign cookies"
    assert authenticator.redeem_link(request(url)) is None, "the link was already used"
    assert HttpAuthenticator(keys[1]).check(request(cookie=cookie)) is not None


def test_links_and_cookies_expire(keys: list[Key], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth.time, "time", lambda: 1000.0)
    url = login_link("h1:7080", keys[0])
    late = HttpAuthenticator(keys[0], now=lambda: 1000.0 + auth.LINK_S)
    assert late.redeem_link(request(url)) is None
    redirect = HttpAuthenticator(keys[0], now=lambda: 1000.0).redeem_link(request(url))
    assert redirect is not None
    cookie = redirect.headers["Set-Cookie"].partition(";")[0]
    assert late.check(request(cookie=cookie)) is None
    assert HttpAuthenticator(keys[0], now=lambda: 1000.0 + auth.COOKIE_S).check(request(cookie=cookie)) is not None


@pytest.mark.parametrize("forged", ["", "x", "9999999999", "9999999999.abc", "9999999999.abc.0", "\u00e4.\u00e4"])
def test_forged_credentials_are_rejected(keys: list[Key], forged: str) -> None:
    authenticator = HttpAuthenticator(keys[0])
    assert authenticator.redeem_link(Request("/", {auth.LINK_PARAMETER: forged}, HOST)) is None
    assert authenticator.check(request(cookie=f"ps-7080={forged}")) is not None


def test_links_and_cookies_are_not_interchangeable(keys: list[Key]) -> None:
    authenticator, url = HttpAuthenticator(keys[0]), login_link("h1:7080", keys[0])
    text = url.partition(f"{auth.LINK_PARAMETER}=")[2]
    assert authenticator.check(request(cookie=f"ps-7080={text}")) is not None
    redirect = authenticator.redeem_link(request(url))
    assert redirect is not None
    cookie = redirect.headers["Set-Cookie"].partition(";")[0].partition("=")[2]
    assert authenticator.redeem_link(Request("/", {auth.LINK_PARAMETER: cookie}, HOST)) is None
