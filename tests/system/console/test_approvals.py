"""Browser tests for manual approval of tasks in the web console, on the run page and the approvals page.

Only permitted users get the buttons.
"""

import pytest
from playwright.async_api import Page, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

DEPLOY = """
name: Deploy
retry: 0
uses:
  train: {agent: no=such, run: echo}
  ship:
    approve:
      message: Ship <b>it</b>?
      inputs: {share: {type: integer, max: 100, required: true}}
    run: echo "shipped to $APPROVAL_SHARE"
  tell: {needs: ship, run: echo}
"""


async def test_tasks_can_be_approved_with_inputs_or_rejected(cluster: Served, page: Page) -> None:
    first, *_ = [await cluster.run(DEPLOY) for _ in range(3)]
    cards, dialog = page.locator("section.card"), page.get_by_role("dialog")
    await page.goto(f"/runs/{first['id']}")
    await expect(cards).to_contain_text("Ship <b>it</b>?")
    await cards.get_by_role("button", name="Approve").click()
    await dialog.get_by_label("share").fill("101")
    await dialog.get_by_label("Comment").fill("looks <i>good</i>")
    assert await barriers_of(page) == []
    await dialog.get_by_role("button", name="Approve task").click()
    await expect(page.get_by_role("alert")).to_contain_text("an integer of at most 100")
    await dialog.get_by_label("share").fill("25")
    await dialog.get_by_role("button", name="Approve task").click()
    await expect(page.locator("section.task .log")).to_contain_text("shipped to 25")
    await expect(page.locator("section.task")).to_contain_text("looks <i>good</i>")
    await expect(cards).to_have_count(0)

    await page.goto("/approvals")
    await expect(cards).to_have_count(2)
    assert await barriers_of(page) == []
    await cards.filter(has_text="#2").get_by_role("button", name="Reject").click()
    await dialog.get_by_role("button", name="Reject task").click()
    await expect(cards).to_have_count(1)
    assert (await cluster.client.fetch_run("Deploy#2"))["tasks"][1]["state"] == "cancelled"

    await cluster.client.add_user("ada")
    await page.reload()
    await expect(cards).to_contain_text("cannot approve or reject a task; log in as a user")
    await expect(cards.get_by_role("button")).to_have_count(0)


async def test_waiting_runs_are_counted_and_can_be_filtered(cluster: Served, page: Page) -> None:
    await cluster.ended("name: Build\nrun: echo\n")
    gate = "name: Ship\ntasks:\n  test: {run: echo}\n  ship: {needs: test, approve: true, run: echo}\n"
    first = await cluster.run(gate)
    await page.goto("/")
    rows, count = page.locator("main tbody tr"), page.get_by_role("banner").get_by_role("link", name="for a person")
    await expect(count).to_have_text("1 waiting")
    await cluster.run(gate)
    await expect(count).to_have_text("2 waiting")
    await expect(page.locator(".pipelines tr").filter(has_text="Ship")).to_contain_text("2 waiting")
    assert await barriers_of(page) == []
    await page.get_by_role("button", name="Waiting for a person").click()
    await expect(rows).to_have_count(1)

    await count.click()
    await expect(rows.locator(".state")).to_have_text(["waiting", "waiting"])
    assert await barriers_of(page) == []
    await cluster.client.approve_task(first["id"], "ship")
    await expect(rows).to_have_count(1)
    await expect(count).to_have_text("1 waiting")
    await page.goto(f"/runs/{first['id']}")
    await expect(page.locator(".run-facts")).to_contain_text("waiting for approval")
