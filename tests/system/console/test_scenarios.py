"""End-to-end browser scenarios: a first run and its failure, keyboard-only use, and the loss of the leader."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from pistage.predefined import example
from tests.support.console.pages import PATIENCE_MS, Served, a_page, rerun
from tests.support.e2e.fleets import a_fleet, connected
from tests.support.e2e.processes import TOKEN, until

pytestmark = [pytest.mark.browser]

FAILS_ONCE = "test -e MARK || { touch MARK; echo 'assert 1 == 2' >&2; exit 1; }"
#: The `test` task fails only the first time.
SHAKY = """name: Shaky
retry: 0
uses:
  build: [{name: compile, run: "echo compiled"}]
  test:
    needs: [build]
    steps: [{name: unit tests, run: "test -e MARK || { touch MARK; echo 'assert 1 == 2' >&2; exit 1; }"}]
  report: {needs: [test], steps: [{name: summary, run: "echo all well"}]}
"""


async def test_new_user_goes_from_the_demo_to_retrying_a_failure(
    cluster: Served, browser: Browser, tmp_path: Path
) -> None:
    (agent,) = (await cluster.client.fetch_agents())["items"]
    await cluster.client.drain_agent(agent["id"])  # so that even a slow browser sees the run start
    await cluster.client.cancel_run((await cluster.run(example("demo").text))["id"])  # scripts/quickstart leaves one
    link = await cluster.client.make_login_link()  # as `pistage dev` does
    context = await browser.new_context()
    context.set_default_timeout(PATIENCE_MS)
    page = await context.new_page()
    await page.goto(link["url"])
    await page.get_by_role("link", name="Start a run").click()
    await expect(page.get_by_role("button", name="Start Demo")).to_be_in_viewport()
    await page.get_by_role("button", name="Start Demo").click()

    tasks = page.get_by_role("navigation", name="Tasks and steps")
    await expect(tasks.get_by_role("link", name="prepare queued")).to_be_visible()
    await cluster.client.resume_agent(agent["id"])
    await expect(tasks.get_by_role("link", name="report succeeded")).to_be_visible()

    await rerun(page, "Edit and rerun")
    editor = page.get_by_role("textbox", name="Pipeline file")
    quick = re.sub(r" *sleep .*\n", "", await editor.input_value())
    broken = quick.replace(
        'echo "a line of warning, on stderr" >&2', FAILS_ONCE.replace("MARK", str(tmp_path / "mark"))
    )
    await editor.fill(f"{broken}retry: 0\n")
    await page.get_by_role("button", name="Start", exact=True).click()

    await expect(page.get_by_role("heading", name="Demo#3")).to_contain_text("failed")
    await expect(tasks.locator(".is-chosen > a")).to_have_accessible_name(re.compile("^test failed"))
    await expect(page.locator(".log .row").filter(has_text="assert 1 == 2")).to_be_in_viewport()

    await page.get_by_role("button", name="Retry failed tasks").click()
    await expect(page.get_by_role("heading", name="Demo#4")).to_contain_text("succeeded")
    retried = await cluster.client.fetch_run("Demo#4")
    assert [task["name"] for task in retried["tasks"] if task["kept_from"]] == ["prepare", "build"]
    await context.close()


async def test_run_can_be_started_inspected_and_retried_by_keyboard(
    cluster: Served, page: Page, tmp_path: Path
) -> None:
    await cluster.client.put_action("Shaky", SHAKY.replace("MARK", str(tmp_path / "mark")))
    await page.goto("/runs")
    await expect(page.get_by_role("heading", name="Runs", exact=True)).to_be_visible()
    await page.keyboard.press("Control+k")
    await page.keyboard.type("shaky start")
    await expect(page.get_by_role("option", name="Shaky")).to_be_visible()
    await page.keyboard.press("Enter")
    start = page.get_by_role("button", name="Start", exact=True)
    await expect(start).to_be_enabled()
    while not await start.evaluate("element => element === document.activeElement"):
        await page.keyboard.press("Tab")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", name="Shaky#1")).to_contain_text("failed")
    await page.keyboard.press("f")
    await expect(page.get_by_label("test", exact=True).locator(".log")).to_contain_text("assert 1 == 2")
    await page.keyboard.press("r")
    await expect(page.get_by_role("dialog").get_by_role("button", name="Retry failed tasks")).to_be_focused()
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", name="Shaky#2")).to_contain_text("succeeded")


#: Records the highest line number shown so far, and every row that has the wrong text or is out of order.
NOTE = """
Object.assign(globalThis, { last: 0, wrong: [] })
new MutationObserver(() => {
  let before = 0
  for (const row of document.querySelectorAll('.row:has(.text)')) {
    const text = row.querySelector('.text').textContent
    const line = Number(row.dataset.line) + 1
    if (text !== String(line) || line <= before) wrong.push(`${text} at line ${line} behind ${before}`)
    before = line
    last = Math.max(last, line)
  }
}).observe(document, { childList: true, subtree: true, characterData: true })
"""


async def test_log_shows_each_line_once_across_a_leader_failure(browser: Browser, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    async with a_fleet(tmp_path, masters=3) as (fleet, api):
        fleet.start_agent()
        await connected(api, "agent")
        leader = (await api.call("GET", "/api/v1/cluster"))[1]["leader_url"]
        masters = [Served(url, TOKEN, None) for url in fleet.urls.values() if url != leader]
        script = f"n=0; until test -e {gate}; do n=$((n+1)); echo $n; sleep 0.05; done; echo $((n+1))"
        run = await api.submit(json.dumps({"name": "Live", "run": script}))
        async with a_page(browser, masters[0]) as one, a_page(browser, masters[1]) as other:
            for page in (one, other):
                await page.add_init_script(NOTE)
                await page.goto(f"/runs/{run['id']}/log")
                await expect(page.locator(".row .text").first).to_be_visible()
            fleet.kill(next(name for name, url in fleet.urls.items() if url == leader))
            seen = max([await page.evaluate("last") for page in (one, other)])
            for page in (one, other):
                await until(lambda page=page: page.evaluate(f"last > {seen + 50}"))
            gate.touch()
            for page in (one, other):
                await expect(page.get_by_text("succeeded").first).to_be_visible()
                answer = await page.request.get(f"/api/v1/runs/{run['id']}/logs")
                printed = (await answer.text()).splitlines()
                assert printed == [str(number) for number in range(1, len(printed) + 1)]
                await page.set_viewport_size({"width": 1280, "height": 30 * len(printed)})  # all lines at once
                await expect(page.locator(".row .text")).to_have_text(printed)
                assert not await page.evaluate("wrong")

            await one.set_viewport_size({"width": 1280, "height": 800})
            await shows_each_master(one, [master.url for master in masters], dead=leader)
            fleet.kill(next(name for name, url in fleet.urls.items() if url == masters[1].url))
            await says_since_when_there_is_no_leader(one)


async def shows_each_master(page: Page, living: list[str], *, dead: str) -> None:
    """Check that the masters page shows every master's state, whether or not the leader serves the page."""
    await page.goto("/masters")
    for url in living:
        await expect(page.get_by_role("region", name=url)).to_contain_text(re.compile(r"up to date\s*Disk\s*\d.* free"))
    await expect(page.get_by_role("region", name=dead)).to_contain_text("unreachable")
    await expect(page.get_by_text("If a master fails, the cluster accepts no changes")).to_be_visible()


async def says_since_when_there_is_no_leader(page: Page) -> None:
    """Check that an idle page reports the missing leader, and that a page opened later reports the same time."""
    said = "The cluster has no leader. This page shows"
    await expect(page.get_by_text(said)).to_be_visible()
    later = await page.context.new_page()
    await later.clock.set_fixed_time("2040-01-01T00:00:00Z")
    await later.goto("/masters")

    async def do_agree() -> bool:
        return await later.get_by_text(said).inner_text() == await page.get_by_text(said).inner_text()

    await until(do_agree)
