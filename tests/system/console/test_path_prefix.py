"""Browser tests for the console behind a reverse proxy that serves the master under the path prefix /ci."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

import pytest
from playwright.async_api import Browser, expect
from yarl import URL

from pistage.client import Client
from tests.support.console.pages import PATIENCE_MS, Served

pytestmark = [pytest.mark.browser]

REPORT = "name: Report\nartifacts: {report: r/}\nrun: mkdir -p r/a; echo '<h1>Passed</h1>' >r/a/index.html; echo made"


@asynccontextmanager
async def below_ci(cluster: Served, header: bytes, strays: list[bytes]) -> AsyncIterator[str]:
    """Run such a proxy and yield its URL. The proxy adds `header`, and records requests outside /ci in `strays`."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while piece := await reader.read(65536):
                writer.write(piece.replace(b"\r\n", b"\r\nConnection: close\r\n", piece.startswith(b"HTTP/1.1 ")))

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            if not (line := await reader.readline()) or b" /ci/" not in line:
                strays.extend(line.split()[1:2])
                return
            answers, asks = await asyncio.open_connection("127.0.0.1", URL(cluster.url).port)
            asks.write(line.replace(b" /ci/", b" /", 1) + header)
            await asyncio.gather(copy(reader, asks), copy(answers, writer))

    async with asyncio.TaskGroup() as group:
        server = await asyncio.start_server(lambda *ends: group.create_task(serve(*ends)), "127.0.0.1", 0)
        with closing(server):
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/ci"


@pytest.mark.parametrize("header", [b"", b"X-Forwarded-Prefix: /ci\r\n"], ids=["silent", "named"])
async def test_logins_pages_and_reports_stay_under_the_prefix(cluster: Served, browser: Browser, header: bytes) -> None:
    run, strays = await cluster.ended(REPORT), list[bytes]()
    async with (
        below_ci(cluster, header, strays) as url,
        Client([url], cluster.token) as client,
        await browser.new_context() as context,
    ):
        context.set_default_timeout(PATIENCE_MS)
        page = await context.new_page()
        await page.goto((await client.make_login_link(f"/runs/{run['id']}"))["url"])
        await page.get_by_role("link", name="Full log").click()
        await page.reload()
        await expect(page.locator(".log .row").filter(has_text="made")).to_be_visible()
        assert page.url.startswith(f"{url}/runs/{run['id']}/log")
        await page.get_by_role("link", name="Runs", exact=True).first.click()
        await cluster.run("name: Later\nrun: 'true'")
        await expect(page.get_by_text("Later#1")).to_be_visible()
        await page.goto(f"{url}/api/v1/runs/{run['id']}/artifacts/main/report/a?view=1")
        await expect(page.get_by_role("heading", name="Passed")).to_be_visible()

        await context.clear_cookies()
        await page.goto(f"{url}/search?grep=a")
        await page.get_by_label("Cluster token").fill(cluster.token)
        await page.keyboard.press("Enter")
        await expect(page).to_have_url(f"{url}/search?grep=a")
    assert set(strays) <= {b"/favicon.ico"}
