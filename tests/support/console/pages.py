"""Helpers that open a cluster's console pages in a logged-in browser."""

from __future__ import annotations

import asyncio
import json
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from playwright.async_api import Browser, Error, Page, Request, expect

from pistage.client import Client
from tests.support.master.fakes import TOKEN, Api

PATIENCE_MS = 240_000  # on an idle machine, nothing takes even 5% of this


@dataclass
class Served:
    """A running master and its client, with an agent that runs steps as host processes."""

    url: str
    token: str
    client: Client

    async def run(self, definition: str, **parameters: Any) -> dict[str, Any]:
        """Start a run."""
        return await self.client.submit_run({"definition": definition, "with": parameters})

    async def ended(self, definition: str, **parameters: Any) -> dict[str, Any]:
        """Start a run and wait until it finishes."""
        run = await self.run(definition, **parameters)
        while run["finished_at"] is None:
            await asyncio.sleep(0.05)
            run = await self.client.fetch_run(run["id"])
        return run


@asynccontextmanager
async def a_page(
    browser: Browser, cluster: Served, *, login: dict[str, str] | None = None, **looks: Any
) -> AsyncIterator[Page]:
    """Yield a logged-in page, by default using the cluster token. An uncaught JavaScript error fails the test."""
    context = await browser.new_context(
        base_url=cluster.url,
        # With motion, the icon of a running task makes the browser draw 60 frames a second.
        **{"viewport": {"width": 1280, "height": 800}, "reduced_motion": "reduce", **looks},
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
    """Yield a page like `a_page`, for a master whose state the test sets up with Raft commands."""
    async with Client((api.url,), TOKEN) as client, a_page(browser, Served(api.url, TOKEN, client), **looks) as page:
        yield page


class Settling:
    """Opens pages and waits until all their requests, except streams, have completed."""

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
        """Open a page, and wait until the selector `sign` is visible and the page's requests have completed."""
        await self._page.goto("about:blank")
        self._asked.clear()  # requests that the previous page left pending may never be reported as finished
        await self._page.goto(path)
        await expect(self._page.locator(sign).first).to_be_visible()
        deadline = time.monotonic() + PATIENCE_MS / 1000
        while self._asked:
            assert time.monotonic() < deadline, f"{path} still waits for {[request.url for request in self._asked]}"
            await self._page.evaluate("() => new Promise(requestAnimationFrame)")


async def intercept_api(page: Page, answer: Callable[[str], Awaitable[tuple[int, Any] | None]]) -> None:
    """Call `answer` with the URL of each API request. It returns a status and a JSON body, or None to ask the master.

    `Page.route` disables the browser's cache, so that every page would load all modules again.
    """

    async def respond(event: dict[str, Any]) -> None:
        request = {"requestId": event["requestId"]}
        with suppress(Error):  # the page was left or closed
            if (answered := await answer(event["request"]["url"])) is None:
                await session.send("Fetch.continueRequest", request)
                return
            status, body = answered
            response = {
                "responseCode": status,
                "responseHeaders": [{"name": "Content-Type", "value": "application/json"}],
                "body": b64encode(json.dumps(body).encode()).decode(),
            }
            await session.send("Fetch.fulfillRequest", request | response)

    session = await page.context.new_cdp_session(page)
    session.on("Fetch.requestPaused", respond)
    await session.send("Fetch.enable", {"patterns": [{"urlPattern": "*/api/v1/*"}]})


async def rerun(page: Page, way: str) -> None:
    """Select a way to rerun from the menu of a finished run."""
    await page.get_by_label("More ways to rerun").click()
    await page.locator(".reruns .sheet").get_by_text(way).click()
