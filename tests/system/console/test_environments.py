"""Browser test for deployment environments in the web console: approving a deployment and rolling it back.

It checks the commits on the approval card and the current deployment.
"""

import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from pistage.core import limits
from pistage.core.commands import LinkAccount
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import a_page_of_master
from tests.support.forges.github import FakeGitHub
from tests.support.forges.previews import CLOSED, PATH, some_previews
from tests.support.forges.servers import a_forge
from tests.support.git.commit_statuses import a_checked
from tests.support.master.approvals import waiting
from tests.support.master.fakes import HELLO_YAML, a_master
from tests.support.master.repositories import a_repository
from tests.support.master.users import a_user, propose

pytestmark = [pytest.mark.browser]

SHIP = """\
name: Ship
on: push
image: alpine
tasks:
  test: {run: test}
  ship: {needs: test, deploys: eu/production, approve: true, run: ship}
"""


async def test_deployment_can_be_approved_and_rolled_back(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)
    async with a_checked(tmp_path, SHIP) as ci, a_page_of_master(browser, ci.watched.api) as page:
        api, dialog, rows = ci.watched.api, page.get_by_role("dialog"), page.locator("main tbody tr")
        await ci.push({"a": "1"}, message="Add prices")
        await waiting(api, (await ci.on_run("GET", 1))["id"])
        await ci.on_run("POST", 1, "/approve", task="ship")
        await ci.work()
        ci.watched.tree.commit({"a": "2"}, "Round <b>prices</b>")
        await ci.push({"a": "3"}, message="Fix the tax")
        rule = {"repositories": ["shop/prices"], "branches": ["main"]}
        await api.call("PUT", "/api/v1/environments/eu%2Fproduction", json=rule)

        await page.goto("/approvals")
        card = page.locator("section.card")
        await expect(card.get_by_role("listitem")).to_contain_text(["Fix the tax", "Round <b>prices</b>"])
        await expect(card).to_contain_text("2 commits since that deployment")
        await expect(card.get_by_role("link", name="main")).to_be_visible()
        assert await barriers_of(page) == []
        await card.get_by_role("button", name="Approve").click()
        await expect(dialog.get_by_role("listitem")).to_have_count(2)
        await dialog.get_by_role("button", name="Approve task").click()
        await expect(card).to_have_count(0)
        await ci.work()

        await page.get_by_role("link", name="Environments").click()
        await expect(rows).to_contain_text("Ship#2")
        assert await barriers_of(page) == []
        await rows.get_by_role("link", name="eu/production").click()
        await expect(rows).to_have_count(2)
        await page.reload()
        current = page.get_by_role("region", name="Current deployment")
        await expect(current).to_contain_text("Repositories shop/prices branches main")
        await page.get_by_role("button", name="Roll back", exact=True).click()
        await expect(dialog).to_contain_text("Ship#1")
        assert await barriers_of(page) == []
        await dialog.get_by_role("button", name="Roll back").click()
        await expect(card).to_contain_text("Reverts 2 commits")
        await page.go_back()
        reason = rows.get_by_text("waits for an approval")
        assert await reason.evaluate("e => e.closest('.reason').scrollWidth <= e.closest('td').clientWidth")
        await page.go_forward()
        await ci.on_run("POST", 3, "/approve", task="ship")
        assert await ci.work() == ["ship"]
        await page.goto("/environments/eu%2Fproduction")
        await expect(current).to_contain_text("Ship#3 rollback")
        assert await barriers_of(page) == []

        await page.get_by_role("button", name="Freeze").click()
        await dialog.get_by_label("Reason").fill("Incident <b>42</b>")
        await dialog.get_by_role("button", name="Freeze").click()
        await expect(current).to_contain_text("Incident <b>42</b>")
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Unfreeze").click()
        await dialog.get_by_role("button", name="Unfreeze").click()
        await expect(current).not_to_contain_text("Incident")

        await expect(current).to_contain_text("paused by the rollback")
        await ci.push({"a": "4"})
        await ci.on_run("POST", 4, "/approve", task="ship")
        await page.goto(f"/runs/{(await ci.on_run('GET', 3))['id']}")
        await expect(page.get_by_role("link", name=re.compile(r"\(rollback that repeats #1\)"))).to_be_visible()
        await page.goto(f"/runs/{(await ci.on_run('GET', 4))['id']}?task=ship")
        why, freeze = page.locator(".why"), "/api/v1/environments/eu%2Fproduction/freeze"
        await expect(why).to_contain_text("which is paused by a rollback")
        await expect(why).not_to_contain_text("pistage")
        assert await barriers_of(page) == []
        await why.get_by_role("link", name="Let it through on the page of").click()
        await page.get_by_role("button", name="Let #4 through").click()
        async with page.expect_response("**/resume*"):
            await dialog.get_by_role("button", name="Let through").click()
        assert await ci.work() == ["ship"]
        await page.get_by_role("button", name="Resume").click()
        await dialog.get_by_role("button", name="Resume").click()
        await expect(current).not_to_contain_text("paused")

        await api.call("PUT", freeze, json={"reason": "Holidays"})
        await ci.push({"a": "5"})
        await ci.on_run("POST", 5, "/approve", task="ship")
        await page.goto(f"/runs/{(await ci.on_run('GET', 5))['id']}?task=ship")
        await expect(why).to_contain_text("Holidays")
        await why.get_by_role("link", name="Let it through on the page of").click()
        await expect(page.get_by_role("button", name="Let #5 through")).to_be_visible()


async def test_console_leads_out_of_a_repository_that_was_added_again(browser: Browser, tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with (
        a_checked(tmp_path, SHIP.replace(" approve: true,", ""), cluster_key_file=tmp_path / "key") as ci,
        a_page_of_master(browser, ci.watched.api) as page,
    ):
        api, dialog = ci.watched.api, page.get_by_role("dialog")
        rule = {"repositories": ["shop/prices"], "branches": ["main"]}
        await api.call("PUT", "/api/v1/environments/eu%2Fproduction", json=rule)
        await api.call("PUT", "/api/v1/secrets/DEPLOY_KEY", json={"value": "long-enough", **rule})
        await ci.watched.add_again()
        assert await ci.push({"a": "1"}) == ["test"]

        await page.goto("/repositories/shop%2Fprices")
        await expect(page.get_by_text("suspended here: the repository was removed and added again")).to_be_visible()
        assert await barriers_of(page) == []
        await page.get_by_role("link", name="renew DEPLOY_KEY").click()
        await expect(page.get_by_role("button", name="Renew")).to_be_visible()

        await page.goto(f"/runs/{(await ci.on_run('GET', 1))['id']}?task=ship")
        await expect(page.locator(".why")).to_contain_text("names an earlier repository of that name")
        assert await barriers_of(page) == []
        await page.get_by_role("link", name="save the rule of").click()
        note = page.get_by_text("A repository that is added under that name")
        await expect(note).to_be_visible()
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Edit rule").click()
        await expect(dialog).to_contain_text("Whoever pushes or merges a commit cannot approve")
        await dialog.get_by_role("button", name="Save rule").click()
        await expect(note).to_have_count(0)
        assert await ci.push({"a": "2"}) == ["ship", "test"]


async def test_console_helps_a_team_of_two_to_an_approver(browser: Browser, tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        ada, bob = await a_user(api, "ada", default="editor"), await a_user(api, "bob", default="editor")
        original = (await bob.submit(HELLO_YAML + "approve: true\n"))["id"]
        await api.call("POST", f"/api/v1/runs/{original}/cancel")
        await waiting(api, (await ada.call("POST", f"/api/v1/runs/{original}/retry"))[1]["id"])
        await page.goto("/approvals")
        await page.locator("p", has_text="is excluded only for having retried").get_by_role("link").click()
        await expect(page).to_have_url(re.compile(original))

        await a_repository(api, name="shop/prices")
        await propose(api, LinkAccount(user="ada", provider="https://git.test", login="lead"))
        await page.goto("/environments")
        await page.get_by_role("button", name="Set a rule").click()
        dialog = page.get_by_role("dialog")
        for label, text in (("Environment", "live"), ("Repositories", "shop/prices"), ("Approvers", "lead")):
            await dialog.get_by_role("textbox", name=label).fill(text)
        await dialog.get_by_role("button", name="Save rule").click()
        await expect(dialog).to_contain_text("did you mean 'ada'")


@pytest.mark.nightly("tests/integration/master/repositories/test_closed_pull_requests.py")
async def test_a_retired_environment_is_marked_and_keeps_its_history(browser: Browser, tmp_path: Path) -> None:
    async with (
        a_forge(FakeGitHub, tmp_path / "forge") as forge,
        some_previews(forge, tmp_path) as previews,
        a_page_of_master(browser, previews.api) as page,
    ):
        await forge.set_open(PATH, number := await previews.open("fix"), is_open=False)
        await previews.ended(number, CLOSED)
        rows = page.locator("main tbody tr")
        await page.goto("/environments")
        await expect(rows).to_contain_text("review/fix retired")
        assert await barriers_of(page) == []
        await rows.get_by_role("link", name="review/fix").click()
        await expect(page.get_by_role("region", name="Current deployment")).to_contain_text("Retired by")
        await expect(rows).to_contain_text(["retirement", "Roll back to #1"])
        assert await barriers_of(page) == []


async def test_admin_edits_rules_and_removes_a_repository(browser: Browser, tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        dialog, current = page.get_by_role("dialog"), page.get_by_role("region", name="Current deployment")

        async def save(**fields: str) -> None:
            for label, text in fields.items():
                await dialog.get_by_role("textbox", name=label).fill(text)
            async with page.expect_response(lambda response: response.request.method == "PUT"):
                await dialog.get_by_role("button", name="Save rule").click()

        async def stored() -> list[tuple[object, ...]]:
            items = (await api.call("GET", "/api/v1/environments"))[1]["items"]
            return [(one["scope"], one["rule"], one["approved_by"]) for one in items]

        for name in ("shop/prices", "shop/web"):
            await a_repository(api, name=name)
        await page.goto("/environments")
        await page.get_by_role("button", name="Set a rule").click()
        await save(Environment="eu/live", Repositories="<b>no", Branches="main\n\n fix/*", Approvers="role:admin")
        await expect(page.get_by_role("alert")).to_contain_text("no repository '<b>no'")
        await save(Repositories="shop/prices", Tags="v*")
        await page.get_by_role("button", name="Edit rule").click()
        assert await barriers_of(page) == []
        await save(Repositories="shop/web")
        await expect(page.get_by_role("alert")).to_contain_text("does not allow 'shop/prices'")
        rule = {"repositories": ["shop/prices"], "branches": ["main", "fix/*"], "tags": ["v*"]}
        assert await stored() == [("shop/prices", rule, ["role:admin"])]
        await api.call(
            "PUT", "/api/v1/environments/eu%2Flive", json={"approved_by": ["role:editor"]}
        )  # by another admin
        await dialog.get_by_role("checkbox").check()
        await save(Repositories="shop/prices")
        await page.wait_for_url(lambda url: "prices" not in url)
        await expect(current).to_contain_text("the whole project")
        assert await stored() == [("", rule, ["role:editor"])]
        await page.reload()
        await page.get_by_role("button", name="Edit rule").click()
        await save(Repositories="", Branches="", Tags="", Approvers="")
        await expect(current).to_contain_text("No rule")
        assert await barriers_of(page) == []

        await page.goto("/repositories/shop%2Fprices")
        await page.get_by_role("button", name="Remove").click()
        await dialog.get_by_role("button", name="Go back").click()
        await expect(dialog).to_have_count(0)
        await page.get_by_role("button", name="Remove").click()
        await expect(dialog).to_contain_text("shop/prices")
        assert await barriers_of(page) == []
        await dialog.get_by_role("button", name="Remove repository").click()
        await expect(page).to_have_url("/repositories")
        assert [one["name"] for one in (await api.call("GET", "/api/v1/repositories"))[1]["items"]] == ["shop/web"]
