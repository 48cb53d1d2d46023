"""Browser tests for the console's home page and the page of a pipeline."""

from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from pistage.core.features import Feature
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served, a_page_of_master
from tests.support.master.fakes import a_master, an_agent
from tests.support.master.holds import a_held_run
from tests.support.master.repositories import a_push, a_repository, a_run_of
from tests.support.master.users import a_cookie, a_user

pytestmark = [pytest.mark.browser]

BUILD = "name: shop/Build\nretry: 0\nuses: {compile: [{name: make, run: 'exit CODE'}]}\n"


async def test_home_page_shows_live_statistics_of_pipelines(cluster: Served, page: Page) -> None:
    await page.goto("/")
    await expect(page.get_by_role("heading", name="No runs yet")).to_be_visible()
    await cluster.ended(BUILD.replace("CODE", "0"))
    await cluster.ended("name: Other\nrun: echo\n")
    failed = await cluster.ended(BUILD.replace("CODE", "3"))
    row = page.get_by_role("region", name="Pipelines").get_by_role("row").filter(has_text="shop/Build")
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


def pipeline(name: str, more: str = "") -> str:
    return f"name: {name}\nimage: busybox\ntasks: {{work: {{run: make, {more}}}}}\n"


async def test_home_page_has_my_work_favorites_and_a_steady_order(browser: Browser, tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        ada, bob = await a_user(api, "ada", default="editor"), await a_user(api, "bob", default="editor")
        await ada.call("POST", "/api/v1/runs", data=pipeline("Mine"))
        for name in ("ada", "bob"):
            await bob.call("POST", "/api/v1/runs", data=pipeline(f"For-{name}", f"approve: {{by: [{name}]}}"))
        for number in range(50):
            await bob.call("POST", "/api/v1/runs", data=pipeline(f"A{number}"))
        for name in ("shop/web", "shop/api"):
            await a_repository(api, name)
            await a_run_of(api, a_push(repository=name), pipeline("CI"))
        cluster_cookies = await page.context.cookies()
        name, _, value = (await a_cookie(api, "ada"))["Cookie"].partition("=")
        await page.context.add_cookies([{"name": name, "value": value, "url": api.url}])
        await page.goto("/")
        await expect(page.get_by_role("region", name="Waiting for you").locator(".name a")).to_have_text(["For-ada#1"])
        await expect(page.get_by_role("region", name="Your recent runs").locator(".name a")).to_have_text(["Mine#1"])
        lines = page.locator(".pipelines :is(h3, .name a:not(.to-waiting))")
        repositories = ["shop/api", "shop/api/CI", "shop/web", "shop/web/CI", "Without a repository"]
        others = [f"A{number}" for number in range(49, 1, -1)]
        await expect(lines).to_have_text([*repositories, *others])

        await lines.nth(1).hover()
        await bob.call("POST", "/api/v1/runs", data=pipeline("A40"))
        await expect(page.get_by_role("button", name="Show updates")).to_be_visible()
        await expect(page.get_by_role("row").filter(has_text="A40")).to_contain_text("#2")
        await expect(lines).to_have_text([*repositories, *others])
        await page.get_by_role("heading", name="Home").hover()
        await expect(lines.nth(5)).to_have_text("A40")

        await page.get_by_role("searchbox").fill("mine")
        await page.get_by_role("button", name="Favorite: Mine").click()
        await page.goto("/")
        await expect(lines.nth(0)).to_have_text("Favorites")
        await expect(lines.nth(1)).to_have_text("Mine")  # although it is not among the 50 latest
        assert await barriers_of(page) == []

        await page.context.add_cookies(cluster_cookies)
        await page.reload()
        await expect(lines.nth(0)).to_have_text("shop/api")


async def test_own_paused_run_waits_on_the_home_page(browser: Browser, tmp_path: Path) -> None:
    async with (
        a_master(tmp_path) as api,
        an_agent(api, features=tuple(Feature)) as (agent, _),
        a_page_of_master(browser, api) as page,
    ):
        await a_held_run(await a_user(api, "bob", default="editor"), agent)
        own = await a_held_run(api, agent)
        await page.goto("/")
        waiting = page.get_by_role("region", name="Waiting for you")
        await expect(waiting.get_by_role("link")).to_have_attribute("href", f"/runs/{own.run_id}?task=main")
        await expect(waiting).to_contain_text("paused on failure: main")
        await expect(page.get_by_role("region", name="with the cluster token").get_by_role("row")).to_have_count(2)


async def test_branch_and_badge_of_a_pipeline_fit_their_column(browser: Browser, tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        await a_repository(api, "shop/price-lists")
        await a_run_of(api, a_push(repository="shop/price-lists"), pipeline("CI", "approve: true"))
        await page.goto("/")
        line = page.locator(".pipelines .parts-of-line")
        await expect(line).to_contain_text("1 waiting")
        for width in (800, 1100, 1280):
            await page.set_viewport_size({"width": width, "height": 800})
            assert not await line.evaluate("e => [e, ...e.children].some(one => one.scrollWidth > one.clientWidth)")
