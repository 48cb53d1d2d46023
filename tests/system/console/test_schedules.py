"""Browser tests for creating, editing, pausing and running cron schedules in the web console.

"Catch-up" decides whether missed times are run later, and "overlap" what happens while the previous run is still
active. An inline schedule is declared in a pipeline file.
"""

import re
from datetime import UTC, date, datetime, timedelta

import pytest
from playwright.async_api import Page, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

BUILD = "name: Build\ninputs: {tag: {default: edge}, env: {required: true}}\nrun: echo {{ .tag | q }} {{ .env | q }}\n"


async def test_schedule_can_be_created_edited_and_deleted(cluster: Served, page: Page) -> None:
    await cluster.client.put_action("Build", BUILD)
    await page.goto("/schedules")
    await page.get_by_role("link", name="Schedule an action").click()
    await page.get_by_label("Name", exact=True).fill("nights")
    await page.get_by_label("Action", exact=True).select_option("Build")
    await page.get_by_label("env").fill("staging")
    await page.get_by_label("Cron expression").fill("often")
    await expect(page.get_by_text("often").first).to_be_visible()
    await page.get_by_label("Cron expression").fill("30 23 * * *")
    await page.get_by_role("main").get_by_label("Time zone").fill("Asia/Tokyo")
    await expect(page.get_by_role("region", name="Upcoming runs").get_by_role("row")).to_have_count(11)
    await page.get_by_role("button", name="Save").click()
    await page.wait_for_url("**/schedules/nights")
    times = page.get_by_role("region", name="Upcoming runs")
    await expect(times).to_contain_text("23:30")
    await expect(times).to_contain_text(
        "14:30" if "UTC (your time zone)" in await times.inner_text() else "your time zone"
    )
    schedule = await cluster.client.fetch_schedule("nights")
    assert (schedule["with"], schedule["timezone"]) == ({"env": "staging"}, "Asia/Tokyo")

    await page.get_by_role("link", name="Edit").click()
    await expect(page.get_by_label("Action", exact=True)).to_have_value("Build")
    await page.get_by_label("Overlap").select_option("queue")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("region", name="Schedule")).to_contain_text(re.compile(r"Overlap\s*queue"))
    await page.get_by_role("button", name="Delete").click()
    await page.get_by_role("button", name="Delete schedule").click()
    await expect(page.get_by_text("No schedules")).to_be_visible()


async def test_choosing_catch_up_all_sets_the_overlap_policy_to_queue(cluster: Served, page: Page) -> None:
    await cluster.client.put_schedule("nights", {"definition": "name: N\nrun: date\n", "schedule": {"cron": "@daily"}})
    await page.goto("/schedules/nights")
    await page.get_by_role("link", name="Edit").click()
    await page.get_by_label("Catch-up").select_option("all")
    overlap = page.get_by_label("Overlap")
    await expect(overlap).to_have_value("queue")
    await overlap.select_option("skip")
    await expect(page.get_by_text("This setting drops missed runs")).to_be_visible()
    await overlap.select_option("queue")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("region", name="Schedule")).to_contain_text(re.compile(r"Overlap\s*queue"))
    assert (await cluster.client.fetch_schedule("nights"))["catch_up"] == {
        "mode": "all",
        "limit": 1_000,
        "window_s": 604_800,
    }


async def test_schedule_can_be_paused_resumed_and_run_now(cluster: Served, page: Page) -> None:
    await cluster.client.submit(
        {"definition": "name: Nightly\nrun: date\nschedule: {cron: '0 2 * * *', timezone: Europe/Berlin}\n"}
    )
    await page.goto("/schedules")
    # 03:00 when DST starts.
    await expect(page.locator("main time").first).to_contain_text(re.compile("0[23]:00 Europe/Berlin"))
    await page.get_by_role("link", name="Nightly").click()
    await page.get_by_role("button", name="Pause").click()
    await expect(page.get_by_role("region", name="Upcoming runs")).to_contain_text("The schedule is paused")
    await page.get_by_role("button", name="Resume").click()
    await expect(page.get_by_role("region", name="Upcoming runs")).to_contain_text("02:00")
    await page.get_by_role("button", name="Run now").click()
    await page.wait_for_url("**/runs/*")
    (run,) = (await cluster.client.fetch_runs())["items"]
    assert run["name"] == "Nightly"


async def test_schedule_history_updates_live(cluster: Served, page: Page) -> None:
    await page.goto("/schedules")
    await cluster.client.submit({"definition": "name: Often\nrun: date\nschedule: '* * * * * *'\n"})
    await page.get_by_role("link", name="Often", exact=True).click()
    history = page.get_by_role("region", name="History")
    await expect(history.get_by_role("link", name="Often#2")).to_be_visible()
    await expect(history).to_contain_text("succeeded")


async def test_inline_schedule_is_edited_in_its_pipeline_file(cluster: Served, page: Page) -> None:
    text = "name: Nightly\nrun: date\nschedule: 0 2 * * *\n"
    await cluster.client.submit({"definition": text})
    await page.goto("/schedules/Nightly")
    await page.get_by_role("link", name="Edit").click()
    editor = page.get_by_role("textbox", name="Pipeline file")
    await expect(editor).to_have_value(text)
    await editor.fill(text.replace("0 2", "0 4"))
    await page.get_by_role("button", name="Save schedule").click()
    await expect(page.get_by_role("dialog")).to_contain_text("0 2 * * * -> 0 4 * * *")
    await page.get_by_role("button", name="Apply changes").click()
    await page.get_by_role("link", name="Nightly").click()
    await expect(page.get_by_role("region", name="Schedule")).to_contain_text("0 4 * * *")


async def test_backfilled_range_appears_in_both_grids_and_a_day_can_run_again(cluster: Served, page: Page) -> None:
    first, second = (str((datetime.now(UTC) - timedelta(days=ago)).date()) for ago in (4, 3))
    text = "name: Orders\nschedule: {cron: '0 0 * * *', enabled: false}\nretry: 0\ninputs: {note: {default: usual}}\n"
    await cluster.client.submit({"definition": text + f'run: test "$PISTAGE_SCHEDULE_DATE" != {second}'})
    await page.goto("/schedules/Orders")
    await page.get_by_role("button", name="Backfill").click()
    await page.get_by_label("From", exact=True).fill(second)
    await page.get_by_label("To", exact=True).fill(first)
    await expect(page.get_by_role("dialog")).to_contain_text("swap the dates")
    await expect(page.get_by_role("button", name="Start runs")).to_be_disabled()
    await page.get_by_label("From", exact=True).fill(first)
    await page.get_by_label("To", exact=True).fill(second)
    await expect(page.get_by_role("dialog")).to_contain_text(f"2 runs would start, for {first} 00:00:00 to {second}")
    assert (await cluster.client.fetch_schedule("Orders"))["backfill"] is None
    assert await barriers_of(page, "dialog") == []
    await page.get_by_role("button", name="Start 2 runs").click()
    days = page.get_by_role("region", name="Days")
    await expect(days).to_contain_text("finished, 1 of 2 succeeded, 1 failed")
    await expect(days.get_by_role("gridcell", name=f"{second}: failed")).to_be_visible()
    await expect(days.get_by_role("gridcell", name=f"{date.fromisoformat(second) + timedelta(days=1)}")).to_have_count(
        0
    )
    await days.get_by_role("gridcell", name=f"{first}: succeeded").focus()
    for key in ("ArrowRight", "Enter"):
        await page.keyboard.press(key)
    await expect(page.get_by_role("dialog", name=second)).to_contain_text("failed")
    await page.keyboard.press("Enter")
    await expect(days.get_by_role("gridcell", name=f"{second}: failed")).to_be_focused()
    tasks = page.get_by_role("region", name="Tasks by run")
    await expect(tasks.get_by_role("link", name="Orders#3: failed")).to_be_visible()
    again = await cluster.client.fetch_run("Orders#3")
    await expect(tasks.get_by_role("link", name=f"{second} 00:00: failed")).to_have_attribute(
        "href", f"/runs/{again['id']}?task={again['tasks'][0]['name']}"
    )
    assert await barriers_of(page, "main") == []
    await page.set_viewport_size({"width": 390, "height": 800})
    await page.reload()
    await expect(days.get_by_role("gridcell", name=f"{second}: failed")).to_be_in_viewport()

    await page.get_by_role("button", name="Run now").click()
    await page.get_by_label("note", exact=True).fill("by hand")
    await page.get_by_role("button", name="Start run").click()
    await page.wait_for_url("**/runs/*")
    assert "by hand" in str(await cluster.client.fetch_plan("Orders#4"))
    assert (await cluster.client.fetch_schedule("Orders"))["with"] == {}


async def test_run_now_uses_the_current_schedule_instead_of_repeating_the_last_run(cluster: Served, page: Page) -> None:
    text = "name: Orders\nschedule: '0 0 29 2 *'\nrun: echo old {{ .schedule.date }}"
    await cluster.client.submit({"definition": text})
    await cluster.client.start_backfill("Orders", {"from": "2024-02-29", "to": "2024-02-29"})
    await page.goto("/pipelines/Orders")
    await expect(page.get_by_role("table", name="Latest runs")).to_contain_text("a backfill of")
    await page.goto("/start?run=Orders%231")
    await expect(page.get_by_text("To repeat an earlier day")).to_be_visible()
    await cluster.client.submit({"definition": text.replace("old", "new")})
    await page.goto("/start")
    await page.get_by_role("link", name="runs on a schedule").click()
    await page.get_by_role("button", name="Run now").click()
    await page.wait_for_url("**/runs/*")
    assert "echo new" in str(await cluster.client.fetch_plan("Orders#2"))
