"""Browser tests for a user's first login: accepting an invitation, and confirming the code of `pistage login`."""

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import PATIENCE_MS, Served, a_page

pytestmark = [pytest.mark.browser]
PASSWORD = "correct horse battery"


@asynccontextmanager
async def a_new_browser(browser: Browser, cluster: Served) -> AsyncIterator[Page]:
    async with await browser.new_context(base_url=cluster.url) as context:
        context.set_default_timeout(PATIENCE_MS)
        yield await context.new_page()


async def log_in(page: Page, password: str) -> None:
    await page.get_by_label("Username").fill("ada")
    await page.get_by_label("Password").fill(password)
    await page.keyboard.press("Enter")


async def set_password(page: Page, password: str, again: str) -> None:
    await page.get_by_label("New password", exact=True).fill(password)
    await page.get_by_label("Confirm new password").fill(again)
    await page.get_by_role("button", name="Save password").click()


async def test_an_invitation_leads_to_a_password_and_a_first_run(cluster: Served, browser: Browser) -> None:
    await cluster.client.add_user("ada")
    await cluster.client.put_member("ada", "runner")
    await cluster.client.put_action("Greet", "name: Greet\nrun: echo hello\n")
    async with a_new_browser(browser, cluster) as page:
        await page.goto((await cluster.client.invite_user("ada"))["url"])
        await page.get_by_role("button", name="Accept invitation").click()
        await expect(page.get_by_role("heading", name="Choose your password")).to_be_visible()
        await set_password(page, "the first password", "the frist password")
        await expect(page.get_by_text("The new passwords do not match")).to_be_visible()
        await set_password(page, "the first password", "the first password")
        await expect(page.get_by_role("heading", name="Home")).to_be_visible()
        await page.goto("/start?action=Greet")
        await page.get_by_role("button", name="Start", exact=True).click()
        await expect(page.get_by_role("heading", name="Greet#1")).to_contain_text("succeeded")
        assert (await cluster.client.fetch_run("Greet#1"))["owner"] == "ada"

        await page.goto("/password")
        await page.get_by_label("Current password").fill("the first password")
        await set_password(page, PASSWORD, PASSWORD)
        await expect(page.get_by_role("heading", name="Home")).to_be_visible()
    assert (await cluster.client.log_in(PASSWORD, user="ada"))["user"] == "ada"


async def test_invitation_belongs_to_the_first_browser_that_accepts_it(cluster: Served, browser: Browser) -> None:
    await cluster.client.add_user("ada", is_operator=True)
    link, session = (await cluster.client.invite_user("ada"))["url"], "/api/v1/session"
    async with a_new_browser(browser, cluster) as first, a_page(browser, cluster) as other:
        assert (await first.request.get(link)).ok
        foreign = {"Origin": "https://other.test"}
        assert (await first.request.post(session, data={"code": link.split("#")[1]}, headers=foreign)).status == 403
        for page in (other, first):
            before = await page.context.cookies()
            await page.goto(link)
            await expect(page.get_by_text("logs you in as ada")).to_be_visible()
            assert await page.context.cookies() == before
        assert await barriers_of(first) == []
        await first.get_by_role("button", name="Accept invitation").click()
        await expect(first.get_by_role("heading", name="Choose your password")).to_be_visible()
        await other.context.clear_cookies()
        await other.get_by_role("button", name="Accept invitation").click()
        await expect(other.get_by_text("this link has been used")).to_be_visible()
        assert (await other.request.put(f"{session}/password", data={"password": PASSWORD})).status == 401
        await set_password(first, PASSWORD, PASSWORD)
        await expect(first.get_by_role("heading", name="Home")).to_be_visible()
        await other.reload()
        await log_in(other, PASSWORD)
        await expect(other.get_by_role("heading", name="Home")).to_be_visible()


async def test_pistage_login_gets_a_token_when_the_code_is_confirmed(
    cluster: Served, browser: Browser, tmp_path: Path
) -> None:
    await cluster.client.add_user("ada", password=PASSWORD)
    await cluster.client.put_member("ada", "viewer")
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PISTAGE_")}
    command = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "pistage", "login", "--server", cluster.url, "--no-browser"),
        env=environ | {"XDG_CONFIG_HOME": str(tmp_path / "config")},
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        assert command.stderr is not None
        said = (await command.stderr.readline() + await command.stderr.readline()).decode()
        found = re.fullmatch(r"your code is (\S+)\nconfirm it within 10 minutes at (\S+)\n", said)
        assert found, said
        async with a_new_browser(browser, cluster) as page:
            await page.goto(found[2])
            await page.get_by_role("button", name="Use the cluster").click()
            await expect(page.get_by_label("Cluster token")).to_be_visible()
            await page.get_by_role("button", name="Log in as a user").click()
            await log_in(page, "not her password")
            await expect(page.get_by_text("the name or the password is wrong")).to_be_visible()
            await log_in(page, PASSWORD)
            await expect(page.get_by_text(found[1])).to_be_visible()
            await expect(page.get_by_text("from 127.0.0.1, the address of this browser")).to_be_visible()
            assert command.returncode is None
            await page.get_by_role("button", name="Confirm").click()
            await expect(page.get_by_text("The command line is logged in as ada")).to_be_visible()
        assert f"logged in to {cluster.url} as ada" in (await command.stderr.read()).decode()
        assert await command.wait() == 0
    finally:
        with suppress(ProcessLookupError):
            command.kill()
        await command.wait()
