"""Browser test of a run's list of problems."""

from __future__ import annotations

import json

import pytest
from playwright.async_api import Page, Route, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

HOSTILE = "<img src=x onerror=alert(1)>"
LINT = f"""echo '::notice::3 files were checked'
echo '::warning file={HOSTILE},title={HOSTILE}::{HOSTILE}{"x" * 120}'
echo '::error file=src/app.py,line=3,title=F821::Undefined name `total`%0ADid you mean `totals`?'"""
CASE = '<testcase name="adds" file="sum.test.js" line="7"><failure message="expected 3, got 2"/></testcase>'
USES = {
    "lint": {"run": LINT},
    "test": {"run": f"echo '<testsuite>{CASE}</testsuite>' >junit.xml; exit 1", "reports": {"junit": "junit.xml"}},
}


async def test_problems_are_listed_as_text_with_links_to_their_file_and_log(cluster: Served, page: Page) -> None:
    async def with_a_provider(route: Route) -> None:
        problems = await (await route.fetch()).json()
        problems["items"][1]["url"] = "https://git.example.com/app.py#L3"
        await route.fulfill(json=problems)

    run = await cluster.ended(json.dumps({"name": "CI", "uses": USES}))
    await page.route("**/api/v1/runs/*/problems*", with_a_provider)
    await page.goto(f"/runs/{run['id']}")
    await page.get_by_role("link", name="Problems 4").click()
    problems = page.locator(".problems > li")
    await expect(problems.locator(".badge")).to_have_text(["failed task", "error", "warning", "notice"])
    await expect(problems.locator("code")).to_have_text(["src/app.py:3", HOSTILE])
    tests = page.get_by_role("region", name="Failed tests")
    await expect(tests.locator("h2, code")).to_have_text(["1 test failed", "sum.test.js:7"])
    await expect(page.get_by_role("link", name="src/app.py:3")).to_have_attribute(
        "href", "https://git.example.com/app.py#L3"
    )
    await expect(problems.locator("img")).to_have_count(0)
    assert not await barriers_of(page)
    await page.set_viewport_size({"width": 390, "height": 800})
    assert await page.evaluate("document.documentElement.scrollWidth") <= 390
    await problems.nth(1).get_by_role("link", name="lint").click()
    await expect(page.locator(".log")).to_contain_text("3 files were checked")


async def test_a_failed_task_offers_its_reproduction_and_clearing_the_caches(cluster: Served, page: Page) -> None:
    async def with_a_commit(route: Route) -> None:
        why = await (await route.fetch()).json()
        why["tasks"][0]["failure"]["reproduce"] = ["pistage run --only test"]
        why["tasks"][0]["failure"]["problems"][0]["default_branch"] = {"state": "failing", "branch": "main"}
        await route.fulfill(json=why)

    uses = {"test": USES["test"], "build": {"run": "echo 1 >made", "cache": {"paths": "made", "key": "k"}}}
    run = await cluster.ended(json.dumps({"name": "Cached", "retry": 0, "uses": uses}))
    await page.route("**/api/v1/runs/*/why*", with_a_commit)
    await page.goto(f"/runs/{run['id']}?view=problems")
    await page.get_by_text("Reproduce it locally").click()
    await expect(page.get_by_text("pistage run --only test")).to_be_visible()
    await expect(page.get_by_text("Also fails on main")).to_be_visible()
    await page.get_by_role("button", name="Clear caches").click()
    async with page.expect_response("**/api/v1/caches/*") as cleared:
        await page.get_by_role("button", name="Clear all caches").click()
    assert await (await cleared.value).json() == {"removed": 1}
