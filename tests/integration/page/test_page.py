"""The page of a real run in a real browser: a straggler is seen, the axis of the curves changes, text stays text."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from selenium.common.exceptions import TimeoutException
from selenium.webdriver import Chrome, ChromeOptions
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.support.wait import WebDriverWait

from ps.launch.dashboard.routes import on_show
from ps.launch.dashboard.state import EVENTS_MAX
from ps.launch.stop_rules import Report
from tests.integration.processes.helpers import Running, Stage, wait_until

DEADLINE_S = 60.0
FLAGS = (
    "--headless=new --disable-gpu --disable-quic --no-first-run --disable-background-networking "
    "--disable-component-update --disable-sync --disable-dev-shm-usage"
)
MARKUP = "<img src=x onerror=document.title='broken'>"
SCRIPT = f"""
import ps

with ps.connect() as client:
    client.register({{"w": __import__("numpy").zeros(4, "f4")}})
    while not client.should_stop:
        client.push({{"w": client.pull()["w"] * 0}})
        client.tick()
        client.log(loss=1 / client.clock, **{{"{MARKUP}": 1.0}})
"""


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    made = Stage(tmp_path)
    yield made
    made.close()


@pytest.fixture(scope="module")
def browser() -> Iterator[Chrome]:
    found = [shutil.which(name) for name in ("chromium", "chromedriver")]
    if None in found:
        pytest.skip("no chromium and chromedriver: apt-get install chromium-driver")
    options = ChromeOptions()
    options.binary_location = found[0]
    for flag in [*FLAGS.split(), *(["--no-sandbox"] if os.geteuid() == 0 else [])]:
        options.add_argument(flag)
    made = Chrome(options, Service(found[1]))
    made.set_window_size(1300, 1000)
    yield made
    made.quit()


def address(run: Running) -> str:
    """Of the page, as the run has printed it."""
    wait_until("it names its page", lambda: "Dashboard: http" in run.said(), 30.0)
    return re.findall(r"Dashboard: (\S+)", run.said())[0]


def texts(browser: Chrome, selector: str) -> list[str]:
    script = "return [...document.querySelectorAll(arguments[0])].map((one) => one.textContent)"
    found: list[str] = browser.execute_script(script, selector)
    return found


def test_the_newest_event_is_seen_after_hundreds_and_curves_over_clocks_go_forwards(browser: Chrome) -> None:
    with on_show("127.0.0.1:0", None) as page:
        assert page is not None
        board = page.board
        for number in range(EVENTS_MAX + 1):
            board.event(f"event {number}")
        # A straggler logs now and then, alone in its span.
        board.logged(Report(float(second), 0, second if second % 7 else 0, "loss", 1.0) for second in range(50))
        browser.get(f"http://{page.address}")
        wait = WebDriverWait(browser, DEADLINE_S, 0.2)
        wait.until(lambda _: texts(browser, "#events span")[:1] == [f"event {EVENTS_MAX}"])
        board.event("the newest")
        wait.until(lambda _: texts(browser, "#events span")[0] == "the newest")
        wait.until(lambda _: texts(browser, "figcaption span") == ["loss"])
        browser.find_element(By.CSS_SELECTOR, "input[value='1']").click()
        line = browser.execute_script("return document.querySelector('.mean').getAttribute('points')")
        places = [float(point.partition(",")[0]) for point in line.split()]
        assert len(places) == 50 and places == sorted(places)


def test_a_straggler_is_seen_and_what_is_logged_stays_text(stage: Stage, browser: Chrome) -> None:
    script = stage.folder / "<i>train.py"
    script.write_text(SCRIPT)
    flags = dict(workers=3, consistency="ssp:staleness=1", optimizer="sgd:lr=1", http="127.0.0.1:0")
    slow = dict(compute_s=0.02, stragglers="persistent:factor=10")  # the last one
    run = stage.psctl(script, **flags, **slow)
    browser.get(address(run))

    def until(what: Callable[[Chrome], object]) -> None:
        try:
            WebDriverWait(browser, DEADLINE_S, 0.2).until(what)
        except TimeoutException:
            pytest.fail(f"not in {DEADLINE_S:g} s; the page:\n{texts(browser, 'body')[0]}\n{run.said()}")

    until(
        lambda _: [
            text for text in texts(browser, "#map title") if re.match(r"worker [01] waits for worker 2: \d+ %", text)
        ]
    )
    assert any(text.startswith("for 2, ") for text in texts(browser, "#workers td"))
    until(lambda _: {"loss", MARKUP} <= set(texts(browser, "figcaption span")))
    assert "<i>train.py" in browser.title
    assert not browser.find_elements(By.CSS_SELECTOR, "img, i")

    def last() -> str:
        return texts(browser, "figure:first-child svg text")[-1]

    assert re.fullmatch(r"\d+:\d\d", last())
    browser.find_element(By.CSS_SELECTOR, "input[value='1']").click()
    assert last().isdecimal(), "clocks"
    run.process.terminate()
    until(lambda _: texts(browser, "#state")[0].endswith("ended: interrupted"))
    run.wait()
    assert not [one for one in browser.get_log("browser") if "ERR_CONNECTION" not in one["message"]]
