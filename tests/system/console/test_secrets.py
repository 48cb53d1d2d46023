"""Browser test for the secrets page, which sets and removes secrets but never shows their values."""

from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served, a_page_of_master
from tests.support.forges.deploys import RULE, some_deploys

pytestmark = [pytest.mark.browser]

KEY = "-----BEGIN <b>KEY</b>-----\nbm90IGEga2V5\n-----END KEY-----\n"


async def test_secret_can_be_managed_without_revealing_its_value(cluster: Served, page: Page) -> None:
    await page.goto("/secrets")
    await page.get_by_role("button", name="Add a secret").click()
    await page.get_by_label("Name").fill("DEPLOY KEY")
    value = page.get_by_label("Value")
    await value.fill(KEY)
    await expect(value).to_have_css("-webkit-text-security", "disc")
    await page.get_by_label("Restrict to actions").fill("Release <b>\n")
    assert await barriers_of(page) == []
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("alert")).to_contain_text("'DEPLOY KEY' is not a valid secret name")
    await page.get_by_label("Name").fill("DEPLOY_KEY")
    await page.get_by_role("button", name="Save").click()
    row = page.get_by_role("row").filter(has_text="DEPLOY_KEY")
    await expect(row).to_contain_text("steps of Release <b>")

    await row.get_by_role("button", name="Edit").click()
    await expect(value).to_be_empty()
    await page.get_by_label("Restrict to agents with labels").fill("zone=prod")
    await page.get_by_label("Require approval by").fill("group:ops")
    await page.get_by_role("button", name="Save").click()
    await expect(row).to_contain_text("on agents with zone=prod, if approved by one of group:ops")
    (secret,) = (await cluster.client.fetch_secrets())["items"]
    assert (secret["actions"], secret["agents"], secret["untrusted"]) == (["Release <b>"], ["zone=prod"], False)
    assert "bm90" not in await page.content() + await page.evaluate("JSON.stringify([sessionStorage, localStorage])")

    await row.get_by_role("button", name="Remove").click()
    await page.get_by_role("dialog").get_by_role("button", name="Remove secret").click()
    await expect(page.get_by_role("heading", name="No secrets")).to_be_visible()


async def test_each_value_of_a_secret_is_edited_and_removed_alone(browser: Browser, tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci, a_page_of_master(browser, ci.api) as page:
        for name in ("staging", "production"):
            await ci.api.call("PUT", f"/api/v1/environments/{name}", json=RULE)
            await ci.set_secret(value=name, environments=[name])
        await page.goto("/secrets")
        await page.get_by_role("button", name="Edit key for production").click()
        await page.get_by_label("Restrict to agents with labels").fill("zone=prod")
        await page.get_by_role("button", name="Save").click()
        await page.get_by_role("button", name="Remove key for staging").click()
        await page.get_by_role("dialog").get_by_role("button", name="Remove secret").click()
        await expect(rows := page.locator("main tbody tr")).to_have_count(1)
        await expect(rows).to_contain_text("deployments to production on agents with zone=prod")
