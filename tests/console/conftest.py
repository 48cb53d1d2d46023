"""A cluster in this process and a real browser that shows its console.

One browser serves all tests, for its start takes longer than most of them. It lives in one event loop, so the tests
and their fixtures share that.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, Request, async_playwright, expect

from pistage.cli.local import embedded
from pistage.cli.local.home import Home
from pistage.client import Client
from tests.e2e.processes import until

#: A browser trusts loopback addresses more than others. By such a name it finds the master, and does not.
NAMES = "--host-resolver-rules=MAP *.test 127.0.0.1"
PATIENCE_MS = 240_000  # nothing takes a twentieth of it on a machine with nothing else to do
expect.set_options(timeout=PATIENCE_MS)
shared = pytest_asyncio.fixture(loop_scope="session")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.parent == Path(__file__).parent and item.get_closest_marker("asyncio"):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@dataclass
class Served:
    """A master with an agent whose steps are plain processes."""

    url: str
    token: str
    client: Client

    async def run(self, definition: str, **parameters: Any) -> dict[str, Any]:
        """Begin a run."""
        return await self.client.submit_run({"definition": definition, "with": parameters})

    async def ended(self, definition: str, **parameters: Any) -> dict[str, Any]:
        """A run that is over."""
        run = await self.run(definition, **parameters)
        while run["finished_at"] is None:
            await asyncio.sleep(0.05)
            run = await self.client.fetch_run(run["id"])
        return run


@shared
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Served]:
    monkeypatch.setenv("PISTAGE_BIND_PATHS", "")
    choice = embedded.RuntimeChoice(runtime="host", ignores_images=True)
    home = Home(tmp_path / "home")
    with home.lock():
        async with (
            embedded.cluster(home, choice=choice, is_lasting=True) as made,
            Client((made.url,), made.token) as client,
        ):
            await until(lambda: _has_agent(client))
            yield Served(made.url, made.token, client)


async def _has_agent(client: Client) -> bool:
    return any(agent["is_connected"] for agent in (await client.fetch_agents())["items"])


def browser_path() -> str:
    """The browser of this machine. Without one, skips the test; fails it in CI."""
    named = os.environ.get("PISTAGE_TEST_BROWSER")
    for name in [named] if named else ["chromium-headless-shell", "chromium"]:
        if path := shutil.which(name):
            return path
    if os.environ.get("CI") == "true":
        pytest.fail("there is no browser: scripts/browser install")
    pytest.skip("there is no browser: scripts/browser install")


@pytest_asyncio.fixture(loop_scope="session", scope="session")
async def browser() -> AsyncIterator[Browser]:
    path = browser_path()
    async with async_playwright() as playwright:
        # As root a browser has no sandbox of its own; it shows pages of these tests alone.
        chromium = await playwright.chromium.launch(
            executable_path=Path(__file__).with_name("steady_browser.py"),
            args=["--no-sandbox", NAMES],
            env=os.environ | {"PISTAGE_TEST_BROWSER": path},
        )
        yield chromium
        await chromium.close()


@asynccontextmanager
async def a_page(browser: Browser, cluster: Served, **looks: Any) -> AsyncIterator[Page]:
    """A page that is logged in; `page.goto("/runs")`. An error that nobody caught fails the test."""
    context = await browser.new_context(
        base_url=cluster.url,
        **{"viewport": {"width": 1280, "height": 800}, **looks},
    )
    context.set_default_timeout(PATIENCE_MS)
    assert (await context.request.post("/api/v1/session", data={"token": cluster.token})).ok
    page = await context.new_page()
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    try:
        yield page
    finally:
        await context.close()
    assert not errors


@shared
async def page(browser: Browser, cluster: Served) -> AsyncIterator[Page]:
    async with a_page(browser, cluster) as page:
        yield page


class Settling:
    """Opens pages, and waits until all that they ask for has come, but for streams."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._asked: set[Request] = set()
        page.on("request", self._note)
        page.on("requestfinished", self._asked.discard)
        page.on("requestfailed", self._asked.discard)

    def _note(self, request: Request) -> None:
        if request.resource_type != "eventsource" and "follow" not in request.url:
            self._asked.add(request)

    async def open(self, path: str, *, sign: str = "h1") -> None:
        """Open a page, which has begun to show something once there is a `sign` of it."""
        await self._page.goto(path)
        await expect(self._page.locator(sign).first).to_be_visible()
        while self._asked:
            await self._page.evaluate("() => new Promise(requestAnimationFrame)")
