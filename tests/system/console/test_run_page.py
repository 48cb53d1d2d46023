"""The page of a run: what became of its tasks, why, and what can be done about it."""

from __future__ import annotations

import re
from typing import Any

import pytest
from playwright.async_api import Page, expect

from tests.support.console.barriers import barriers_of
from tests.support.console.made_runs import made_run, made_task, show_run
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

RELEASE = """
name: Release
retry: 0
with: {target: '<b>staging</b>'}
uses:
  build: [{run: echo compile}]
  unit:
    needs: [build]
    steps: [{name: run the tests, run: 'seq 200; echo "boom: <i>expected</i> 3" >&2; test -e /nowhere'}]
  publish: {needs: [unit], steps: [{run: echo publish}]}
"""
WAITS = "name: Train\nagent: {gpu: 'true'}\nrun: echo trained\n"


async def test_a_failed_run_opens_at_its_failure_with_the_last_lines_in_view(cluster: Served, page: Page) -> None:
    run = await cluster.ended(RELEASE)
    await page.goto(f"/runs/{run['id']}")
    task = page.get_by_role("region", name="unit", exact=True)
    await expect(task).to_contain_text("the command ended with exit code")
    last = task.locator(".log .row").filter(has_text="boom: <i>expected</i> 3")
    await expect(last).to_be_in_viewport()
    await expect(page.locator(".cell[aria-current]")).to_have_attribute("aria-label", "unit, failed")
    await expect(page).to_have_title("Release#1 failed · Pistage")
    icon = page.locator("link[rel=icon]")
    failed = await icon.get_attribute("href")
    await task.get_by_role("link", name="Log at the error").click()
    await expect(page).to_have_title("Release#1 failed, output · Pistage")
    await expect(icon).to_have_attribute("href", failed or "")
    await expect(page).to_have_url(re.compile(rf"/runs/{run['id']}/log\?task=unit&step=1&attempt=1#end"))


async def test_only_what_failed_is_retried_and_the_page_goes_to_the_new_run(cluster: Served, page: Page) -> None:
    run = await cluster.ended(RELEASE)
    await page.goto(f"/runs/{run['id']}")
    await page.get_by_role("button", name="Retry what failed").click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Release#2")
    await expect(page.get_by_role("link", name=re.compile("retry of #1"))).to_be_visible()
    again = await cluster.client.fetch_run("Release#2")
    assert [task["kept_from"] for task in again["tasks"]] == [run["id"], None, None]


async def test_a_run_is_found_and_retried_by_keys_alone(cluster: Served, page: Page) -> None:
    run = await cluster.ended(RELEASE)
    await page.goto(f"/runs/{run['id']}?task=build")
    await expect(page.get_by_role("region", name="build", exact=True)).to_be_visible()
    await page.keyboard.press("f")
    await expect(page.get_by_role("region", name="unit", exact=True)).to_be_visible()
    await page.keyboard.press("r")
    await expect(page.get_by_role("button", name="What failed", exact=True)).to_be_focused()
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", level=1)).to_contain_text("Release#2")


async def test_states_change_without_a_reload(cluster: Served, page: Page) -> None:
    run = await cluster.run(
        "name: Slow\nuses:\n  first: [{run: sleep 600}]\n  then: {needs: [first], steps: [{run: echo}]}\n"
    )
    await page.goto(f"/runs/{run['id']}")
    heading = page.get_by_role("heading", level=1)
    await expect(heading).to_contain_text("running")
    icon = page.locator("link[rel=icon]")
    running = await icon.get_attribute("href")
    await cluster.client.cancel_run(run["id"])  # by somebody else
    await expect(heading).to_contain_text("cancelled")
    await expect(page.locator(".cell").first).to_have_attribute("aria-label", "first, cancelled")
    await expect(icon).not_to_have_attribute("href", running or "")
    await page.get_by_role("link", name="Runs", exact=True).click()
    await expect(icon).to_have_attribute("href", re.compile(r"/icon\.svg$"))


async def test_a_waiting_task_says_why_it_waits(cluster: Served, page: Page) -> None:
    run = await cluster.run(WAITS)
    await page.goto(f"/runs/{run['id']}")
    task = page.get_by_role("region", name="main", exact=True)
    await expect(task).to_contain_text("label gpu=true is missing")
    await expect(task).to_contain_text("No agent that exists can ever take it")
    await page.get_by_role("button", name="Priority 0").click()
    await page.get_by_role("spinbutton").fill("7")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("button", name="Priority 7")).to_be_visible()
    await page.get_by_role("button", name="Cancel task").click()
    await page.get_by_role("button", name="Cancel the task").click()
    await expect(task).to_contain_text("It was cancelled by a user")


async def test_parameters_say_where_they_came_from_and_stay_text(cluster: Served, page: Page) -> None:
    run = await cluster.ended(RELEASE, note="&amp; \u202eback")
    await page.goto(f"/runs/{run['id']}")
    row = page.get_by_role("row").filter(has_text="target")
    await expect(row).to_contain_text("<b>staging</b>")
    await expect(row).to_contain_text("with of the definition")
    assert await page.locator("main b, main i").count() == 0
    await page.get_by_text("Plan", exact=True).click()
    await page.locator("details details summary").filter(has_text="unit after").click()
    await expect(page.locator(".planned pre")).to_contain_text("<i>expected</i>")


async def test_a_clean_up_that_takes_too_long_is_ended(cluster: Served, page: Page) -> None:
    steps = "[{name: work, run: sleep 600}, {name: tidy, when: always, run: echo tidying; sleep 600}]"
    run = await cluster.run(f"name: Tidy\nretry: 0\nuses:\n  all: {steps}\n")
    await page.goto(f"/runs/{run['id']}")
    task = page.get_by_role("region", name="all", exact=True)
    await expect(task).to_contain_text("Runs on")
    await page.get_by_role("button", name="Cancel", exact=True).click()
    await page.get_by_role("button", name="Cancel the run").click()
    await expect(task.locator(".log")).to_contain_text("tidying")
    await task.get_by_role("button", name="End clean-up now").click()
    await page.get_by_role("button", name="End it now").click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("cancelled")


async def test_a_pin_keeps_the_output_until_it_is_taken_away(cluster: Served, page: Page) -> None:
    run = await cluster.ended("name: Kept\nrun: echo kept\n")
    await page.goto(f"/runs/{run['id']}")
    pin = page.get_by_role("button", name="Pin")
    await pin.click()
    await expect(pin).to_have_attribute("aria-pressed", "true")
    await expect(page.get_by_text("it is kept until the run is unpinned")).to_be_visible()
    assert (await cluster.client.fetch_run(run["id"]))["is_pinned"]
    await pin.click()
    await expect(pin).to_have_attribute("aria-pressed", "false")


async def test_timeline_and_steps_show_the_same_tasks(page: Page) -> None:
    build = made_task("build", outputs={"tag": "<b>1.2</b>"})
    tasks = [build, made_task("unit", ["build"], "failed"), made_task("publish", ["unit"], "skipped")]
    await show_run(page, made_run(tasks, "failed"))
    for view in ("Timeline", "Steps"):
        await page.get_by_role("button", name=view, exact=True).click()
        await expect(page).to_have_url(re.compile(f"view={view.lower()}"))
        items = page.locator(".tasks ol > li")
        await expect(items).to_have_count(3)
        for item, task in zip(await items.all(), tasks, strict=True):
            await expect(item).to_contain_text(task["name"])
    await page.get_by_role("button", name="build", exact=True).first.click()
    await expect(page.get_by_role("region", name="build", exact=True)).to_contain_text("<b>1.2</b>")


async def test_a_run_that_does_not_exist_is_missed_once(cluster: Served, page: Page) -> None:
    await page.goto("/runs/nonsense")
    await expect(page.get_by_text("There is no such run.")).to_be_visible()
    await expect(page.get_by_role("alert")).to_be_empty()


async def test_a_failed_matrix_opens_at_the_leg_that_failed(page: Page) -> None:
    legs = [made_task(f"test:{at}", ["list"], "failed" if at == 2 else "succeeded", leg_of="test") for at in range(4)]
    matrix = made_task("test", ["list"], "failed", attempts=[])
    await show_run(page, made_run([made_task("list"), matrix, made_task("report", ["test"]), *legs], "failed"))
    await expect(page.get_by_role("heading", name="test:2")).to_be_visible()
    await expect(page.get_by_text("test: failed; after test:0, test:1, test:2, test:3")).to_be_attached()
    await page.get_by_role("region", name="test:2").get_by_role("button", name="test", exact=True).click()
    await expect(page.get_by_role("heading", name="test", exact=True)).to_be_visible()
    await expect(page.get_by_text("Legs")).to_be_visible()
    await page.get_by_role("button", name="Steps", exact=True).click()
    names = page.locator(".step-list .head button")
    await expect(names).to_have_text(["list", "test", "test:0", "test:1", "test:2", "test:3", "report"])


async def test_nothing_is_wider_than_a_small_screen(page: Page) -> None:
    name = "x" * 190
    tasks = [made_task(name, reason="y" * 5000), made_task("unit", [name], "failed")]
    await page.set_viewport_size({"width": 360, "height": 740})
    await show_run(page, made_run(tasks, "failed", name=name, reason="z" * 5000))
    for view in ("Timeline", "Steps", "Graph"):
        await page.get_by_role("button", name=view, exact=True).click()
        await expect(page.get_by_role("button", name=view, exact=True)).to_have_attribute("aria-pressed", "true")
        assert await page.evaluate("document.documentElement.scrollWidth") <= 360


async def test_no_view_of_a_run_has_what_keeps_somebody_out(page: Page) -> None:
    legs = [made_task(f"load:{at}", ["fetch"], "failed" if at == 7 else "succeeded") for at in range(20)]
    states = ["running", "queued", "pending", "cancelled", "skipped", "lost"]
    run = made_run([made_task("fetch"), *legs, *(made_task(f"{state} one", ["load:1"], state) for state in states)])
    await show_run(page, run)
    for view in ("Timeline", "Steps", "Graph"):
        button = page.get_by_role("button", name=view, exact=True)
        await button.click()
        await expect(button).to_have_attribute("aria-pressed", "true")
        assert await barriers_of(page) == []


async def test_time_is_told_apart_into_waiting_and_running(page: Page) -> None:
    await page.goto("/runs")
    spans: list[dict[str, Any]] = await page.evaluate("""async () => {
      const { spansOf } = await import('/console/run/spans.js')
      const attempt = (assigned_at, started_at, finished_at, state) => ({ assigned_at, started_at, finished_at, state })
      const attempts = [attempt(30, 35, 50, 'failed'), attempt(60, 61, null, 'running')]
      const ends = new Map([['first', 10], ['second', 20]])
      return spansOf({ state: 'running', needs: ['first', 'second'], attempts }, ends, 0, 100)
    }""")
    assert [(span["kind"], span["from"], span["to"]) for span in spans] == [
        ("waiting", 20, 30),
        ("starting", 30, 35),
        ("running", 35, 50),
        ("waiting", 50, 60),
        ("starting", 60, 61),
        ("running", 61, 100),
    ]


async def test_of_many_agents_that_lack_the_same_a_few_are_named(page: Page) -> None:
    await page.goto("/runs")
    lines = await page.evaluate("""async () => {
      const { explain } = await import('/console/run/words.js')
      const agents = Array.from({ length: 1000 }, (_, at) => ({ name: `m${at}`, reasons: ['has no room'] }))
      const waiting = { since: 0, holds: [], turn: null, agents, is_placeable: true }
      return explain({ state: 'queued', waiting, attempts: [] })
    }""")
    assert lines[-1].startswith("m0, m1, ")
    assert lines[-1].endswith(", m19 and 980 more: has no room.")


async def test_an_attempt_that_waits_for_a_place_says_for_what(page: Page) -> None:
    await page.goto("/runs")
    (line,) = await page.evaluate("""async () => {
      const { explain } = await import('/console/run/words.js')
      const running = { agent_name: 'cluster', attempt: 1, is_accepted: true, since: new Date().toISOString() }
      return explain({ state: 'running', running, reason: 'no node can take its pod', attempts: [] })
    }""")
    assert line.startswith("Has been waiting on ")
    assert line.endswith(". No node can take its pod.")


async def test_a_task_is_said_to_have_printed_nothing_only_if_no_step_did(cluster: Served, page: Page) -> None:
    for first, last, shown in (
        ("echo built", "true", "built"),
        ("echo built", "false", "“last” printed nothing."),
        ("true", "true", "It printed nothing."),
    ):
        run = await cluster.ended(
            f"name: A\nretry: 0\nuses: {{a: [{{run: '{first}'}}, {{name: last, run: '{last}'}}]}}"
        )
        await page.goto(f"/runs/{run['id']}?task=a")
        await expect(page.locator(".task > .log, .task > p.quiet")).to_contain_text(shown)
