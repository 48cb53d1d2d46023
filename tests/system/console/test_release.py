"""Browser test of a release with a real Gitea and agent: started at a tag, approved by a second user, rolled back."""

import os
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from pistage.client import Client
from pistage.core.access import Role
from pistage.core.commands import PutMember
from tests.support import program
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import Served, a_page
from tests.support.forges.gitea import GiteaSite
from tests.support.forges.servers import a_master_of, add_repository, be_patient
from tests.support.gitea.server import PASSWORD, a_gitea
from tests.support.master.approvals import decide
from tests.support.master.fakes import TOKEN
from tests.support.master.users import a_token, propose

pytestmark = [pytest.mark.browser, pytest.mark.gitea]

PATH = "shop/prices"
LOGIN = {"password": PASSWORD}
RELEASE = """\
name: Release
on: {manual: true}
inputs: {note: {default: ''}}
tasks:
  build: {run: 'echo "$(git log -1 --format=%H) $(date +%s%N)" >site', artifacts: {site: site}}
  ship: {needs: build, files: {built/: build.site}, deploys: production, approve: true, run: cat built/site >>LIVE}
"""


async def look_at(page: Page, name: str) -> None:
    """Check the page's accessibility. If PISTAGE_TEST_SHOTS names a directory, also save a screenshot there."""
    if shots := os.environ.get("PISTAGE_TEST_SHOTS"):
        await page.emulate_media(color_scheme="light")
        await page.screenshot(path=Path(shots) / f"release-{name}.png")
    assert await barriers_of(page) == [], name


async def start(page: Page, tag: str, commit: str) -> None:
    await page.goto("/pipelines/shop%2Fprices%2FRelease")
    await page.locator("main").get_by_role("link", name="Start", exact=True).click()
    await page.get_by_label("Type").select_option("Tag")
    await page.get_by_label("Name").fill(tag)
    await page.get_by_label("Name").blur()
    await expect(page.get_by_role("region", name="Commit")).to_contain_text(f"tag {tag} {commit[:7]}")
    await page.get_by_label("note").fill("hotfix")
    await look_at(page, "start")
    await page.get_by_role("button", name="Start", exact=True).click()


async def approve(page: Page, changes: str, name: str) -> None:
    await page.goto("/approvals")
    await expect(card := page.locator("section.card")).to_contain_text(changes)
    await look_at(page, name)
    await card.get_by_role("button", name="Approve").click()
    await page.get_by_role("dialog").get_by_role("button", name="Approve task").click()
    await expect(card).to_have_count(0)


@pytest.mark.nightly("tests/system/console/test_environments.py")
async def test_release_from_manual_start_through_approval_to_rollback(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_patient(monkeypatch)
    live, commits = tmp_path / "live", []
    async with a_gitea(tmp_path / "gitea") as gitea, a_master_of(site := await GiteaSite.at(gitea), tmp_path) as api:
        await site.add_repository(PATH)
        for tag, files in (("v1", {".pistage/release.yaml": RELEASE.replace("LIVE", str(live))}), ("v2", {"a": "1"})):
            commits.append(await site.push(PATH, files))
            await gitea.call("POST", f"/repos/{PATH}/tags", {"tag_name": tag, "target": commits[-1]})
        await add_repository(api, PATH, waive_second_approval=True)  # no user pushed the tags
        for name in ("ada", "bob"):
            assert (await api.call("PUT", f"/api/v1/users/{name}", json=LOGIN))[0] == 201
            await propose(api, PutMember(project="default", user=name, role=Role.RUNNER, owner="cluster"))
        ada = await a_token(api, "ada")
        words = ("serve", "--role", "agent", "--runtime", "host", "--allow-host-runtime", "--masters", api.url)
        environ = {"PATH": os.environ["PATH"], "PISTAGE_TOKEN": TOKEN}
        agent = program.start((*words, "--data-dir", str(tmp_path / "agent")), environ)
        try:
            async with (
                Client((api.url,), TOKEN) as client,
                a_page(browser, served := Served(api.url, TOKEN, client), login=LOGIN | {"user": "ada"}) as starter,
                a_page(browser, served, login=LOGIN | {"user": "bob"}) as approver,
            ):
                current = starter.get_by_role("region", name="Current deployment")
                first = {"pipeline": "Release", "tag": "v1"}
                assert (await ada.call("POST", "/api/v1/repositories/shop%2Fprices/runs", json=first))[0] == 201
                await approve(approver, "Nothing has been deployed here yet", "first-approval")
                await starter.goto("/environments/production")
                await expect(current).to_contain_text(f"Release#1 tag v1 {commits[0][:7]} succeeded")

                await start(starter, "v2", commits[1])
                await expect(card := starter.locator("section.card")).to_contain_text("You cannot approve or reject")
                await expect(card.get_by_role("button")).to_have_count(0)
                await look_at(starter, "refused")
                assert (await decide(ada, (await client.fetch_run(f"{PATH}/Release#2"))["id"], task="ship"))[0] == 403
                await approve(approver, "1 commit since that deployment", "approval")

                await starter.get_by_role("banner").get_by_role("link", name="Environments").click()
                row = starter.locator("main tbody tr")
                await expect(row.filter(has_text="succeeded")).to_contain_text("Release#2")
                await expect(row).to_contain_text("adaapproved by bob")
                await look_at(starter, "environments")
                await row.get_by_role("link", name="production").click()
                await expect(current).to_contain_text(f"Release#2 tag v2 {commits[1][:7]} succeeded")
                await look_at(starter, "environment")
                await starter.get_by_role("button", name="Roll back", exact=True).click()
                await look_at(starter, "rollback")
                await starter.get_by_role("dialog").get_by_role("button", name="Roll back").click()
                await approve(approver, "Reverts 1 commit", "rollback-approval")
                await starter.goto("/environments/production")
                await expect(current).to_contain_text(f"Release#3 rollback tag v1 {commits[0][:7]} succeeded")
                await look_at(starter, "rolled-back")
        finally:
            agent.kill()
            agent.wait()
    old, new, again = live.read_text().splitlines()
    assert (old.split()[0], new.split()[0], again) == (*commits, old)  # the same artifact, not a rebuild
