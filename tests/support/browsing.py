"""Visit every tab of the page of a real deployment in Chromium."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
from playwright.sync_api import Page, expect, sync_playwright

from fluvial.services.api import run_api
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.chromium import ARGUMENTS, CHROMIUM
from support.page_layout import overflow_px
from support.ports import PORTS
from support.settings import configured

SHOWN = ".readout tbody tr:visible, .fleet tbody tr, .result tbody tr"


@contextmanager
def served_api(settings: Settings) -> Iterator[str]:
    """Run the API in a thread, which saves the start of a process, and yield its URL."""
    url = f"http://127.0.0.1:{PORTS.pick()}"
    settings = configured(settings, api={"url": url, "auth": "none"})
    started: Future[asyncio.Task[None]] = Future()

    async def serve() -> None:
        task = asyncio.current_task()
        try:
            with suppress(asyncio.CancelledError):
                await run_api(settings, load_catalog(settings), ready=lambda: started.set_result(task))
        except Exception as e:
            started.set_exception(e)

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    task = started.result(120)
    try:
        yield url
    finally:
        task.get_loop().call_soon_threadsafe(task.cancel)
        thread.join(60)


def check_page(settings: Settings, folder: Path) -> None:
    """Require that each declared view shows its rows, and that no tab has an error. Does nothing without Chromium.

    The paths of the settings are relative to ``folder``.
    """
    if CHROMIUM is None:
        return
    errors: list[str] = []
    declarations = ",".join(str(folder / name) for name in settings.worker.declarations.split(","))
    settings = configured(settings, worker={"declarations": declarations})
    with served_api(settings) as url, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=list(ARGUMENTS), timeout=120_000)
        page = browser.new_page(viewport={"width": 390, "height": 844})
        page.set_default_timeout(60_000)
        expect.set_options(timeout=60_000)
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        page.on("pageerror", lambda error: errors.append(str(error)))
        catalog = load_catalog(settings)
        # The rows of fixed data expire one day. The audit checks whether that day has come.
        expiring = [view.name for view in catalog.views if view.declared.retention_ms]
        # An alert view only has rows while one of its alerts fires.
        resolved = [view.name for view in catalog.views if view.declared.alert and _is_empty(url, view.name)]
        _visit_views(page, url, [view.name for view in catalog.views], expiring, resolved)
        browser.close()
    assert errors == []


def _is_empty(url: str, view: str) -> bool:
    return not httpx.post(f"{url}/v1/sql", json={"sql": f"FROM {view} LIMIT 1"}, timeout=60).json()["rows"]


def _visit_views(page: Page, url: str, tables: list[str], expiring: list[str], resolved: list[str]) -> None:
    may_be_empty = {*expiring, *resolved}
    page.goto(f"{url}/?view=status")
    expect(page.locator(".node")).to_have_count(len(httpx.get(f"{url}/v1/declaration").json()["graph"]))
    for table in tables:
        page.locator(".node").get_by_role("link", name=table, exact=True).first.click()
        shown = ".answer th" if table in may_be_empty else SHOWN
        page.locator(f"{shown}, .state.failed, .state.empty").first.wait_for()
        unexpected = ".state.failed" if table in may_be_empty else ".state.failed, .state.empty"
        assert page.locator(unexpected).all_text_contents() == [], table
        assert overflow_px(page) == 0, table
        page.get_by_role("navigation").get_by_role("link", name="Status").click()
    page.get_by_role("navigation").get_by_role("link", name="SQL").click()
    page.get_by_text("Tables, views and history").click()
    entries = page.locator(".schema summary")
    entries.first.wait_for()
    names = entries.all_text_contents()
    entries.nth(names.index(min(set(names).difference(resolved)))).click()
    page.get_by_role("link", name="Show some rows").first.click()
    page.locator(".result tbody tr").first.wait_for()
