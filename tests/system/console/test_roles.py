"""Browser tests for role-based access control in the web console, and for managing users, projects and tokens.

Each role must be offered exactly its permitted operations. A strict project has safer defaults, and an admin can accept
a registered action (a reusable pipeline) as trusted.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest
from playwright.async_api import Browser, Page, Response, expect

from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import PATIENCE_MS, Served

pytestmark = [pytest.mark.browser]

PASSWORD = "a password of some length"
RANKS = ["visitor", "viewer", "runner", "editor", "admin", "operator"]
BUILD = "name: Build\ninputs: {tag: {default: one}}\nrun: echo built {{ .tag }}\n"
FAILING = """
name: Failing
retry: 0
uses:
  good: {artifacts: {out: file}, steps: [{run: echo >file}]}
  bad: {needs: [good], steps: [{run: "echo oops; exit 3"}]}
"""
#: Of an item in the menu of reruns, only the label counts.
BUTTONS = (
    "main :is(.title, .actions) :is(:is(button, a.button):not(.reruns .sheet > *), .reruns .sheet > * > :first-child)"
)
RERUNS = (
    "Retry failed tasks=runner, Retry all=runner, Retry from bad=runner, Retry and pause on failure=editor,"
    " Edit and rerun=editor, Pin=editor"
)
#: For each page: the minimum role, a string that shows it has loaded, and its buttons with the minimum role for each.
PAGES = {
    "/pipelines/Failing": ("visitor", "Slowest steps", "View runs=visitor, Start=editor"),
    "/": ("visitor", "Recent runs", "Start a run=runner"),
    "/runs": ("visitor", "Failing#1", "Start a run=runner"),
    "/runs/{failed}": (
        "visitor",
        "oops",
        f"{RERUNS}, About=visitor, Full log=visitor",
    ),
    "/runs/{failed}?view=artifacts": (
        "visitor",
        "with the logs",
        f"{RERUNS}, Download=visitor, Remove=editor",
    ),
    "/runs/{failed}?view=details": (
        "visitor",
        "Logs and notifications",
        RERUNS,
    ),
    "/runs/{waiting}": (
        "visitor",
        "Waiting#1",
        "Cancel=runner, Priority 0=editor, Edit and rerun=editor, Pin=editor, Cancel task=runner",
    ),
    "/runs/{failed}/log": ("visitor", "oops", "Steps=visitor"),
    "/search?grep=oops": ("visitor", "Search complete", ""),
    "/start?action=Build": ("runner", "1 task", "Start=runner"),
    "/start?new=1": ("editor", "Start My pipeline", "Start=editor"),
    "/schedules/Nightly": (
        "viewer",
        "Upcoming runs",
        "Run now=runner, Backfill=runner, Pause=editor, Edit=editor, Delete=editor",
    ),
    "/actions/Build": ("viewer", "Used by", "Start=runner, Schedule=editor, Edit=editor, Delete=editor"),
    "/actions/Build?edit=1": ("editor", "Edit Build", "Register=editor, Discard changes=editor"),
    "/repositories": ("viewer", "No repositories yet", "Add a Git provider=operator"),
    "/environments": ("viewer", "No environments yet", "Set a rule=admin"),
    "/triggers": ("viewer", "/hooks/push", "Add a webhook=editor, Add a notification channel=editor"),
    "/triggers/push": ("viewer", "Deduplication window", "Edit=editor, Remove=editor"),
    "/triggers/push?edit=1": ("editor", "Edit push", "Save=editor, Discard changes=editor"),
    "/queues": (
        "viewer",
        "90d",
        "Add a queue=operator, Edit=operator, Add a retention policy=admin, Edit=admin",
    ),
    "/secrets": (
        "viewer",
        "DEPLOY_KEY",
        "Add a secret=editor, Edit=editor, Remove=editor, Add a registry login=editor",
    ),
    "/members": ("viewer", "Role", "Add a member=admin, Edit=admin, Remove=admin"),
    "/audit": ("admin", "ada", ""),
    "/agents": ("operator", "Runtimes", "Add an agent=operator, Add with labels=operator, Drain=operator"),
    "/masters": ("operator", "up to date", ""),
    "/users": ("operator", "logs in with a password", "Add a user=operator"),
    "/projects": ("operator", "Storage", "Add a project=operator, Members=operator"),
}
#: Navigates like a link, without reloading the console.
GO = "to => { history.pushState(null, '', to); dispatchEvent(new PopStateEvent('popstate')) }"


async def ask(cluster: Served, method: str, path: str, body: Any = None, *, token: str | None = None) -> Any:
    headers = {"Authorization": f"Bearer {token or cluster.token}"}
    async with aiohttp.request(method, f"{cluster.url}/api/v1{path}", json=body, headers=headers) as response:
        assert response.ok, await response.text()
        return None if response.status == 204 else await response.json()


@asynccontextmanager
async def a_page_of(browser: Browser, cluster: Served, user: str | None) -> AsyncIterator[Page]:
    """Yield a page for a new user or an anonymous visitor. A rejected request or an uncaught error fails the test."""
    context = await browser.new_context(base_url=cluster.url, viewport={"width": 1280, "height": 800})
    context.set_default_timeout(PATIENCE_MS)
    wrong: list[str] = []

    def note(response: Response) -> None:
        if response.status in {401, 403, 404} and not response.url.endswith("/api/v1/session"):
            wrong.append(f"{response.status} {response.url}")

    try:
        if user is not None:
            await ask(cluster, "PUT", f"/users/{user}", {"password": PASSWORD})
            assert (await context.request.post("/api/v1/session", data={"user": user, "password": PASSWORD})).ok
        page = await context.new_page()
        page.on("pageerror", lambda error: wrong.append(str(error)))
        page.on("response", note)
        yield page
    finally:
        await context.close()
    assert not wrong


async def walk(page: Page, rank: str, runs: dict[str, str]) -> None:
    """Open every page that a role may open, and check that each has exactly that role's buttons."""
    allowed = RANKS[: RANKS.index(rank) + 1]
    await page.goto("/runs")
    await expect(page.get_by_role("heading", name="Runs", exact=True)).to_be_visible()
    for path, (need, sign, buttons) in PAGES.items():
        if need not in allowed and rank == "visitor":
            continue  # a visitor is redirected to the login page
        await page.evaluate(GO, path.format(**runs))
        if need not in allowed:
            await expect(page.get_by_role("heading", level=1)).to_contain_text(
                need.replace("operator", "cluster administrator")
            )
            continue
        await expect(page.get_by_role("main")).to_contain_text(sign)
        offered = [text for text, least in re.findall(r"(\w[^,=]*)=(\w+)", buttons) if least in allowed]
        await expect(page.locator(BUTTONS), f"{rank} on {path}").to_have_text(offered)


async def test_new_project_form_preselects_strict_mode(browser: Browser, cluster: Served) -> None:
    async with a_page_of(browser, cluster, "ada") as page:
        await ask(cluster, "PUT", "/users/ada/operator")
        await page.goto("/projects")
        await page.get_by_role("button", name="Add a project").click()
        await page.get_by_label("Name").fill("default")
        await page.get_by_role("button", name="Add", exact=True).click()
        await expect(page.get_by_role("dialog")).to_contain_text("already exists, and was not changed")
        await page.get_by_label("Name").fill("shop")
        await page.get_by_role("button", name="Add", exact=True).click()
        await expect(page.get_by_role("row", name="shop")).to_contain_text("strict")
    assert [one["is_strict"] for one in (await ask(cluster, "GET", "/projects"))["items"]] == [False, True]


async def test_each_role_is_offered_exactly_its_permitted_actions(browser: Browser, cluster: Served) -> None:
    await cluster.client.put_action("Build", BUILD)
    await cluster.client.put_schedule("Nightly", {"action": "Build", "schedule": {"cron": "0 2 1 1 *"}})
    await ask(cluster, "PUT", "/webhooks/push", {"action": "Build"})
    await ask(cluster, "PUT", "/secrets/DEPLOY_KEY", {"value": "not much of a secret"})
    await ask(cluster, "PUT", "/projects/default", {"is_public": True})
    failed, waiting = await cluster.ended(FAILING), await cluster.run("name: Waiting\nagent: no=such\nrun: echo\n")
    runs = {"failed": failed["id"], "waiting": waiting["id"]}
    async with a_page_of(browser, cluster, None) as page:
        await walk(page, "visitor", runs)
        groups = page.get_by_role("navigation", name="Pages").get_by_role("link")
        await expect(groups).to_have_text(["Home", "Runs"])
        tabs = page.get_by_role("navigation", name="Runs").get_by_role("link")
        await expect(tabs).to_have_text(["All runs", "Search logs"])
        await page.get_by_role("link", name="Log in").click()
        await expect(page).to_have_url("/login#/search?grep=oops")
        await page.get_by_role("link", name="default").click()
        await expect(page.get_by_role("link", name="Failing#1")).to_be_visible()
    async with a_page_of(browser, cluster, "ada") as page:
        for rank in RANKS[1:]:
            if rank == "operator":
                await ask(cluster, "PUT", "/users/ada/operator")
            else:
                await ask(cluster, "PUT", "/members/ada", {"role": rank})
            await walk(page, rank, runs)
            await page.evaluate(GO, "/runs")
            await expect(page.get_by_role("link", name="All runs")).to_have_attribute("aria-current", "page")
            await expect(page.get_by_role("link", name="Start", exact=True)).to_have_count(int(rank != "viewer"))
            first = "/agents" if rank == "operator" else "/queues"
            await expect(page.get_by_role("link", name="Cluster")).to_have_attribute("href", first)


async def test_open_page_follows_changes_to_the_users_role(browser: Browser, cluster: Served) -> None:
    await ask(cluster, "PUT", "/projects/shop", {})
    await ask(cluster, "PUT", "/actions/Build?project=shop", {"name": "Build", "run": "echo built"})
    async with a_page_of(browser, cluster, "ada") as page:
        await page.goto("/runs")
        await expect(page.get_by_role("heading", name="You are not a member of any project")).to_be_visible()
        await expect(page.get_by_text("to add the user ada")).to_be_visible()
        assert await barriers_of(page) == []

        await ask(cluster, "PUT", "/members/ada?project=shop", {"role": "runner"})
        await expect(page).to_have_url("/runs?project=shop")  # without user action
        await expect(page.get_by_role("heading", name="Runs", exact=True)).to_be_visible()
        await page.goto("/start")
        await expect(page).to_have_url("/start?project=shop")
        await expect(page.get_by_label("Project").get_by_role("option")).to_have_text(["shop"])
        await expect(page.get_by_role("main").locator("a, button")).to_have_text(["Build"])
        await page.get_by_role("link", name="Build").click()
        await page.get_by_role("button", name="Start").click()
        await expect(page.get_by_text("Started by ada")).to_be_visible()
        await expect(page.get_by_role("button", name="Retry all")).to_be_visible()

        await ask(cluster, "PUT", "/members/ada?project=shop", {"role": "viewer"})
        await expect(page.get_by_role("button", name="Retry all")).to_have_count(0)
        await page.keyboard.press("?")
        await expect(page.get_by_role("dialog")).to_contain_text("next task")
        await expect(page.get_by_role("dialog")).not_to_contain_text("retry")


async def test_cluster_administrator_manages_users_and_members(cluster: Served, page: Page) -> None:
    await page.goto("/users")
    await page.get_by_role("button", name="Add a user").click()
    await page.get_by_label("Name").fill("ada")
    await page.get_by_role("dialog").get_by_role("button", name="Add").click()
    await expect(page.locator(".once")).to_contain_text(f"{cluster.url}/login#")
    await page.keyboard.press("Escape")
    row = page.get_by_role("row").filter(has_text="ada")
    await expect(row).to_contain_text("no password set")
    assert await barriers_of(page) == []

    await page.get_by_role("navigation", name="Settings").get_by_role("link", name="Members").click()
    await page.get_by_role("button", name="Add a member").click()
    await page.get_by_role("textbox", name="User").fill("<b>nobody")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("alert")).to_contain_text("<b>nobody")
    await page.get_by_role("textbox", name="User").fill("ada")
    assert await barriers_of(page) == []
    await page.get_by_role("button", name="Save").click()
    await expect(row).to_contain_text("viewer")
    await row.get_by_role("button", name="Edit").click()
    await page.get_by_role("radio", name="editor").check()
    await page.get_by_role("button", name="Save").click()
    await expect(row).to_contain_text("editor")
    assert [one["role"] for one in (await ask(cluster, "GET", "/members"))["items"]] == ["editor"]
    await row.get_by_role("button", name="Remove").click()
    await page.get_by_role("button", name="Remove member").click()
    await expect(page.get_by_role("heading", name="No members yet")).to_be_visible()

    await page.get_by_role("link", name="Users").click()
    await page.get_by_role("button", name="Remove: ada").click()
    await page.get_by_role("button", name="Remove user").click()
    await expect(page.get_by_role("heading", name="No users yet")).to_be_visible()


async def test_removing_a_user_offers_to_transfer_their_triggers(cluster: Served, page: Page) -> None:
    for name in ("ada", "bob", "eve"):
        await ask(cluster, "PUT", f"/users/{name}", {})
        await ask(cluster, "PUT", f"/members/{name}", {"role": "editor"})
        token = (await ask(cluster, "POST", "/tokens", {"user": name}))["token"]
        await ask(cluster, "PUT", f"/webhooks/of-{name}", {"definition": "name: Hook\nrun: echo\n"}, token=token)
    await ask(cluster, "DELETE", "/users/eve")
    await page.goto("/users")
    await page.get_by_role("button", name="Remove: ada").click()
    await expect(page.get_by_role("dialog").get_by_role("listitem")).to_contain_text("of-ada")
    assert await barriers_of(page) == []
    await page.get_by_label("Transfer ownership to").fill("bob")
    await page.get_by_role("button", name="Remove user").click()
    await expect(page.locator(".once")).to_have_count(1)

    await page.goto("/triggers")
    await expect(page.get_by_role("row").filter(has_text="of-eve")).to_contain_text("Stopped: it was set up by eve")
    await expect(page.get_by_role("row").filter(has_text="of-ada")).not_to_contain_text("Stopped")


async def test_api_token_is_shown_once_and_can_be_revoked(browser: Browser, cluster: Served) -> None:
    async with a_page_of(browser, cluster, "ada") as page:
        await ask(cluster, "PUT", "/members/ada", {"role": "editor"})
        await page.goto("/runs")
        await page.get_by_label("User menu for ada").click()
        await page.get_by_role("link", name="My tokens").click()
        await page.get_by_role("button", name="Create a token").click()
        await page.get_by_label("Name").fill("<b>laptop")
        await expect(page.get_by_label("Role").get_by_role("option")).to_have_text(["editor", "runner", "viewer"])
        await page.get_by_label("Role").select_option("runner")
        await page.get_by_role("button", name="Create", exact=True).click()
        token = await page.locator(".once").inner_text()
        known = await ask(cluster, "GET", "/session", token=token)
        assert (known["owner"], [one["role"] for one in known["projects"]]) == ("ada", ["runner"])
        await page.keyboard.press("Escape")
        await expect(page.get_by_role("dialog")).to_have_count(0)
        row = page.get_by_role("row").filter(has_text="<b>laptop")
        await expect(row).to_contain_text("maximum role: runner")
        assert token not in await page.content()
        assert await barriers_of(page) == []
        await row.get_by_role("button", name="Revoke").click()
        await page.get_by_role("button", name="Revoke token").click()
        await expect(page.get_by_role("heading", name="No tokens")).to_be_visible()
        assert (await page.request.get("/api/v1/runs", headers={"Authorization": f"Bearer {token}"})).status == 401


async def test_admin_accepts_an_action_that_an_editor_registered(browser: Browser, cluster: Served, page: Page) -> None:
    async with a_page_of(browser, cluster, "eve") as of_editor:
        await ask(cluster, "PUT", "/members/eve", {"role": "editor"})
        await of_editor.goto("/actions?new=1")
        await of_editor.get_by_role("textbox", name="Action source").fill("name: Lint\nrun: lint\n")
        await of_editor.get_by_role("button", name="Register").click()
        await expect(of_editor.get_by_text("until an admin accepts this version")).to_be_visible()
        await expect(of_editor.get_by_role("button", name="Accept")).to_have_count(0)
        await page.goto("/actions")
        await (
            page.get_by_role("row").filter(has_text="not accepted").get_by_role("link", name="Lint", exact=True).click()
        )
        await page.get_by_role("button", name="Accept").click()
        await page.get_by_role("dialog").get_by_role("button", name="Accept version").click()
        await expect(of_editor.get_by_text("until an admin accepts this version")).to_have_count(0)
