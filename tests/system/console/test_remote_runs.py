"""Browser tests of remote runs: how lists and the run page mark them, and where they must not appear."""

import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import a_page_of_master
from tests.support.master.reuse import a_site
from tests.support.master.uploaded_trees import FILE, submit_tree
from tests.support.master.users import a_user

pytestmark = [pytest.mark.browser]

REPOSITORY = "shop/prices"
COMMIT = "c0ffee" + "0" * 34
PUSHED = "name: CI\non: push\nimage: none\ncheckout: false\nrun: echo pushed\n"
EDITED = """
name: CI
on: push
image: none
checkout: false
retry: 0
tasks:
  test:
    - run: echo tests; exit 1
    - {when: always, secrets: {TOKEN: npm-token}, run: echo upload}
  ship: {deploys: production, run: echo ship}
"""


async def test_remote_run_is_marked_and_lists_what_it_skipped(browser: Browser, tmp_path: Path) -> None:
    async with a_site(tmp_path, PUSHED) as site, a_page_of_master(browser, site.watched.api) as page:
        ada = await a_user(site.watched.api, "ada", default="editor")
        run = await submit_tree(ada, {FILE: EDITED}, REPOSITORY, branch="<b>vat", commit=COMMIT)
        await site.watched.api.ended(run["id"])

        await page.goto("/runs")
        row = page.get_by_role("row").filter(has_text=run["name"])
        await expect(row.locator(".badge")).to_have_text("remote")
        await expect(row.locator(".of .face")).to_have_text(["<b>vat", "ada"])
        await expect(row.locator(".of a")).to_have_count(0)
        assert await barriers_of(page) == []

        await row.locator(".name a").click()
        await expect(page.locator(".run-head .badge")).to_have_text("remote")
        origin = page.get_by_role("region", name="Working tree")
        await expect(origin.locator(".face > *")).to_have_text(["<b>vat", "working tree of ada", "based on c0ffee0"])
        await expect(origin.get_by_role("link")).to_have_text([REPOSITORY])
        skipped = page.get_by_role("region", name="Skipped in a remote run")
        lines = ["Skipped in part: test needs the secret npm-token.", "Skipped: ship deploys to production."]
        await expect(skipped.locator("p")).to_have_text(lines)
        await expect(page.get_by_role("region", name="Warnings")).to_have_count(0)
        assert await barriers_of(page) == []

        await skipped.get_by_role("link", name="ship").click()
        await expect(page.get_by_role("heading", level=2, name="ship")).to_be_visible()
        await page.goto(f"/runs/{run['id']}?view=details")
        await expect(page.locator(f"a[href*='{COMMIT}']")).to_have_count(0)


async def test_failed_remote_run_of_main_changes_no_page_of_the_branch(browser: Browser, tmp_path: Path) -> None:
    async with a_site(tmp_path, PUSHED) as site, a_page_of_master(browser, site.watched.api) as page:
        api = site.watched.api
        commit = (await site.push()).shown["git"]["commit"]
        await page.goto("/runs?branch=main")
        await expect(page.locator("tbody tr")).to_have_count(1)
        run = await submit_tree(api, {FILE: EDITED}, REPOSITORY, branch="main", commit=commit)
        assert (await api.ended(run["id"]))["state"] == "failed"
        await site.watched.look()
        await site.push()  # its row arrives after any event about the remote run
        await expect(page.locator("tbody .name a")).to_have_text([re.compile(f"^{REPOSITORY}/CI#{n}") for n in (2, 1)])

        for path in ("/repositories", "/repositories/shop%2Fprices", f"/runs?repository={REPOSITORY}", "/"):
            await page.goto(path)
            shown = page.locator("main table:not(section[aria-label^='Recent runs'] *)")
            await expect(shown.filter(has_text="CI").first).to_be_visible()
            await expect(shown.filter(has_text="remote")).to_have_count(0)
            await expect(shown.locator(".is-failed")).to_have_count(0)
