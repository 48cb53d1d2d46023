"""Browser test for the web console's protections against untrusted code.

It restricts ("binds") a secret to a branch, and approves a run from a fork.
"""

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from pistage.client import Client
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.console.pages import Served, a_page
from tests.support.master.fakes import HELLO_YAML, TOKEN, a_master
from tests.support.master.repositories import NAME, a_pull_request, a_repository, a_run_of

pytestmark = [pytest.mark.browser]


async def test_console_binds_a_secret_and_approves_a_fork_run(browser: Browser, tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with (
        a_master(tmp_path / "m", cluster_key_file=tmp_path / "key") as api,
        Client((api.url,), TOKEN) as client,
        a_page(browser, Served(api.url, TOKEN, client)) as page,
    ):
        await a_repository(api)
        await page.goto("/secrets")
        await page.get_by_role("button", name="Add a secret").click()
        await page.get_by_label("Name").fill("key")
        await page.get_by_label("Value").fill("the deploy key")
        await page.get_by_label("Used by the repository").fill(NAME)
        await page.get_by_text("More restrictions").click()
        await page.get_by_label("Restrict to branches").fill("main\n<b>/*")
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_role("table")).to_contain_text(f"runs of {NAME} on branch main, <b>/*")

        run_id = await a_run_of(api, a_pull_request(is_fork=True), HELLO_YAML)
        await page.goto(f"/runs/{run_id}")
        card = page.locator("section.card")
        await expect(card).to_contain_text("It is from a fork")
        await expect(card.locator("dl > div").filter(has_text="Opened by")).to_have_text("Opened bybob")
        await expect(page.get_by_role("heading", level=2, name="approval")).to_be_visible()
        await card.get_by_role("button", name="Approve").click()
        await page.get_by_role("dialog").get_by_role("button", name="Approve task").click()
        await expect(card).to_have_count(0)
        assert [task["state"] for task in (await api.run(run_id))["tasks"]] == ["succeeded", "queued"]
