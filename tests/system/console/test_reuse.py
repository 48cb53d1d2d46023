"""Browser test for how the run page and the pipeline page show a task whose result was reused from an earlier run."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]


async def test_open_pages_show_the_log_and_origin_of_a_reused_task(cluster: Served, page: Page, tmp_path: Path) -> None:
    opened, ended = tmp_path / "opened", tmp_path / "ended"
    api = {"reuse": True, "run": "echo built"}
    first = await cluster.ended(json.dumps({"name": "CI", "uses": {"api": api}}))
    await page.goto(f"/runs/{first['id']}")
    await expect(page.locator(".origin")).to_have_text("Not reused: it has no earlier result.")

    uses = {
        "gate": {"run": f"echo one; until test -e {opened}; do sleep 0.05; done"},
        "api": api | {"needs": "gate"},
        "slow": {"needs": "api", "run": f"echo two; until test -e {ended}; do sleep 0.05; done; echo three"},
    }
    run = await cluster.run(json.dumps({"name": "CI", "uses": uses}))
    of_task, of_all = await page.context.new_page(), await page.context.new_page()
    for one, path in ((page, "?task=api"), (of_task, "/log?task=api"), (of_all, "/log")):
        await one.goto(f"/runs/{run['id']}{path}")
        await expect(one.get_by_role("link", name="api pending")).to_be_visible()
    opened.touch()
    for one, lines in ((page, ["built"]), (of_task, ["built"]), (of_all, ["one", "two"])):
        await expect(one.locator(".log .row .text")).to_have_text(lines)
    ended.touch()
    await expect(of_all.locator(".log .row .text")).to_have_text(["one", "two", "three", "built"])
    await expect(page.locator(".task-list .is-chosen > a")).to_contain_text("reused")
    await expect(page.locator(".run-facts")).to_contain_text("1 task reused")
    assert not await barriers_of(page)
    await page.locator(".origin").get_by_role("link", name="CI#1").click()
    await expect(page).to_have_url(f"/runs/{first['id']}?task=api")

    all_hit = await cluster.ended(json.dumps({"name": "CI", "uses": {"api": api}}))
    await page.goto(f"/runs/{all_hit['id']}")
    await expect(page.locator(".log .row .text")).to_have_text(["built"])
    await page.goto("/pipelines/CI")
    await expect(page.locator(".figures")).to_contain_text("2 of 3 tasks reused")
    await expect(page.locator(".runs td.took").first).to_have_text("0s")
