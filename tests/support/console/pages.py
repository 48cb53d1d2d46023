"""The pages of a cluster's console, in a browser that is logged in."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from playwright.async_api import Browser, Page, Request, expect

from pistage.client import Client
from tests.support.master.fakes import TOKEN, Api

PATIENCE_MS = 240_000  # nothing takes a twentieth of it on a machine with nothing else to do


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


@asynccontextmanager
async def a_page(
    browser: Browser, cluster: Served, *, login: dict[str, str] | None = None, **looks: Any
) -> AsyncIterator[Page]:
    """A page that is logged in, by default with the cluster's token. An error that nobody caught fails the test."""
    context = await browser.new_context(
        base_url=cluster.url,
        **{"viewport": {"width": 1280, "height": 800}, **looks},
    )
    context.set_default_timeout(PATIENCE_MS)
    assert (await context.request.post("/api/v1/session", data=login or {"token": cluster.token})).ok
    page = await context.new_page()
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    try:
        yield page
    finally:
        await context.close()
    assert not errors


@asynccontextmanager
async def a_page_of_master(browser: Browser, api: Api, **looks: Any) -> AsyncIterator[Page]:
    """As `a_page`, for a master whose state the test makes by commands."""
    async with Client((api.url,), TOKEN) as client, a_page(browser, Served(api.url, TOKEN, client), **looks) as page:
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
        await self._page.goto("about:blank")
        self._asked.clear()  # the end of what the last page asked for as it was left may never be reported
        await self._page.goto(path)
        await expect(self._page.locator(sign).first).to_be_visible()
        deadline = time.monotonic() + PATIENCE_MS / 1000
        while self._asked:
            assert time.monotonic() < deadline, f"{path} still waits for {[request.url for request in self._asked]}"
            await self._page.evaluate("() => new Promise(requestAnimationFrame)")
