"""Browser tests that apply to every console page: accessibility, layout at different widths, and navigation."""

from __future__ import annotations

import re

import pytest
from playwright.async_api import Browser, Page, expect

from pistage.master.web.console import PAGES
from tests.support.cases import assert_none
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served, Settling, a_page

pytestmark = [pytest.mark.browser]

#: Returns the page's width after it has been redrawn for the current window size.
WIDTH = """async () => {
  for (const _ of [1, 2]) await new Promise(requestAnimationFrame)
  return document.documentElement.scrollWidth
}"""
FOR_TERMINALS = re.compile(r".*(?:`|\bpistage [a-z]).*")
FAILING = """
name: Failing
retry: 0
uses:
  good: [{name: fine, run: echo fine}]
  bad: {needs: [good], steps: [{name: wrong, run: "echo oops >&2; exit 3"}]}
  never: {needs: [bad], steps: [{name: later, run: echo never}]}
"""


async def pages_of(cluster: Served) -> list[str]:
    """Create sample data, and return a URL for every console page."""
    run = await cluster.ended(FAILING)
    await cluster.client.put_action("Build", "name: Build\ninputs: {tag: {type: string}}\nrun: echo {{ .tag }}\n")
    await cluster.client.put_schedule(
        "Build", {"action": "Build", "schedule": {"cron": "0 2 * * *", "with": {"tag": "1"}}}
    )
    await cluster.client.put_webhook("Build", {"action": "Build", "inputs": {"tag": "release.tag_name"}})
    (agent,) = (await cluster.client.fetch_agents())["items"]
    names = {"/runs/{id}": run["id"], "/runs/{id}/log": run["id"], "/agents/{id}": agent["id"]}
    names["/pipelines/{name}"] = "Failing"
    forms = [
        "/start?action=Build",
        "/start?new=1",
        "/actions/Build?edit=1",
        "/schedules/Build?edit=1",
        "/triggers?new=1",
    ]
    return [*(re.sub(r"{\w+}", names.get(path, "Build"), path) for path in PAGES), *forms]


async def test_every_page_is_accessible_and_does_not_overflow(cluster: Served, page: Page) -> None:
    wrong = []
    settling = Settling(page)
    for path in await pages_of(cluster):
        await settling.open(path)
        wrong += [f"{path}: {one}" for one in await barriers_of(page)]
        if not path.startswith("/device"):  # this page is about logging in from a terminal
            wrong += [f"{path}: {one}" for one in FOR_TERMINALS.findall(await page.locator("main").inner_text())]
        for width in (360, 2560, 1280):
            await page.set_viewport_size({"width": width, "height": 800})
            if (needed := await page.evaluate(WIDTH)) > width:
                wrong.append(f"{path}: {needed} px wide in a window of {width}")
    assert_none(wrong)


async def test_current_tab_is_visible_on_a_narrow_screen(browser: Browser, cluster: Served) -> None:
    async with a_page(browser, cluster, viewport={"width": 360, "height": 740}) as page:
        await page.goto("/masters")
        await expect(page.get_by_role("link", name="Masters")).to_be_in_viewport(ratio=1)


async def test_mistyped_url_shows_not_found_with_a_link_to_runs(browser: Browser, cluster: Served) -> None:
    async with a_page(browser, cluster) as page:
        for path in ("/rnus", "/100%", "/agent/v1/", "/a%zz/b#c%"):
            await page.goto(path)
            await expect(page.get_by_role("heading", name="Page not found")).to_be_visible()
            await page.get_by_role("link", name="All runs").click()
            await expect(page.get_by_role("heading", name="Runs", exact=True)).to_be_visible()


async def test_every_tab_is_visible_on_a_small_laptop(page: Page) -> None:
    await page.set_viewport_size({"width": 950, "height": 800})
    await page.goto("/runs")
    await expect(page.get_by_role("link", name="Settings")).to_be_in_viewport(ratio=0.99)
