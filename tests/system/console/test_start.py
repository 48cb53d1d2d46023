"""Browser tests for the console's start page: input forms, the pipeline editor and starting runs."""

import re

import pytest
from playwright.async_api import Page, Route, expect

from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]

DEPLOY = """\
name: Deploy
description: Brings <b>a version</b> to an environment.
inputs:
  env: {type: enum, options: [staging, production], required: true}
  replicas: {type: integer, default: 2, min: 1, max: 10}
  dry: {type: boolean, default: true}
  hosts: {type: list, default: [a, b]}
  note: {type: string}
run: echo {{ .env | q }} {{ .replicas }} {{ .dry }} {{ .hosts | length }}
"""


async def test_new_user_starts_the_demo_in_two_clicks(cluster: Served, page: Page) -> None:
    await page.goto("/runs")
    await page.get_by_role("link", name="Start your first run").click()
    await page.get_by_role("button", name="Start Demo").click()
    await page.wait_for_url("**/runs/*")
    (run,) = (await cluster.client.fetch_runs())["items"]
    assert page.url.endswith(run["id"])


async def test_start_form_reflects_the_inputs_of_the_action(cluster: Served, page: Page) -> None:
    await cluster.client.put_action("Deploy", DEPLOY)
    await page.goto("/start")
    await page.get_by_label("Find an action").fill("brings deploy")
    await page.get_by_role("link", name="Deploy").click()
    await expect(page.get_by_text("Brings <b>a version</b>")).to_be_visible()
    await expect(page.get_by_label("replicas", exact=True)).to_have_value("2")
    await expect(page.get_by_label("dry", exact=True)).to_be_checked()
    await page.get_by_label("env").select_option("production")
    await page.get_by_label("replicas", exact=True).fill("70")
    await expect(page.get_by_text("must be an integer from 1 to 10")).to_be_visible()
    await page.reload()
    await expect(page.get_by_label("replicas", exact=True)).to_have_value("70")
    await expect(page.get_by_label("env")).to_have_value("production")
    await page.get_by_label("replicas", exact=True).fill("7")
    await page.get_by_label("hosts", exact=True).fill("x 1\ny")
    await expect(page.get_by_role("region", name="Plan")).to_contain_text("1 task")
    await page.get_by_role("button", name="Start", exact=True).click()
    await page.wait_for_url("**/runs/*")
    (run,) = (await cluster.client.fetch_runs())["items"]
    assert (run["name"], run["number"]) == ("Deploy", 1)

    await page.goto(f"/start?run={run['id']}")
    await expect(page.get_by_role("heading", name="Start Deploy again")).to_be_visible()
    await expect(page.get_by_label("replicas", exact=True)).to_have_value("7")
    await expect(page.get_by_label("env")).to_have_value("production")
    await expect(page.get_by_label("hosts", exact=True)).to_have_value("x 1\ny")


async def test_editor_shows_errors_at_their_lines_and_the_plan(cluster: Served, page: Page) -> None:
    await page.goto("/start?new=1")
    text = page.get_by_role("textbox", name="Pipeline file")
    await text.fill("name: Mine\nuses:\n  first: [{runn: date}]\n  second: {needs: [first], steps: [{run: date}]}\n")
    await expect(page.locator(".editor .note")).to_contain_text("'runn' is not recognized")
    await page.get_by_role("button", name="line 3").first.click()
    await expect(text).to_be_focused()
    await text.fill("name: Mine\nuses:\n  first: [{run: date}]\n  second: {needs: [first], steps: [{run: date}]}\n")
    plan = page.get_by_role("region", name="Plan")
    await expect(plan.locator("ol > li")).to_contain_text(["first", "second"])
    await text.fill("name: Mine\nuses:\n  first: [{runn: date}]\n")
    await expect(plan).to_contain_text("Last valid plan:")
    await page.reload()
    await expect(text).to_have_value(re.compile("name: Mine"))
    await page.get_by_role("button", name="Discard changes").click()
    await expect(text).to_have_value(re.compile("name: My pipeline"))
    await text.fill("name: Mine\nrun: date\n")
    await expect(page.get_by_role("heading", name="Start Mine")).to_be_visible()
    await expect(page.locator(".editor .note")).to_have_count(0)
    await expect(page.locator(".editor .as-key").first).to_have_text("name")
    await text.press("Control+Enter")
    await page.wait_for_url("**/runs/*")


async def test_tab_indents_while_typing_without_trapping_focus(cluster: Served, page: Page) -> None:
    await page.goto("/start?new=1")
    text = page.get_by_role("textbox", name="Pipeline file")
    await text.fill("")
    await text.press_sequentially("uses:")
    await text.press("Enter")
    await text.press("Tab")
    await text.press_sequentially("a:")
    await expect(text).to_have_value("uses:\n  a:")
    await text.press("Control+z")
    await expect(text).not_to_have_value("uses:\n  a:")
    await text.press("Escape")
    await expect(page.get_by_role("button", name="line 1").first).to_be_visible()  # avoids a race with this button
    await text.press("Tab")
    await expect(text).not_to_be_focused()
    await page.keyboard.press("Shift+Tab")
    await expect(text).to_be_focused()
    await page.keyboard.press("Tab")  # nothing was typed since, so the focus moves on
    await expect(text).not_to_be_focused()


async def test_saving_a_scheduled_pipeline_starts_no_run(cluster: Served, page: Page) -> None:
    await page.goto("/start?new=1")
    await page.get_by_role("textbox", name="Pipeline file").fill("name: Nightly\nrun: date\nschedule: 0 2 * * *\n")
    await page.get_by_role("button", name="Save schedule").click()
    await page.get_by_role("link", name="Nightly").click()
    await page.wait_for_url("**/schedules/Nightly")
    assert (await cluster.client.fetch_runs())["items"] == []


async def test_rerunning_a_scheduled_pipeline_leaves_the_schedule_unchanged(cluster: Served, page: Page) -> None:
    text = "name: Orders\nwith: {day: ''}\nrun: echo {{ .day | q }}\nschedule: 0 2 1 1 *\n"
    await cluster.client.submit({"definition": text})
    first = await cluster.client.submit_run({"definition": text, "with": {"day": "monday"}})
    await page.goto(f"/start?run={first['id']}")
    await page.get_by_role("button", name="Save schedule").click()
    await expect(page.get_by_role("dialog")).to_contain_text('(not set) -> "monday"')
    await page.get_by_role("button", name="Go back").click()
    await page.locator("main button.main").click()
    await page.wait_for_url("**/runs/*")
    assert [run["number"] for run in (await cluster.client.fetch_runs())["items"]] == [2, 1]
    assert (await cluster.client.fetch_schedule("Orders"))["with"] == {}


async def test_pasted_pipeline_opens_in_the_editor(cluster: Served, page: Page) -> None:
    await page.goto("/start")
    await expect(page.get_by_role("link", name="Write a pipeline")).to_be_visible()
    await page.evaluate(
        """() => {
          const data = new DataTransfer()
          data.setData('text', 'name: Pasted\\r\\nrun: date\\r\\n')
          document.body.dispatchEvent(new ClipboardEvent('paste', { clipboardData: data, bubbles: true }))
        }"""
    )
    await expect(page.get_by_role("textbox", name="Pipeline file")).to_have_value("name: Pasted\nrun: date\n")
    await expect(page.get_by_role("heading", name="Start Pasted")).to_be_visible()


async def test_action_can_be_started_by_keyboard(cluster: Served, page: Page) -> None:
    await cluster.client.put_action("Deploy", DEPLOY)
    await page.goto("/runs")
    await expect(page.get_by_role("heading", name="Runs", exact=True)).to_be_visible()
    await page.keyboard.press("g")
    await page.keyboard.press("s")
    await expect(page.get_by_label("Find an action")).to_be_visible()
    await page.keyboard.press("/")
    await page.keyboard.type("deploy")
    await page.keyboard.press("Enter")
    await expect(page.get_by_label("env")).to_be_visible()
    while not await page.evaluate("document.activeElement.id === 'input-0'"):
        await page.keyboard.press("Tab")
    await page.keyboard.type("stag")
    await page.keyboard.press("Control+Enter")
    await page.wait_for_url("**/runs/*")
    (run,) = (await cluster.client.fetch_runs())["items"]
    assert run["name"] == "Deploy"


async def test_retry_after_a_lost_response_creates_no_second_run(cluster: Served, page: Page) -> None:
    lost: list[str] = []

    async def lose(route: Route) -> None:
        lost.append(route.request.headers["idempotency-key"])
        await route.fetch()
        await route.abort()

    await page.goto("/start?example=hello")
    await expect(page.get_by_role("region", name="Plan")).to_contain_text("2 tasks")
    await page.route("**/api/v1/runs?*", lose)
    await page.get_by_role("button", name="Start", exact=True).click()
    await expect(page.get_by_text("the master is not responding").first).to_be_visible()
    await page.unroute("**/api/v1/runs?*")
    await page.get_by_role("button", name="Start", exact=True).click()
    await page.wait_for_url("**/runs/*")
    assert lost
    assert len((await cluster.client.fetch_runs())["items"]) == 1


async def test_secret_input_is_masked_and_never_stored_by_the_page(cluster: Served, page: Page) -> None:
    await cluster.client.put_action(
        "Publish", "name: Publish\ninputs: {token: {secret: true}, tag: {default: a}}\nrun: x\n"
    )
    await page.goto("/start?action=Publish")
    token = page.get_by_label("token", exact=True)
    await expect(token).to_have_attribute("type", "password")
    await token.fill("hunter2hunter2")
    await page.get_by_label("tag", exact=True).fill("v2")
    assert "hunter2" not in await page.evaluate("JSON.stringify({ ...sessionStorage, ...localStorage })")
    await page.get_by_role("button", name="Start", exact=True).click()
    await page.wait_for_url("**/runs/*")
    run_id = page.url.rpartition("/")[2]
    assert "hunter2" not in str(await cluster.client.fetch_run(run_id))
    await page.goto(f"/start?run={run_id}")
    await expect(page.get_by_label("tag", exact=True)).to_have_value("v2")
    await expect(token).to_have_value("")

    run = await cluster.run("name: Stored\nrun: x $PISTAGE_PARAM_KEY\n", key={"from_secret": "deploy-key"})
    await page.goto(f"/start?run={run['id']}")
    await expect(page.get_by_label("key", exact=True)).to_have_attribute("placeholder", "from secret deploy-key")
