"""Who may look at a cluster that has a key."""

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


def test_without_a_key_everybody_may() -> None:
    assert Guard(None).refusal(request()) is None
    assert link("h1:7080", None) == "http://h1:7080/"


def test_programs_show_the_token_of_this_key_and_no_other(keys: list[Key]) -> None:
    guard = Guard(keys[0])
    assert guard.refusal(request(authorization=f"Bearer {token(keys[0])}")) is None
    for wrong in ("", "Bearer", f"Bearer {token(keys[1])}", f"Basic {token(keys[0])}", "Bearer \u00e4"):
        refused = guard.refusal(request(authorization=wrong))
        assert refused is not None and refused.status == 401


def test_a_link_opens_once_and_its_cookie_goes_on_after_a_restart(keys: list[Key]) -> None:
    guard, opens = Guard(keys[0]), link("h1:7080", keys[0])
    opened = guard.opened(request(opens))
    assert opened is not None and opened.headers["Location"] == "/"
    cookie = opened.headers["Set-Cookie"].partition(";")[0]
    for other in ("other=1", 'odd={"x": 1}', "a[b]=1", "\u00e4", ""):
        assert Guard(keys[0]).refusal(request(cookie=f"{other}; {cookie}")) is None, "as other programs set them"
    assert guard.opened(request(opens)) is None, "it was used"
    assert Guard(keys[1]).refusal(request(cookie=cookie)) is not None


def test_links_and_cookies_end(keys: list[Key], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth.time, "time", lambda: 1000.0)
    opens = link("h1:7080", keys[0])
    late = Guard(keys[0], now=lambda: 1000.0 + auth.LINK_S)
    assert late.opened(request(opens)) is None
    opened = Guard(keys[0], now=lambda: 1000.0).opened(request(opens))
    assert opened is not None
    cookie = opened.headers["Set-Cookie"].partition(";")[0]
    assert late.refusal(request(cookie=cookie)) is None
    assert Guard(keys[0], now=lambda: 1000.0 + auth.COOKIE_S).refusal(request(cookie=cookie)) is not None


@pytest.mark.parametrize("made", ["", "x", "9999999999", "9999999999.abc", "9999999999.abc.0", "\u00e4.\u00e4"])
def test_what_nobody_with_the_key_has_made_opens_nothing(keys: list[Key], made: str) -> None:
    guard = Guard(keys[0])
    assert guard.opened(Request("/", {auth.PASS: made}, HOST)) is None
    assert guard.refusal(request(cookie=f"ps-7080={made}")) is not None


def test_a_link_is_no_cookie_and_a_cookie_no_link(keys: list[Key]) -> None:
    guard, opens = Guard(keys[0]), link("h1:7080", keys[0])
    text = opens.partition(f"{auth.PASS}=")[2]
    assert guard.refusal(request(cookie=f"ps-7080={text}")) is not None
    opened = guard.opened(request(opens))
    assert opened is not None
    cookie = opened.headers["Set-Cookie"].partition(";")[0].partition("=")[2]
    assert guard.opened(Request("/", {auth.PASS: cookie}, HOST)) is None
