"""Browser tests of the warning that something stops with its owner's role, and of the button that takes it over."""

import pytest
from playwright.async_api import Browser, expect

from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.repositories.settings import Repository
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import a_page_of_master
from tests.support.master.fakes import a_master
from tests.support.master.repositories import NOWHERE
from tests.support.master.stopped_repositories import a_stopped_repository
from tests.support.master.triggers import deliveries
from tests.support.master.users import a_project, a_token, a_user, propose

pytestmark = [pytest.mark.browser]


async def test_an_admin_takes_over_what_will_stop_and_what_has_stopped(browser: Browser, tmp_path) -> None:
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        await a_project(api, "default", is_strict=True)
        roles = {"default": Role.ADMIN}
        await propose(api, c.SyncSsoUser(subject="1", name="lead", groups=("g",), roles=roles, is_operator=False))
        settings = Repository(url=NOWHERE)
        await propose(api, c.PutRepository(id="r", project="default", owner="lead", name="tools", repository=settings))
        night = {"definition": "name: Night\nimage: busybox\nrun: ls\n", "schedule": {"cron": "0 0 29 2 *"}}
        await (await a_token(api, "lead")).call("PUT", "/api/v1/schedules/night", json=night)
        await deliveries.put(await a_user(api, "eve", default="editor"))
        await propose(api, c.RemoveUser(name="eve"))

        for path in ("/repositories", "/schedules", "/schedules/night", "/repositories/tools"):
            await page.goto(path)
            await expect(page.get_by_text("Stops at")).to_contain_text("it was set up by lead, whose role lapses")
            assert await barriers_of(page) == []
        await page.get_by_role("button", name="Take over").click()
        await page.get_by_role("dialog").get_by_role("button", name="Take over").click()
        await expect(page.get_by_text("Stops at")).to_have_count(0)

        await page.goto("/")
        listed = page.get_by_role("region", name="Needs a new owner")
        await expect(listed.get_by_role("link")).to_have_text(["night", "build"])
        assert await barriers_of(page) == []
        await listed.get_by_role("button").first.click()
        await expect(listed.get_by_role("link")).to_have_text(["build"])
        await listed.get_by_role("button").click()
        await page.get_by_role("dialog").get_by_role("button", name="Take over").click()
        await expect(page.locator(".once")).to_have_count(1)
        await expect(listed).to_have_count(0)


async def test_home_lists_a_stored_action_that_would_be_refused(browser: Browser, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(versions, "NEWEST", versions.FAILURE_RULES_SINCE - 1)
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        with monkeypatch.context() as earlier_rules:
            earlier_rules.setattr(DocumentReport, "keeps_running", True)
            await api.call("PUT", "/api/v1/actions/Noted", data=b"name: Noted\ngate: release\nrun: make\n")
        await page.goto("/")
        listed = page.get_by_role("region", name="Affected by the upgrade")
        await expect(listed.get_by_role("link")).to_have_text(["Noted"])
        await expect(listed).to_contain_text("the key 'gate' is not recognized")
        assert await barriers_of(page) == []


@pytest.mark.parametrize("is_removed", [False, True], ids=["taken over", "removed"])
async def test_the_run_of_a_stopped_repository_warns_before_a_takeover(browser: Browser, tmp_path, is_removed) -> None:
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        await page.goto(f"/runs/{await a_stopped_repository(api, 'tools')}")
        button, dialog = page.get_by_role("button", name="Take over or remove"), page.get_by_role("dialog")
        await expect(button).to_be_visible()
        assert await barriers_of(page) == []
        await button.click()
        await expect(dialog).to_contain_text("secrets, and that may include ada")
        assert await barriers_of(page) == []
        if is_removed:
            await dialog.get_by_role("button", name="Remove repository").click()
            await expect(dialog).to_contain_text("Pushes will start no more runs")
        await dialog.get_by_role("button", name="Remove repository" if is_removed else "Take over").click()
        await expect(button).to_have_count(0)
        assert (await api.call("GET", "/api/v1/stops"))[1]["items"] == []
        assert (await api.call("GET", "/api/v1/repositories/tools"))[0] == (404 if is_removed else 200)
