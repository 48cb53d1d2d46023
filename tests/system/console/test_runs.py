"""Browser tests for the console's list of runs: filters, live updates, keyboard navigation and bulk retries."""

import pytest
from playwright.async_api import Page, expect

from pistage.cli.local import embedded
from pistage.config.services import MasterConfig
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]


async def test_run_list_can_be_navigated_by_keyboard(cluster: Served, page: Page) -> None:
    run = await cluster.ended('name: "<b>Bold</b>"\nrun: exit 3\nretry: 0\n')
    assert run["state"] == "failed"
    await cluster.run("name: Waiting\nagent: no=such\nrun: echo\n")
    await page.goto("/runs")
    row = page.get_by_role("row").filter(has_text="<b>Bold</b>#1")
    await expect(row).to_contain_text("failed")
    assert await page.locator("main b").count() == 0
    for key, name in (("f", "Bold"), ("k", "Waiting"), ("j", "Bold")):
        await page.keyboard.press(key)
        await expect(page.get_by_role("link", name=name)).to_be_focused()
    await row.get_by_text("failed", exact=True).click()  # anywhere in the row
    await expect(page).to_have_url(f"{cluster.url}/runs/{run['id']}")
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Bold")
    await page.keyboard.press("/")
    await expect(page.get_by_label("Search this log")).to_be_focused()


async def test_run_caption_is_shown_as_plain_text(cluster: Served, page: Page) -> None:
    text = "name: Sales\nwith: {day: today}\nagent: no=such\nrun: echo\n"
    await cluster.run(text, day="<b>monday</b>")
    run = await cluster.run(text + "title: 'Sales of {{ .day }}'", day="<b>friday</b>")
    await page.goto("/runs")
    await expect(page.get_by_role("row").filter(has_text="Sales#1")).to_contain_text("day=<b>monday</b>")
    await expect(page.get_by_role("row").filter(has_text="Sales#2")).to_contain_text("Sales of <b>friday</b>")
    await page.goto(f"/runs/{run['id']}")
    await expect(page.locator(".run-subject")).to_have_text("Sales of <b>friday</b>")
    await expect(page.locator(".run-facts")).to_contain_text("day=<b>friday</b>")


@pytest.fixture
def two_projects(monkeypatch: pytest.MonkeyPatch) -> None:
    class WithShop(MasterConfig):
        projects: tuple[str, ...] = ("default", "shop")

    monkeypatch.setattr(embedded, "MasterConfig", WithShop)


async def test_filter_input_survives_redraws(cluster: Served, page: Page) -> None:
    await cluster.ended("name: Build\nrun: echo\n")
    await page.goto("/runs")
    await expect(page.get_by_role("row")).to_have_count(2)
    await page.evaluate("globalThis.reloads = { guard: () => new Promise(() => {}) }")  # modules never finish loading
    await page.get_by_label("Name").press_sequentially("nothing")
    await expect(page.get_by_text("No matching runs")).to_be_visible()
    await expect(page.get_by_label("Name")).to_have_value("nothing")


@pytest.mark.usefixtures("two_projects")
async def test_filters_are_in_the_url_and_apply_to_new_runs(cluster: Served, page: Page) -> None:
    for name in ("Build", "Rebuild", "Deploy"):
        await cluster.ended(f"name: {name}\nrun: echo\n")
    await page.goto("/runs")
    await expect(page.get_by_role("row")).to_have_count(4)
    await page.keyboard.press("/")
    await page.keyboard.type("BUILD")
    await expect(page.get_by_label("Name")).to_have_value("BUILD")
    await expect(page.get_by_role("row")).to_have_count(3)  # including the header row
    assert page.url.endswith("/runs?part=BUILD")
    await cluster.ended("name: Deploy\nrun: echo\n")
    await cluster.ended("name: Build 2\nrun: echo\n")
    await expect(page.get_by_role("row")).to_have_count(4)
    await page.reload()
    await expect(page.get_by_role("row")).to_have_count(4)
    await page.get_by_role("button", name="failed").click()
    await expect(page.get_by_text("No matching runs")).to_be_visible()

    await page.get_by_label("Project").select_option("shop")
    await page.wait_for_url("**project=shop")
    await expect(page.get_by_label("Project")).to_have_value("shop")
    await page.keyboard.type("gr")
    await expect(page).to_have_url("/runs?project=shop")
    await expect(page.get_by_text("No runs yet")).to_be_visible()
    sent = {"definition": "name: Sell\nrun: echo\n"}
    assert (await page.request.post("/api/v1/runs?project=shop", data=sent, headers={"Origin": cluster.url})).ok
    await expect(page.get_by_role("row").filter(has_text="Sell#1")).to_contain_text("succeeded")


async def test_open_list_does_not_grow_beyond_one_page(cluster: Served, page: Page) -> None:
    await page.goto("/runs")
    await expect(page.get_by_text("No runs yet")).to_be_visible()
    await cluster.client.submit_runs({"definition": "name: Many\nagent: no=such\nrun: echo\n", "runs": [{}] * 60})
    await expect(page.get_by_role("row").filter(has_text="Many#60")).to_be_visible()
    await expect(page.get_by_role("row")).to_have_count(51)  # including the header row
    await page.get_by_role("button", name="Show more").click()
    await expect(page.get_by_role("row")).to_have_count(61)


async def test_selected_runs_are_retried_together(cluster: Served, page: Page) -> None:
    for _ in range(2):
        await cluster.ended("name: Again\nretry: 0\nrun: exit 1\n")
    await page.goto("/runs")
    for number in (1, 2):
        await page.get_by_label(f"Select Again#{number}").check()
    await page.get_by_role("button", name="Retry").click()
    await expect(page.get_by_role("row").filter(has_text="retry of #")).to_have_count(2)


async def test_list_shows_why_a_run_waits_and_who_started_it(cluster: Served, page: Page) -> None:
    run = await cluster.run("name: Waiting\nagent: no=such\nrun: echo\n")
    await page.goto("/runs")
    row = page.get_by_role("row").filter(has_text="Waiting#1")
    (task,) = (await cluster.client.fetch_run(run["id"]))["tasks"]
    await expect(row).to_contain_text(task["waiting"], ignore_case=True)
    await expect(row).to_contain_text("a user with the cluster token")


async def test_old_home_page_url_with_filters_redirects_to_runs(page: Page) -> None:
    await page.goto("/?state=failed")
    await expect(page).to_have_url("/runs?state=failed")
    await expect(page.get_by_role("button", name="failed")).to_have_attribute("aria-pressed", "true")


async def test_error_hint_without_a_remedy_is_shown_whole(cluster: Served, page: Page) -> None:
    problem = {"code": "invalid", "detail": "nothing", "hint": "see `pistage ps --help`, or set `retry: 0`"}
    await page.route("**/api/v1/runs?*", lambda route: route.fulfill(status=422, json=problem))
    await page.goto("/runs")
    await expect(page.get_by_role("alert")).to_have_text("nothingsee pistage ps --help, or set retry: 0×")
    await expect(page.get_by_role("alert").locator("code")).to_have_text(["pistage ps --help", "retry: 0"])


async def test_runs_are_requested_only_once_on_page_load(cluster: Served, page: Page) -> None:
    await cluster.ended("name: Build\nrun: echo\n")
    asked = []
    page.on("request", lambda request: asked.append(request.url.removeprefix(cluster.url)))
    await page.goto("/runs")
    await expect(page.get_by_role("row").filter(has_text="Build#1")).to_be_visible()
    lists = [path for path in asked if path.startswith("/api/v1/runs?") and "waiting=true" not in path]
    assert lists == ["/api/v1/runs?limit=50"]
