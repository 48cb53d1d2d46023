"""Fixtures for the console tests: an in-process cluster and a real browser.

All tests share one browser, because starting it takes longer than most tests. The browser is bound to one event loop,
so the tests and their fixtures share that loop too.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, async_playwright, expect

from pistage.cli.local import embedded
from pistage.cli.local.home import LocalDataDir
from pistage.client import Client
from tests.support.console.pages import PATIENCE_MS, Served, a_page
from tests.support.e2e.processes import until
from tests.support.paths import ROOT
from tests.support.suite.needs import require

#: Browsers treat loopback addresses as secure. A *.test name reaches the master without that special treatment.
NAMES = "--host-resolver-rules=MAP *.test 127.0.0.1"
#: The console uses no WebGL, and emulating a GPU costs CPU time for every frame.
NO_GPU = ("--disable-gpu", "--disable-software-rasterizer")
expect.set_options(timeout=PATIENCE_MS)
shared = pytest_asyncio.fixture(loop_scope="session")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.parent == Path(__file__).parent and item.get_closest_marker("asyncio"):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@shared
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Served]:
    monkeypatch.setenv("PISTAGE_BIND_PATHS", "")
    choice = embedded.RuntimeChoice(runtime="host", ignores_images=True)
    home = LocalDataDir(tmp_path / "home")
    with home.lock():
        async with (
            embedded.cluster(home, choice=choice, is_lasting=True) as made,
            Client((made.url,), made.token) as client,
        ):
            await until(lambda: _has_agent(client))
            yield Served(made.url, made.token, client)


async def _has_agent(client: Client) -> bool:
    return any(agent["is_connected"] for agent in (await client.fetch_agents())["items"])


@pytest_asyncio.fixture(loop_scope="session", scope="session")
async def browser() -> AsyncIterator[Browser]:
    path = require("browser")
    async with async_playwright() as playwright:
        # Chromium's sandbox does not work as root. The browser opens only the pages of these tests.
        chromium = await playwright.chromium.launch(
            executable_path=ROOT / "tests/support/console/steady_browser.py",
            args=["--no-sandbox", NAMES, *NO_GPU],
            env=os.environ | {"PISTAGE_TEST_BROWSER": path},
        )
        yield chromium
        await chromium.close()


@shared
async def page(browser: Browser, cluster: Served) -> AsyncIterator[Page]:
    async with a_page(browser, cluster) as page:
        yield page
