"""A page comes by itself, whichever of its connections broke."""

import pytest
from playwright.async_api import Page, Route, expect

from tests.support.console.pages import Served
from tests.support.paths import ROOT

pytestmark = [pytest.mark.browser]

#: Until the page is loaded again, the rules of a sheet that did not come may not be read.
HAS_ALL_STYLES = """(count) => {
  try { return [...document.styleSheets].filter((one) => one.cssRules.length).length === count } catch { return false }
}"""


@pytest.mark.parametrize(
    "files", ["main.js", "dom.js", "masters.js", "style.css", "log.css", "reloads.js main.js style.css"]
)
async def test_a_page_is_loaded_again_after_connections_of_its_files_broke(page: Page, files: str) -> None:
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


async def test_a_page_that_got_no_answers_fills_and_follows_once_the_master_is_back(
    cluster: Served, page: Page
) -> None:
    await cluster.ended("name: Before\nrun: echo\n")
    await page.route("**/api/v1/**", lambda route: route.abort("connectionreset"))
    await page.goto("/runs")
    await expect(page.get_by_role("alert")).to_contain_text("the master is not responding")
    await page.unroute("**/api/v1/**")
    await expect(page.get_by_role("row").filter(has_text="Before#1")).to_be_visible()
    await expect(page.get_by_role("alert")).to_be_empty()
    await cluster.run("name: After\nrun: echo\n")
    await expect(page.get_by_role("row").filter(has_text="After#1")).to_be_visible()


async def test_an_answer_that_breaks_off_is_asked_for_again(cluster: Served, page: Page) -> None:
    await cluster.client.submit({"definition": "name: Nightly\nrun: date\nschedule: 0 2 * * *\n"})
    await page.route("**/api/v1/schedules/Nightly", lambda route: route.fulfill(body='{"name": "Nig'), times=1)
    await page.goto("/schedules/Nightly")
    await expect(page.get_by_role("region", name="Schedule")).to_contain_text("0 2 * * *")
    await expect(page.get_by_role("alert")).to_be_empty()


async def test_what_a_run_left_is_shown_once_the_master_answers(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Build\nrun: echo >file\nartifacts: {out: file}\n")
    await page.route("**/artifacts*", lambda route: route.abort("connectionreset"), times=4)  # all tries of one read
    await page.goto(f"/runs/{run['id']}")
    await expect(page.get_by_role("link", name="Artifacts 1")).to_be_visible()
    await expect(page.get_by_role("alert")).to_be_empty()


async def test_a_search_without_an_answer_does_not_say_that_there_is_nothing(page: Page) -> None:
    await page.route("**/api/v1/logs*", lambda route: route.abort("connectionreset"))
    await page.goto("/search?grep=needle")
    await expect(page.get_by_text("The search stopped early, so there may be more matches.")).to_be_visible()
    await expect(page.get_by_role("alert")).to_contain_text("the master is not responding")
