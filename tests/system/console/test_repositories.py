"""Browser tests for the repository pages: adding a Git provider and a repository, and the runs of each ref."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from aiohttp import web
from playwright.async_api import Browser, expect

from pistage.master.secrets.cluster_key import make_key_file
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import a_page_of_master
from tests.support.forges.github import FakeGitHub, refusal
from tests.support.forges.servers import CI, a_forge, a_master_of, add_repository, be_patient
from tests.support.master.fakes import HELLO_YAML, a_master
from tests.support.master.repositories import a_pull_request, a_push, a_repository, a_run_of

pytestmark = [pytest.mark.browser]


async def test_repository_pages_lead_to_branch_and_fork_runs(browser: Browser, tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_page_of_master(browser, api) as page:
        main, rows = page.get_by_role("main"), page.locator("main tbody tr")
        await page.goto("/repositories")
        await expect(main).to_contain_text("First add a Git provider")
        await a_repository(api)
        await a_run_of(api, a_push(), HELLO_YAML)
        await expect(rows).to_contain_text("queued")
        await page.keyboard.press("j")
        await page.keyboard.press("Enter")
        branches = page.get_by_role("region", name="Branches")
        await expect(branches).to_contain_text("aaaaaaa Round prices")
        await a_run_of(api, a_push(commit="c" * 40), HELLO_YAML)
        await a_run_of(api, a_pull_request(7, is_fork=True, branch="main"), HELLO_YAML)
        await expect(branches).to_contain_text("Hello#2")
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Badge for main").click()
        await expect(page.get_by_role("img", name="Status badge")).to_have_js_property("naturalHeight", 20)
        await page.keyboard.press("Escape")

        await branches.get_by_role("link", name="main").click()
        await expect(page).to_have_url(re.compile("branch=main"))
        await expect(rows).to_have_count(2)  # excludes the fork's run
        assert await barriers_of(page) == []
        await page.get_by_role("searchbox", name="Branch").fill("")
        await page.get_by_role("searchbox", name="Pull request").fill("7")
        await expect(rows).to_have_count(1)
        await expect(rows.get_by_text("fork", exact=True)).to_be_visible()
        await rows.get_by_role("link", name="Hello#3").click()
        await expect(page.get_by_role("region", name="Commit")).to_contain_text("bob: main (fork) → main")
        await expect(page.get_by_role("link", name="Edit and rerun")).to_have_count(0)
        await page.goto(f"/start?run={page.url.rpartition('/')[2]}")
        await expect(main).to_contain_text("not tied to commit bbbbbbb")
        await expect(main).to_contain_text("because the original run is untrusted")


async def test_empty_page_guides_to_adding_a_provider_and_a_repository(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_patient(monkeypatch)
    make_key_file(tmp_path / "key")
    async with (
        a_forge(FakeGitHub, tmp_path / "forge") as forge,
        a_master(tmp_path / "master", cluster_key_file=tmp_path / "key") as api,
        a_page_of_master(browser, api) as page,
    ):
        await forge.add_repository("shop/prices")
        await forge.push("shop/prices", {".pistage/ci.yaml": f"{CI}runn: it\n"})
        await page.goto("/")
        await page.get_by_role("link", name="connect a repository").click()
        await page.get_by_role("button", name="Add a Git provider").click()
        await page.get_by_label("Type").select_option("GitHub: use my tokens")
        await page.get_by_label("URL").fill(forge.body["url"])
        await page.get_by_label("Access token").fill(forge.body["token"])
        await page.get_by_role("button", name="Connect").click()
        await expect(page.get_by_role("dialog")).to_have_count(0)
        await expect(page.get_by_role("main")).to_contain_text("Add a repository from your Git provider")
        await page.get_by_role("button", name="Add repositories").click()
        await page.get_by_label("Find or type a path").fill("shop/prices")
        await page.get_by_role("checkbox", name="shop/prices").check()
        await page.get_by_label("Comment on pull requests").check()
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Add", exact=True).click()
        await expect(page.get_by_role("dialog")).to_contain_text(".pistage/ci.yaml: ")
        await page.get_by_role("dialog").get_by_role("link", name="shop/prices").click()
        await expect(page.get_by_role("heading", name="shop/prices", level=1)).to_be_visible()
        assert len(forge.repositories["shop/prices"].hooks) == 1
        await expect(page.get_by_role("region", name="Settings")).to_contain_text("one on each pull request")

        await add_repository(api, "shop/prices", poll_s=3600)
        await page.get_by_role("button", name="Repair webhook").click()
        await expect(page.get_by_role("dialog")).to_contain_text("A delivery has arrived, so the webhook works")
        assert (len(forge.repositories["shop/prices"].hooks), await barriers_of(page)) == (1, [])
        await page.keyboard.press("Escape")
        await expect(page.get_by_role("region", name="Settings")).not_to_contain_text("Polling")

        async def refuse_comments(request: web.Request) -> web.Response | None:
            return refusal(403, "Forbidden") if request.path.endswith("/comments") else None

        forge.interfere = refuse_comments
        await forge.open_pull_request("shop/prices", "topic")
        unposted = page.get_by_text("The comment on pull request 1 for")
        await expect(unposted).to_contain_text("comments need write access to Pull requests")
        assert await barriers_of(page) == []


async def test_a_new_repository_explains_the_first_pipeline_and_saves_only_changed_settings(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_patient(monkeypatch)
    async with (
        a_forge(FakeGitHub, tmp_path / "forge") as forge,
        a_master_of(forge, tmp_path) as api,
        a_page_of_master(browser, api) as page,
    ):
        await forge.add_repository("shop/prices")
        await forge.push("shop/prices", {"README": "Prices"})
        await forge.open_pull_request("shop/prices", "topic")
        await add_repository(api, "shop/prices", poll_s=3600, token_write=["issues"])
        await page.goto("/repositories/shop%2Fprices")
        headings = ["No runs yet", "Branches", "Open pull requests", "Idle branches", "Settings"]
        await expect(page.get_by_role("heading", level=2)).to_have_text(headings)
        await expect(page.get_by_role("main")).to_contain_text("on: {push: main, pull_request: true}")
        assert await barriers_of(page) == []

        await page.get_by_role("button", name="Settings").click()
        await page.get_by_label("Untrusted branches").fill("try/*, bot/**")
        await page.get_by_label("Comment on pull requests").check()
        assert await barriers_of(page) == []
        async with page.expect_request("**/api/v1/repositories/*/settings*") as saving:
            await page.get_by_role("button", name="Save").click()
        assert (await saving.value).post_data_json == {"untrusted_branches": ["try/*", "bot/**"], "comments": True}
        await expect(page.get_by_role("region", name="Settings")).to_contain_text("bot/**")
        await expect(page.get_by_role("dialog")).to_have_count(0)

        await page.goto("/repositories?reconnect=git")
        await page.get_by_label("URL").fill(moved := forge.url.replace("127.0.0.1", "localhost"))
        await page.get_by_label("This is the same server").check()
        await page.get_by_label("Access token").fill(forge.body["token"])
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Connect").click()
        await expect(page.get_by_role("region", name="Git providers")).to_contain_text(moved)

        await page.get_by_role("link", name="shop/prices").click()
        await page.get_by_role("link", name="Start a run").click()
        await expect(page).to_have_url(re.compile("repository=shop%2Fprices"))


async def test_shared_webhook_problem_is_explained_once(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse_webhooks(request: web.Request) -> web.Response | None:
        is_creation = request.method == "POST" and request.path.endswith("/hooks")
        return refusal(422, "Validation Failed") if is_creation else None

    be_patient(monkeypatch)
    make_key_file(tmp_path / "key")
    async with (
        a_forge(FakeGitHub, tmp_path / "forge") as forge,
        a_master(tmp_path / "master", cluster_key_file=tmp_path / "key") as api,
        a_page_of_master(browser, api) as page,
    ):
        dialog, paths = page.get_by_role("dialog"), ("shop/prices", "shop/web")
        for path in paths:
            await forge.add_repository(path)
            await forge.push(path, {".pistage/ci.yaml": CI})
        await api.call("PUT", "/api/v1/forges/git", json=forge.body)
        forge.interfere = refuse_webhooks
        await page.goto("/repositories?add=git")
        for path in paths:
            await page.get_by_label("Find or type a path").fill(path)
            await page.get_by_role("checkbox", name=path).check()
        await page.get_by_role("button", name="Add", exact=True).click()
        await expect(dialog.get_by_text("polled", exact=True)).to_have_count(2)
        await expect(dialog.get_by_text("needs permission to manage webhooks")).to_have_count(1)
        await expect(dialog).to_contain_text("select Repair webhook")
        assert await barriers_of(page) == []

        await dialog.get_by_role("link", name="shop/web").click()
        await page.get_by_role("button", name="Repair webhook").click()
        await expect(dialog.get_by_role("status").first).to_contain_text("No delivery has arrived")
