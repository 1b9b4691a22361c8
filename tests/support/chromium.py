"""Fixtures for a page of the fake API in a real Chromium. Unexpected console messages fail the test."""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Dialog, Page, expect, sync_playwright

from support.fake_api import FakeApi, fake_api

# The headless shell has the same engine, but takes less CPU time without the browser's user interface.
PROGRAMS = ("chromium-headless-shell", "chromium", "chromium-browser")
CHROMIUM = os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, PROGRAMS)), None)
ARGUMENTS = (
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    # Without this, it looks up hosts of its vendor. Tests stay on this machine.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
)


@dataclass
class OpenedPage:
    """A page with its errors and warnings. Tests add parts of the messages that they provoke to ``expected``.

    The page sends requests until it is left, so what answers them belongs in ``resources``, which are closed after that.
    """

    page: Page
    api: FakeApi
    messages: list[str] = field(default_factory=list)
    expected: list[str] = field(default_factory=list)
    resources: ExitStack = field(default_factory=ExitStack)

    def go(self, address: str) -> Page:
        """Open an address, relative to the API's URL."""
        self.page.goto(self.api.url + address)
        return self.page

    def record(self, message: ConsoleMessage) -> None:
        """Record errors and warnings of the browser's console."""
        if message.type in ("error", "warning"):
            self.messages.append(f"{message.text} ({message.location.get('url')})")

    def dismiss(self, dialog: Dialog) -> None:
        """Record a dialog: the page opens none, so a script of an event ran."""
        self.messages.append(f"dialog: {dialog.message}")
        dialog.dismiss()

    def unexpected(self) -> list[str]:
        """Return the messages that the test does not expect."""
        return [m for m in self.messages if not any(part in m for part in self.expected)]


# Module scope: asyncio tests cannot run while Playwright is open, because its event loop runs in this thread.
@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("Chromium was not found (apt-get install chromium-headless-shell, or set CHROMIUM to its path)")
    expect.set_options(timeout=60_000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=list(ARGUMENTS), timeout=120_000)
        yield browser
        browser.close()


@pytest.fixture
def api() -> Iterator[FakeApi]:
    with fake_api() as fake:
        yield fake


@pytest.fixture(scope="module")
def tab(chromium: Browser) -> Iterator[Page]:
    """Yield a tab for all tests of a module: a new one needs a new process, which costs more than most tests."""
    tab = chromium.new_page(reduced_motion="reduce")
    tab.set_default_timeout(60_000)
    yield tab
    tab.close()


@pytest.fixture
def opened(tab: Page, api: FakeApi) -> Iterator[OpenedPage]:
    """Yield a desktop-sized page in the light colour scheme."""
    tab.set_viewport_size({"width": 1360, "height": 860})
    tab.emulate_media(color_scheme="light")
    opened = OpenedPage(tab, api)
    listeners = {
        "console": opened.record,
        "pageerror": lambda error: opened.messages.append(f"{error} {error.stack}"),
        "dialog": opened.dismiss,
    }
    for event, listener in listeners.items():
        tab.on(event, listener)
    yield opened
    if tab.url != "about:blank":
        tab.evaluate("localStorage.clear(); sessionStorage.clear()")  # a later API may get the same port
    tab.goto("about:blank")
    tab.unroute_all(behavior="ignoreErrors")  # only now, or the page's last requests would pass the test's routes
    opened.resources.close()
    for event, listener in listeners.items():
        tab.remove_listener(event, listener)
    assert not opened.unexpected(), opened.unexpected()
