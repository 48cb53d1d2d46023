"""Browser tests for the web console's cluster-wide pages: agents, masters, queues and the search across all logs.

A join token registers a new agent. One test checks that rerunning an untrusted run (such as one from a fork) from the
console does not make it trusted.
"""

import asyncio
import re
from contextlib import suppress
from pathlib import Path

import pytest
from playwright.async_api import Error, Page, Route, expect

from pistage import __version__
from pistage.agent.service import AgentService
from pistage.agent.session.credential import join_cluster
from pistage.config.services import AgentConfig
from tests.support.console.pages import Served

pytestmark = [pytest.mark.browser]


async def test_agent_can_be_drained_and_resumed(cluster: Served, page: Page) -> None:
    await page.goto("/agents")
    (agent,) = (await cluster.client.fetch_agents())["items"]
    card = page.get_by_role("region", name=agent["name"])
    await expect(card).to_contain_text("ready")
    await expect(card).to_contain_text(__version__)
    await cluster.run("name: Old\nrun: sleep 600\n")
    await expect(card.get_by_role("link", name="Old#1 main")).to_be_visible()
    await card.get_by_role("button", name="Drain").click()
    await expect(card).to_contain_text("draining")
    assert (await cluster.client.fetch_agents())["items"][0]["is_draining"]
    (busy,) = (await (await page.request.get("/api/v1/agents?tasks=1")).json())["items"]
    assert [(task["project"], task["run"]["name"], task["name"]) for task in busy["tasks"]] == [
        ("default", "Old", "main")
    ]
    await cluster.client.cancel_run("Old#1")
    await expect(card.get_by_role("listitem")).to_have_count(0)
    await card.get_by_role("button", name="Resume").click()
    await expect(card).to_contain_text("ready")


async def test_long_agent_list_is_truncated_but_searchable(cluster: Served, page: Page) -> None:
    (agent,) = (await cluster.client.fetch_agents())["items"]
    many = [{**agent, "id": f"{n}", "name": f"m{n}", "labels": {"rack": f"r{n % 150}"}} for n in range(300)]

    async def answer(route: Route) -> None:
        await route.fulfill(json={"items": many})

    await page.route("**/api/v1/agents*", answer)
    await page.goto("/agents")
    await expect(page.get_by_text("100 of 300 agents")).to_be_visible()
    cards = page.get_by_role("region", name=re.compile("^m"))
    await expect(cards).to_have_count(100)
    await page.get_by_label("Find an agent").fill("rack=r149")
    await expect(cards).to_have_count(2)
    await page.reload()
    await expect(page.get_by_label("Find an agent")).to_have_value("rack=r149")
    await expect(cards).to_have_count(2)


async def test_slow_response_is_shown_despite_frequent_changes(cluster: Served, page: Page) -> None:
    async def answer_after_a_change(route: Route) -> None:
        await cluster.run("name: Busy\nagent: no=such\nrun: echo\n")
        await asyncio.sleep(2)  # time for the page to receive the event and want a reload
        with suppress(Error):
            await route.continue_()

    await page.route("**/api/v1/queues*", answer_after_a_change)
    await page.goto("/queues")
    await expect(page.get_by_role("row").filter(has_text="default")).to_be_visible()


async def test_masters_page_shows_the_leader_and_its_version(cluster: Served, page: Page) -> None:
    await page.goto("/masters")
    card = page.get_by_role("region", name=cluster.url)
    await expect(card).to_contain_text("leader")
    await expect(card).to_contain_text(__version__)


async def test_queue_limit_can_be_set_and_reset(cluster: Served, page: Page) -> None:
    await page.goto("/queues")
    await page.get_by_role("button", name="Add a queue").click()
    await page.get_by_label("Name").fill("<i>nights</i>")
    await page.get_by_label("Concurrency limit (runs)").fill("3")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("alert")).to_contain_text("'<i>nights</i>' is not a valid queue name")
    await page.get_by_label("Name").fill("nights")
    await page.get_by_role("button", name="Save").click()
    row = page.get_by_role("row").filter(has_text="nights")
    await expect(page.get_by_role("alert")).to_be_empty()
    await expect(row).to_contain_text("3")
    assert {(one["name"], one["limit"]) for one in await cluster.client.fetch_queues()} >= {("nights", 3)}
    await row.get_by_role("button", name="Reset").click()
    await expect(row).to_have_count(0)


async def test_edited_rerun_of_an_untrusted_run_stays_untrusted(cluster: Served, page: Page) -> None:
    await cluster.client.put_action("Fork", "name: Fork\nrun: 'true'\n")
    run = await cluster.client.submit_run({"action": "Fork", "untrusted": True})
    await page.goto(f"/start?run={run['id']}")
    await page.get_by_role("button", name="Edit for this run").click()
    await expect(page.get_by_role("textbox", name="Pipeline file")).to_be_visible()
    await page.get_by_role("button", name="Start", exact=True).click()
    await expect(page.get_by_role("heading", name="Fork#2")).to_be_visible()
    assert (await cluster.client.fetch_run("Fork#2"))["is_untrusted"]


async def test_log_search_links_to_matching_lines_of_all_runs(cluster: Served, page: Page) -> None:
    run = await cluster.ended('name: Long\nrun: for n in 1 2 3; do printf "\\033[1mnumber $n <b>\\033[0m\\n"; done\n')
    await cluster.ended("name: Other\nrun: echo nothing\n")
    await page.goto("/search")
    await page.get_by_label("Text").fill("number 3 <b>")
    await page.get_by_role("button", name="Search").click()
    await expect(page.get_by_role("status").filter(has_text="1 line in 2 runs. Search complete.")).to_be_visible()
    await expect(page).to_have_title(re.compile("number 3 <b>.* in all logs"))
    hit = page.get_by_role("link", name=re.compile("number 3 <b>"))
    address = await hit.get_attribute("href")
    assert address is not None
    assert address.startswith(f"/runs/{run['id']}/log?")
    assert address.endswith("#L3")


async def test_agent_joins_with_a_join_token_and_can_be_revoked(cluster: Served, page: Page, tmp_path: Path) -> None:
    await page.goto("/agents")
    await page.get_by_role("button", name="Add an agent").click()
    dialog = page.get_by_role("dialog")
    line = await dialog.get_by_text("pistage serve --role agent --join").inner_text()
    await dialog.get_by_role("button", name="Copy").click()
    await expect(page.get_by_role("status").filter(has_text="Copied")).to_be_visible()
    await page.keyboard.press("Escape")
    await expect(page.get_by_text("--join")).to_have_count(0)

    invited = AgentConfig(
        data_dir=tmp_path / "new", name="new", join=line.split()[-1], runtime="host", allow_host_runtime=True
    )
    settings, credential = await join_cluster(invited, None)
    agent = AgentService(settings, token=credential)
    card = page.get_by_role("region", name="new")
    async with asyncio.TaskGroup() as group:
        group.create_task(agent.run())
        await expect(card).to_contain_text("ready")
        await expect(page.get_by_role("button", name="Revoke")).to_have_count(1)  # the other uses the cluster token
        await card.get_by_role("button", name="Revoke").click()
        await dialog.get_by_role("button", name="Revoke agent").click()
        await expect(card).not_to_contain_text("ready")
        await expect(card.get_by_role("button", name="Revoke")).to_have_count(0)
        agent.request_stop()


async def test_join_token_with_labels_is_listed_until_revoked(cluster: Served, page: Page) -> None:
    await page.goto("/agents")
    await page.get_by_role("button", name="Add with labels").click()
    await page.get_by_label("Name", exact=True).fill("<b>deploy")
    await page.get_by_label("Labels (one per line)").fill("zone = prod\n\nssd")
    await page.get_by_role("button", name="Create join token").click()
    await expect(page.get_by_text("--join")).to_be_visible()
    await page.keyboard.press("Escape")
    row = page.get_by_role("row").filter(has_text="1 of 1")
    await expect(row).to_contain_text(re.compile("<b>deploy.*ssd.*true.*zone.*prod.*creator logs out"))
    await row.get_by_role("button", name="Revoke join token").click()
    await expect(row).to_have_count(0)
