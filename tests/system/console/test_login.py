"""Browser tests for logging in to the console with a login link or the cluster token, and for logging out."""

import aiohttp
import pytest
from playwright.async_api import Browser, Page, expect

from pistage.master.logins import sessions
from tests.support.console.pages import PATIENCE_MS, Served, a_page

pytestmark = [pytest.mark.browser]


async def test_login_link_works_only_once(cluster: Served, browser: Browser) -> None:
    run = await cluster.ended("name: Hello\nrun: echo hello\n")
    link = await cluster.client.make_login_link(f"/runs/{run['id']}")
    for is_first in (True, False):
        context = await browser.new_context()
        context.set_default_timeout(PATIENCE_MS)
        page = await context.new_page()
        await page.goto(link["url"])
        if is_first:
            await expect(page.get_by_role("heading", name="Hello#1")).to_be_visible()
            assert page.url == f"{cluster.url}/runs/{run['id']}"
            (cookie,) = await context.cookies()
            assert cookie["name"].startswith("pistage_session_")
            assert (cookie["httpOnly"], cookie["sameSite"]) == (True, "Lax")
            readable = await page.evaluate("document.cookie + JSON.stringify(localStorage) + location")
            assert cookie["value"] not in readable
        else:
            await expect(page.get_by_text("this link has been used")).to_be_visible()
        await context.close()


async def test_token_login_returns_to_the_requested_page(cluster: Served, browser: Browser) -> None:
    context = await browser.new_context(base_url=cluster.url)
    context.set_default_timeout(PATIENCE_MS)
    page = await context.new_page()
    await page.goto("/search?grep=a%26b%23c")
    for token in ("wrong", cluster.token):
        await page.get_by_label("Cluster token").fill(token)
        await page.keyboard.press("Enter")
        if token == "wrong":
            await expect(page.get_by_text("this is not the cluster token")).to_be_visible()
    await expect(page).to_have_url(f"{cluster.url}/search?grep=a%26b%23c")
    await expect(page.get_by_label("Text")).to_have_value("a&b#c")
    ask = "path => fetch('/api/v1' + path, {method: 'POST', body: 'name: A\\nrun: echo'}).then(answer => answer.status)"
    assert await page.evaluate(ask, "/runs") == 201
    await page.get_by_label("Menu", exact=True).click()
    await page.get_by_role("button", name="Log out").click()
    await expect(page.get_by_label("Cluster token")).to_be_visible()
    assert await page.evaluate(ask, "/runs") == 401
    await context.close()


async def test_open_page_asks_for_the_token_when_its_session_ends(
    cluster: Served, page: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "_LOOK_EVERY_S", 0.1)
    await page.goto("/runs")
    await cluster.run("name: Seen\nrun: echo\n")
    await expect(page.get_by_role("row").filter(has_text="Seen#1")).to_be_visible()
    (cookie,) = await page.context.cookies()
    headers = {"Cookie": f"{cookie['name']}={cookie['value']}", "Origin": cluster.url}
    async with aiohttp.request("DELETE", f"{cluster.url}/api/v1/session", headers=headers) as response:
        assert response.status == 204
    await expect(page.get_by_label("Cluster token")).to_be_visible()


async def test_all_tabs_share_login_and_logout(cluster: Served, browser: Browser) -> None:
    async with a_page(browser, cluster) as page:
        await page.goto("/runs")
        other = await page.context.new_page()
        await other.goto("/agents")
        await expect(other.get_by_role("heading", name="Agents")).to_be_visible()
        await page.get_by_label("Menu", exact=True).click()
        await page.get_by_role("button", name="Log out").click()
        await expect(other).to_have_url(f"{cluster.url}/login#/agents")
        await page.get_by_label("Cluster token").fill(cluster.token)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("heading", name="Home")).to_be_visible()
        await other.reload()
        await expect(other.get_by_role("heading", name="Agents")).to_be_visible()


async def test_console_works_over_plain_http_with_a_host_name(cluster: Served, browser: Browser) -> None:
    """Outside a secure context, the browser sends fewer headers about the origin of its requests."""
    context = await browser.new_context(base_url=cluster.url.replace("127.0.0.1", "ci.test"))
    context.set_default_timeout(PATIENCE_MS)
    page = await context.new_page()
    await page.goto("/runs")
    await page.get_by_label("Cluster token").fill(cluster.token)
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", name="Runs", exact=True)).to_be_visible()
    assert not await page.evaluate("isSecureContext")
    await cluster.run("name: Later\nrun: echo\n")
    await expect(page.get_by_role("row").filter(has_text="Later#1")).to_be_visible()  # without a reload
    await context.close()
