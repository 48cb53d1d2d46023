"""Browser tests for the console's home page and the page of a pipeline."""

import pytest
from playwright.async_api import Page, expect

from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

BUILD = "name: shop/Build\nretry: 0\nuses: {compile: [{name: make, run: 'exit CODE'}]}\n"


async def test_home_page_shows_live_statistics_of_pipelines(cluster: Served, page: Page) -> None:
    await page.goto("/")
    await expect(page.get_by_role("heading", name="No runs yet")).to_be_visible()
    await cluster.ended(BUILD.replace("CODE", "0"))
    await cluster.ended("name: Other\nrun: echo\n")
    failed = await cluster.ended(BUILD.replace("CODE", "3"))
    row = page.get_by_role("row").filter(has_text="shop/Build")
    await expect(row).to_contain_text("50%")
    await expect(row.get_by_role("img")).to_have_accessible_name("Last 2: 1 failed, 1 succeeded")
    await expect(row.get_by_role("link", name="failed")).to_have_attribute("href", f"/runs/{failed['id']}")

    await page.get_by_role("searchbox").fill("build")
    await expect(page.get_by_role("link", name="Other")).to_have_count(0)
    await row.get_by_role("link", name="shop/Build").click()
    await page.reload()
    await expect(page.locator(".trends tr").filter(has_text="compile").first).to_contain_text("50%")
    await expect(page.locator(".trends tr").filter(has_text="make")).to_be_visible()
    await page.get_by_role("link", name="View runs").click()
    await expect(page.get_by_role("link", name="shop/Build#2")).to_be_visible()
