"""Browser tests for the dashboard."""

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

from ps.launch.dashboard.routes import serve_dashboard
from ps.launch.dashboard.state import EVENTS_MAX
from ps.launch.stop_rules import MetricReport
from tests.integration.processes.helpers import ProcessHarness, RunningCommand, wait_until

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
def harness(tmp_path: Path) -> Iterator[ProcessHarness]:
    instance = ProcessHarness(tmp_path)
    yield instance
    instance.close()


@pytest.fixture(scope="module")
def browser() -> Iterator[Chrome]:
    binaries = [shutil.which(name) for name in ("chromium", "chromedriver")]
    if None in binaries:
        pytest.skip("no chromium and chromedriver: apt-get install chromium-driver")
    options = ChromeOptions()
    options.binary_location = binaries[0]
    for flag in [*FLAGS.split(), *(["--no-sandbox"] if os.geteuid() == 0 else [])]:
        options.add_argument(flag)
    driver = Chrome(options, Service(binaries[1]))
    driver.set_window_size(1300, 1000)
    yield driver
    driver.quit()


def dashboard_url(run: RunningCommand) -> str:
    """Return the dashboard URL that the run printed."""
    wait_until("the dashboard URL is printed", lambda: "Dashboard: http" in run.output(), 30.0)
    return re.findall(r"Dashboard: (\S+)", run.output())[0]


def texts(browser: Chrome, selector: str) -> list[str]:
    script = "return [...document.querySelectorAll(arguments[0])].map((node) => node.textContent)"
    contents: list[str] = browser.execute_script(script, selector)
    return contents


def test_event_list_updates_when_full_and_clock_axis_is_sorted(browser: Chrome) -> None:
    with serve_dashboard("127.0.0.1:0", None) as dashboard:
        assert dashboard is not None
        state = dashboard.state
        for number in range(EVENTS_MAX + 1):
            state.add_event(f"event {number}")
        # Every seventh bucket holds only a straggler's value, at clock 0.
        state.logged(MetricReport(float(second), 0, second if second % 7 else 0, "loss", 1.0) for second in range(50))
        browser.get(f"http://{dashboard.address}")
        wait = WebDriverWait(browser, DEADLINE_S, 0.2)
        wait.until(lambda _: texts(browser, "#events span")[:1] == [f"event {EVENTS_MAX}"])
        state.add_event("the newest")
        wait.until(lambda _: texts(browser, "#events span")[0] == "the newest")
        wait.until(lambda _: texts(browser, "figcaption span") == ["loss"])
        browser.find_element(By.CSS_SELECTOR, "input[value='1']").click()
        line = browser.execute_script("return document.querySelector('.mean').getAttribute('points')")
        x_positions = [float(point.partition(",")[0]) for point in line.split()]
        assert len(x_positions) == 50 and x_positions == sorted(x_positions)


def test_straggler_is_shown_and_logged_markup_is_escaped(harness: ProcessHarness, browser: Chrome) -> None:
    script = harness.folder / "<i>train.py"
    script.write_text(SCRIPT)
    flags = dict(workers=3, consistency="ssp:staleness=1", optimizer="sgd:lr=1", http="127.0.0.1:0")
    slow = dict(compute_s=0.02, stragglers="persistent:factor=10")  # slows down the last rank
    run = harness.psctl(script, **flags, **slow)
    browser.get(dashboard_url(run))

    def until(condition: Callable[[Chrome], object]) -> None:
        try:
            WebDriverWait(browser, DEADLINE_S, 0.2).until(condition)
        except TimeoutException:
            pytest.fail(
                f"Timed out after {DEADLINE_S:g} s. Page contents:\n{texts(browser, 'body')[0]}\n{run.output()}"
            )

    until(
        lambda _: [
            text for text in texts(browser, "#map title") if re.match(r"worker [01] waits for worker 2: \d+ %", text)
        ]
    )
    assert any(text.startswith("for 2, ") for text in texts(browser, "#workers td"))
    until(lambda _: {"loss", MARKUP} <= set(texts(browser, "figcaption span")))
    assert "<i>train.py" in browser.title
    assert not browser.find_elements(By.CSS_SELECTOR, "img, i")

    def last_tick_label() -> str:
        return texts(browser, "figure:first-child svg text")[-1]

    assert re.fullmatch(r"\d+:\d\d", last_tick_label())
    browser.find_element(By.CSS_SELECTOR, "input[value='1']").click()
    assert last_tick_label().isdecimal(), "the x axis must show clocks"
    run.process.terminate()
    until(lambda _: texts(browser, "#state")[0].endswith("ended: interrupted"))
    run.wait()
    assert not [entry for entry in browser.get_log("browser") if "ERR_CONNECTION" not in entry["message"]]
