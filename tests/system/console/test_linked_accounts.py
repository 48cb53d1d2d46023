"""Browser test for linked accounts: from a refused single sign-on to a login through the link, and its removal."""

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import PATIENCE_MS
from tests.support.master.sso.fake_provider import a_provider
from tests.support.master.sso.links import PASSWORD
from tests.support.master.sso.logins import a_master_for

pytestmark = [pytest.mark.browser]


async def test_invited_user_links_an_account_and_logs_in_with_it(browser: Browser, tmp_path: Path) -> None:
    async with (
        a_provider(tmp_path) as provider,
        a_master_for(provider, tmp_path, label="Gitea") as api,
        await browser.new_context(base_url=api.url) as context,
    ):
        await api.call("PUT", "/api/v1/users/ada", json={"password": PASSWORD, "is_operator": True})
        context.set_default_timeout(PATIENCE_MS)
        page = await context.new_page()
        dialog = page.get_by_role("dialog")
        await page.goto("/login")
        await page.get_by_role("link", name="Log in with Gitea").click()
        await expect(page.locator("body")).to_contain_text("if you were invited")
        assert await barriers_of(page) == []
        await page.get_by_role("link", name="Log in with your password").click()
        await page.get_by_label("Username").fill("ada")
        await page.get_by_label("Password").fill(PASSWORD)
        await page.keyboard.press("Enter")

        await page.get_by_role("link", name="Link your Gitea account").click()
        await page.get_by_role("button", name="Cancel").click()
        await expect(page.locator("main")).to_contain_text("No linked accounts")
        await page.get_by_role("link", name="Link your Gitea account").click()
        await expect(page.locator("main")).to_contain_text("will count as pushes by the user ada")
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Link account").click()
        await page.get_by_role("button", name="Allow login").click()
        await dialog.get_by_label("Your Pistage password").fill(PASSWORD)
        assert await barriers_of(page) == []
        await dialog.get_by_role("button", name="Allow login").click()
        await expect(page.locator("main")).to_contain_text("logs you in")
        assert await barriers_of(page) == []

        await context.clear_cookies()
        await page.goto("/users")
        await page.get_by_role("link", name="Log in with Gitea").click()
        await expect(page.locator("main")).to_contain_text("(linked by the user)")
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Unlink").click()
        await dialog.get_by_role("button", name="Unlink account").click()
        await expect(page.get_by_role("heading", name="Log in")).to_be_visible()
        assert (await api.call("GET", "/api/v1/users"))[1]["items"][0]["accounts"] == []
