"""Browser tests of the home page's warnings about tokens and certificates that expire."""

from datetime import timedelta

import pytest
from playwright.async_api import Browser, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import a_page_of_master
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.forges.site import READER, TOKEN
from tests.support.year.certificates import DatedAuthority, moved_now

pytestmark = [pytest.mark.browser]


async def test_an_administrator_replaces_an_expiring_token_from_the_home_page(browser: Browser, tmp_path) -> None:
    async with a_forge(FakeGitHub, tmp_path / "forge") as forge:
        forge.expiries[TOKEN] = moved_now() + timedelta(days=10)
        await forge.add_repository("shop/prices")
        async with a_master_of(forge, tmp_path) as api, a_page_of_master(browser, api) as page:
            await add_repository(api, "shop/prices")
            forge.git.repository("tools")
            expired = DatedAuthority("Shop CA", moved_now(), age_days=100)
            body = {"url": f"{forge.url}/tools.git", "authority": expired.pem, "username": "bot", "password": READER}
            assert (await api.call("PUT", "/api/v1/repositories/tools", json=body))[0] == 201

            await page.goto("/")
            listed = page.get_by_role("region", name="Needs renewal")
            await expect(listed).to_contain_text("The token of the Git provider git expires on ")
            await expect(listed.locator(".is-failed")).to_contain_text("of the repository tools expired on ")
            assert await barriers_of(page) == []
            await listed.get_by_role("link", name="Replace tokens").click()
            forge.expiries.clear()
            await page.get_by_label("Access token").fill(TOKEN)
            await page.get_by_role("button", name="Connect", exact=True).click()
            await expect(page.get_by_label("Access token")).to_have_count(0)

            await page.goto("/")
            await expect(listed).to_contain_text("of the repository tools")
            await expect(listed).not_to_contain_text("Git provider")
