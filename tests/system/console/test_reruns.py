"""Browser tests of the ways to rerun, of an invalid file's errors, and of the lists of pipelines that exist."""

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import a_page_of_master
from tests.support.git.commit_statuses import a_checked
from tests.support.git.watched import FILE

pytestmark = [pytest.mark.browser]

CI = "name: CI\non: push\nimage: alpine\ntasks: {build: {run: make}, test: {needs: build, run: make test}}\n"
RELEASE = "name: Release\non: {manual: true}\nimage: alpine\nrun: ./release.sh\n"
INVALID = """\
name: CI
on: push
image: alpine
tasks:
  test:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - {run: ls, working-directory: web}
"""


async def test_failed_run_of_a_push_has_one_main_button_and_a_menu(browser: Browser, tmp_path: Path) -> None:
    async with a_checked(tmp_path, CI) as ci, a_page_of_master(browser, ci.watched.api) as page:
        await ci.push({"a": "1"}, fails=["test"])
        await page.goto(f"/runs/{(await ci.on_run('GET', 1))['id']}")
        more, retry_all = page.get_by_label("More ways to rerun"), page.get_by_role("button", name="Retry all")
        await expect(page.get_by_role("button", name="Retry")).to_have_text(["Retry failed tasks"])
        await more.press("Enter")
        await page.keyboard.press("Tab")
        await expect(retry_all).to_be_focused()
        await expect(page.get_by_text("Edit and rerun")).to_have_count(0)
        assert await barriers_of(page) == []
        await page.keyboard.press("Escape")
        await expect(more).to_be_focused()
        await expect(retry_all).to_be_hidden()
        await more.click()
        await page.get_by_role("heading", level=1).click()
        await expect(retry_all).to_be_hidden()
        await more.click()
        await retry_all.click()
        await expect(page.get_by_role("heading", level=1)).to_contain_text("CI#2")
        assert await ci.work() == ["build", "test"]


async def test_invalid_file_shows_all_errors_and_no_rerun(browser: Browser, tmp_path: Path) -> None:
    async with a_checked(tmp_path, CI) as ci, a_page_of_master(browser, ci.watched.api) as page:
        await ci.push({FILE: INVALID})
        await page.goto(f"/runs/{(await ci.on_run('GET', 1))['id']}")
        errors = page.get_by_role("region", name="The pipeline file is invalid").get_by_role("listitem")
        await expect(errors).to_contain_text([f"{FILE}:6:5", "actions/checkout", "working-directory"])
        await expect(errors.first).to_contain_text("write image: ubuntu:24.04")
        await expect(page.locator(".reruns")).to_have_count(0)
        assert await barriers_of(page) == []
        await page.keyboard.press("r")
        await expect(page.get_by_role("dialog")).to_have_count(0)


async def test_home_and_start_follow_the_default_branch(browser: Browser, tmp_path: Path) -> None:
    async with a_checked(tmp_path, CI) as ci, a_page_of_master(browser, ci.watched.api) as page:
        main, names = page.get_by_role("main"), page.locator("table.pipelines .keeps-end")
        await page.goto("/start?repository=shop/prices")
        await expect(main).to_contain_text("No pipeline on the default branch can be started by hand")
        await ci.push({".pistage/release.yaml": RELEASE}, fails=["test"])
        await page.goto("/")
        await expect(names).to_have_text(["shop/prices/CI", "shop/prices/Release"])
        assert await barriers_of(page) == []
        await ci.push({FILE: None})
        await expect(names).to_have_text(["shop/prices/Release"])
        await page.get_by_role("searchbox").fill("CI")
        await expect(main.get_by_role("row").filter(has_text="prices/CI")).to_contain_text("not on the default branch")
        await page.goto("/pipelines/shop%2Fprices%2FCI")
        await expect(main).to_contain_text("As used in run")
        await expect(main.get_by_role("link", name="Start", exact=True)).to_have_count(0)

        await page.goto("/start?repository=shop/prices")
        await expect(main.get_by_role("listitem")).to_have_text(["shop/prices/Release.pistage/release.yaml"])
        assert await barriers_of(page) == []
        await main.get_by_role("link", name="Release").click()
        await page.get_by_role("button", name="Start", exact=True).click()
        await expect(page.get_by_role("heading", level=1)).to_contain_text("Release#1")
