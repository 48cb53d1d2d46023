"""Browser tests for the console's audit log page."""

import pytest
from playwright.async_api import Page, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]


async def test_audit_log_can_be_filtered_and_paged(cluster: Served, page: Page) -> None:
    for number in range(101):
        await cluster.client.put_action(f"<b>{number}", f"name: <b>{number}\nrun: echo\n")
    await page.goto("/audit")
    await expect(page.get_by_role("row").nth(1)).to_contain_text("<b>100")
    await expect(page.get_by_role("row").nth(1)).to_contain_text("cluster token")
    await page.get_by_label("Action").fill("actions.set")
    await page.get_by_label("Time range").select_option("7")
    await page.get_by_role("button", name="Filter", exact=True).click()
    await page.wait_for_url("**/audit?action=actions.set&days=7")
    await page.reload()
    await page.get_by_role("button", name="Show older events").click()
    await expect(page.get_by_role("row").filter(has_text="<b>")).to_have_count(101)
    await page.get_by_label("User").fill("nobody")
    await page.get_by_role("button", name="Filter", exact=True).click()
    await expect(page.get_by_text("No matching events")).to_be_visible()


async def test_long_target_does_not_wrap_the_other_columns(cluster: Served, page: Page) -> None:
    name = "a-long-name-" * 8
    await cluster.client.put_action(name, f"name: {name}\nrun: echo\n")
    await page.set_viewport_size({"width": 1000, "height": 800})
    await page.goto("/audit")
    lines = """cell => {
        const text = new Range()
        text.selectNodeContents(cell)
        return text.getClientRects().length
    }"""
    row = page.get_by_role("row").filter(has_text=name)
    for column in ("address", "project", "action"):
        assert await row.locator(f"[data-name={column}]").evaluate(lines) == 1, column


async def test_changed_fields_are_shown_as_text_with_both_values(cluster: Served, page: Page) -> None:
    await cluster.client.put_action("Build", "name: Build\nrun: echo\n")
    for cron in ("0 2 1 1 *", "0 4 1 1 *"):
        await cluster.client.put_schedule("<b>Night", {"action": "Build", "schedule": {"cron": cron}})
    await page.goto("/audit?action=schedules.set")
    row = page.get_by_role("row").nth(1)
    await expect(row.locator("dl > div").filter(has_text="cron").locator("dt, del, ins")).to_have_text(
        ["<b>Night.cron", "0 2 1 1 *", "0 4 1 1 *"]
    )
    assert "monospace" in await row.locator("ins").first.evaluate("e => getComputedStyle(e).fontFamily")
    await expect(row).not_to_contain_text("timezone")
    await expect(row).not_to_contain_text("after.")
    assert await barriers_of(page) == []
