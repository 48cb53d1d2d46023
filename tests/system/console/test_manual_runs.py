"""Browser tests for manual runs of a repository's pipeline, from the pipeline's page and from the start page."""

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from pistage import wire
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import a_page_of_master
from tests.support.git.commit_statuses import a_checked
from tests.support.git.watched import FILE

pytestmark = [pytest.mark.browser]

RELEASE = """\
name: Release
on: {push: main, manual: true}
schedule: '0 3 29 2 *'
inputs:
  target: {options: [staging, production], default: staging}
  note: {default: '', description: why this release is made}
  copies: {type: integer, min: 1, default: 1}
  day: {type: date, default: 2026-01-31}
image: alpine
tasks:
  ship:
    deploys: '{{ .target }}'
    run: ./release.sh {{ .day }} "$PISTAGE_PARAM_NOTE"
"""


async def test_manual_run_at_a_tag_can_be_rerun_at_the_same_commit(browser: Browser, tmp_path: Path) -> None:
    async with a_checked(tmp_path, RELEASE) as ci, a_page_of_master(browser, ci.watched.api) as page:
        tree, main, commit = ci.watched.tree, page.locator("main"), page.get_by_role("region", name="Commit")
        tagged = tree.git("rev-parse", "HEAD")
        tree.git("tag", "v1")
        await page.goto("/start")
        await expect(main.get_by_role("listitem").first).to_contain_text("shop/prices/Release")
        assert await barriers_of(page) == []
        tree.commit({"a": "1"})
        await ci.watched.look()
        await ci.agent.accept(assign := await ci.agent.receive(wire.Assign))
        await ci.agent.finish(assign)

        await page.goto("/pipelines/shop%2Fprices%2FRelease")
        await expect(page.get_by_role("table", name="Latest runs")).to_contain_text("Release#1")
        await expect(page.get_by_label("Pipeline file")).to_have_value(RELEASE)
        await expect(page.get_by_role("region", name="Schedules")).to_contain_text("0 3 29 2 *")
        await expect(page.get_by_role("region", name="Environments")).to_contain_text("Release#1 at")
        await expect(page.locator(".bars.large")).to_contain_text("#1")
        assert await barriers_of(page) == []
        await main.get_by_role("link", name="Start", exact=True).click()
        await page.get_by_label("Type").select_option("Tag")
        await page.get_by_label("Name").fill("v1")
        await page.get_by_label("Name").blur()
        await expect(commit).to_contain_text(f"tag v1 {tagged[:7]}")
        await page.get_by_label("target").select_option("production")
        await page.get_by_label("note").fill("<b>hotfix</b>; now")
        await page.locator("input[type=date]").fill("2026-03-01")
        await page.get_by_label("copies").fill("0")
        await page.get_by_role("button", name="Start", exact=True).click()
        await expect(page.get_by_role("textbox", name="copies")).to_have_attribute("aria-invalid", "true")
        assert await barriers_of(page) == []
        await page.get_by_role("textbox", name="copies").fill("2")
        await page.get_by_role("button", name="Start", exact=True).click()

        await page.get_by_role("link", name="Edit and rerun").click()
        await expect(page.get_by_role("textbox", name="note")).to_have_value("<b>hotfix</b>; now")
        await page.get_by_role("textbox", name="note").fill("again")
        await page.get_by_role("button", name="Start", exact=True).click()
        await expect(page.get_by_role("heading", level=1)).to_contain_text("#3")
        source = await ci.on_run("GET", 3, "/source")
        assert (source["git"]["ref"], source["git"]["commit"]) == ("refs/tags/v1", tagged)
        assert source["with"] == {"target": "production", "note": "again", "copies": "2", "day": "2026-03-01"}


async def test_rerun_of_a_push_explains_why_it_cannot_start(browser: Browser, tmp_path: Path) -> None:
    text = "on: push\nimage: alpine\nrun: echo {{ .git.commit }}\n"
    async with a_checked(tmp_path, text) as ci, a_page_of_master(browser, ci.watched.api) as page:
        await ci.push({FILE: f"name: CI\n{text}"})
        await page.goto(f"/start?run={(await ci.on_run('GET', 1))['id']}")
        await expect(page.get_by_role("region", name="Plan")).to_contain_text("has no value")
        await page.get_by_role("link", name="start it by hand").click()
        await expect(page.get_by_role("region", name="Commit")).to_contain_text("add manual: true")
        await expect(page.get_by_role("button", name="Start", exact=True)).to_be_disabled()
