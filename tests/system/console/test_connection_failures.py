"""Browser tests that console pages recover automatically from dropped connections."""

import pytest
from playwright.async_api import Page, Route, expect

from tests.support.console.pages import Served
from tests.support.paths import ROOT

pytestmark = [pytest.mark.browser]

#: Reading the rules of a style sheet that failed to load can throw until the page has reloaded.
HAS_ALL_STYLES = """(count) => {
  try { return [...document.styleSheets].filter((one) => one.cssRules.length).length === count } catch { return false }
}"""


@pytest.mark.by_day("dom.js", "masters.js", "log.css", "reloads.js main.js style.css")
@pytest.mark.parametrize(
    "files", ["main.js", "dom.js", "masters.js", "style.css", "log.css", "reloads.js main.js style.css"]
)
async def test_page_reloads_after_its_assets_fail_to_load(page: Page, files: str) -> None:
    unbroken = set(files.split())

    async def break_once(route: Route) -> None:
        name = route.request.url.rpartition("/")[2]
        if name in unbroken:
            unbroken.remove(name)
            await route.abort("connectionreset")
        else:
            await route.continue_()

    await page.route("**/console/**", break_once)
    await page.goto("/masters", wait_until="commit")
    await expect(page.locator("body")).to_have_css("margin", "0px")
    await expect(page.get_by_role("heading", name="Masters")).to_be_visible()
    await page.wait_for_function(HAS_ALL_STYLES, arg=len(list(ROOT.glob("pistage/console/*.css"))))
    assert not unbroken


async def test_page_recovers_when_the_master_responds_again(cluster: Served, page: Page) -> None:
    await cluster.ended("name: Before\nrun: echo\n")
    await page.route("**/api/v1/**", lambda route: route.abort("connectionreset"))
    await page.goto("/runs")
    await expect(page.get_by_role("alert")).to_contain_text("the master is not responding")
    await page.unroute("**/api/v1/**")
    await expect(page.get_by_role("row").filter(has_text="Before#1")).to_be_visible()
    await expect(page.get_by_role("alert")).to_be_empty()
    await cluster.run("name: After\nrun: echo\n")
    await expect(page.get_by_role("row").filter(has_text="After#1")).to_be_visible()


async def test_truncated_response_is_requested_again(cluster: Served, page: Page) -> None:
    await cluster.client.submit({"definition": "name: Nightly\nrun: date\nschedule: 0 2 * * *\n"})
    await page.route("**/api/v1/schedules/Nightly", lambda route: route.fulfill(body='{"name": "Nig'), times=1)
    await page.goto("/schedules/Nightly")
    await expect(page.get_by_role("region", name="Schedule")).to_contain_text("0 2 * * *")
    await expect(page.get_by_role("alert")).to_be_empty()


async def test_artifacts_appear_once_the_master_responds(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Build\nrun: echo >file\nartifacts: {out: file}\n")
    # Fails every retry of one request.
    await page.route("**/artifacts*", lambda route: route.abort("connectionreset"), times=4)
    await page.goto(f"/runs/{run['id']}")
    await expect(page.get_by_role("link", name="Artifacts 1")).to_be_visible()
    await expect(page.get_by_role("alert")).to_be_empty()


async def test_failed_search_does_not_claim_that_nothing_matches(page: Page) -> None:
    await page.route("**/api/v1/logs*", lambda route: route.abort("connectionreset"))
    await page.goto("/search?grep=needle")
    await expect(page.get_by_text("The search stopped early, so there may be more matches.")).to_be_visible()
    await expect(page.get_by_role("alert")).to_contain_text("the master is not responding")
