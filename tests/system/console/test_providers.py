"""Browser tests that connect a Git provider in the console: a real Gitea with one form, and a GitHub App."""

import ssl

import pytest
from playwright.async_api import expect

from pistage.master.api.repositories import forge_connection
from pistage.master.sso import provider
from tests.support.chaos.cluster import until
from tests.support.console.accessibility import barriers_of
from tests.support.console.pages import PATIENCE_MS, a_page_of_master
from tests.support.forges.gitea import GiteaSite
from tests.support.forges.github import FakeGitHub
from tests.support.forges.organizations import GitHubOrganizations
from tests.support.forges.servers import CI, a_forge, a_public_master, be_patient
from tests.support.forges.site import TOKEN
from tests.support.gitea.server import PASSWORD, a_gitea
from tests.support.master.secrets.vaults import certified
from tests.support.master.users import a_project

pytestmark = [pytest.mark.browser]
PATHS = ("shop/parts", "shop/prices")


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    be_patient(monkeypatch)
    monkeypatch.setattr(provider, "_ANSWER_S", PATIENCE_MS / 1000)
    monkeypatch.setattr(forge_connection, "_SCOPES_S", PATIENCE_MS / 1000)


async def add_all(page, site) -> None:
    """Add both repositories in the open dialog, and wait for the check of a push."""
    await page.get_by_label("All 2").check()
    await page.get_by_label("Follow shop/*").check()
    assert await barriers_of(page) == []
    await page.get_by_role("button", name="Add", exact=True).click()
    await expect(page.get_by_role("dialog")).to_contain_text("Added 2 of 2")
    await expect(page.get_by_role("dialog")).not_to_contain_text("!")
    assert await barriers_of(page) == []
    await page.keyboard.press("Escape")
    commit = await site.push(PATHS[1], {"new": "file"})
    await until(lambda: site.statuses(PATHS[1], commit), 120)


@pytest.mark.gitea
async def test_one_form_gives_gitea_checks_and_a_second_person_a_login(browser, tmp_path) -> None:
    async with (
        a_gitea(tmp_path / "gitea") as gitea,
        a_public_master(tmp_path) as api,
        a_page_of_master(browser, api) as page,
    ):
        await a_project(api, "default", is_strict=True)
        site = await GiteaSite.at(gitea)
        await gitea.add_team("shop", "Developers", "bob")
        await gitea.call("POST", "/user/repos", {"name": "public-and-unrelated"})
        for path in PATHS:
            await site.add_repository(path)
            await site.push(path, {".pistage/ci.yaml": CI})
        await page.goto("/repositories")
        await page.get_by_role("button", name="Add a Git provider").click()
        await page.get_by_label("Type").select_option("Gitea or Forgejo: create tokens")
        for label, text in {
            "URL": gitea.url,
            "User name": "bot",
            "Password": "wrong",
            "Editors": "shop:Developers",
        }.items():
            await page.get_by_label(label).fill(text)
        await page.get_by_role("button", name="Connect").click()
        await expect(page.get_by_role("alert")).to_contain_text("user name and password")
        assert await barriers_of(page) == []
        await page.get_by_label("Password").fill(PASSWORD)
        await page.get_by_role("button", name="Connect").click()
        # The bot is no member of the organization, so it cannot list the teams.
        await expect(page.get_by_role("dialog", name="Connected git")).to_contain_text("cannot find shop:developers")
        await page.get_by_role("button", name="Continue").click()
        await page.get_by_role("button", name="Add repositories").click()
        await add_all(page, site)
        tokens = await gitea.call("GET", "/users/bot/tokens")
        assert [one["scopes"] for one in tokens if one["name"].endswith("-clone")] == [["read:repository"]]

        scopes = ["write:repository", "read:organization"]  # a login confirms the organization's ID
        token = (await gitea.call("POST", "/users/bot/tokens", {"name": "own", "scopes": scopes}))["sha1"]
        _, replaced = await api.call(
            "PUT", "/api/v1/forges/git", json=site.body | {"token": token, "clone_token": token}
        )
        assert [one.partition(",")[0] for one in replaced["warnings"]] == ["the clone token can write"]
        _, listed = await api.call("GET", "/api/v1/forges/git/repositories?pattern=shop/*")  # without read:user
        assert tuple(one["name"] for one in listed["items"]) == PATHS

        await page.context.clear_cookies()
        await page.goto("/repositories")
        await page.get_by_role("link", name="Log in with Gitea").click()
        await page.locator("input[name=user_name]").fill("bob")
        await page.locator("input[name=password]").fill(PASSWORD)
        await page.keyboard.press("Enter")
        await page.get_by_role("button", name="Authorize Application").click()
        await expect(page.locator("main tbody tr")).to_have_count(2)
        session = await page.evaluate("fetch('/api/v1/session').then(answer => answer.json())")
        assert (session["owner"], session["projects"][0]["role"]) == ("bob", "editor")


async def test_a_github_app_is_created_installed_and_used_in_its_project(browser, tmp_path) -> None:
    async with (
        a_forge(GitHubOrganizations, tmp_path / "forge") as github,
        a_public_master(tmp_path) as api,
        a_page_of_master(browser, api) as page,
    ):
        await a_project(api, "lab", is_strict=True)
        for path in PATHS:
            await github.add_repository(path)
            await github.push(path, {".pistage/ci.yaml": CI})
        await page.goto("/repositories?project=lab")
        await page.get_by_role("button", name="Add a Git provider").click()
        for label, text in {"URL": github.url, "Organization": "shop", "Editors": "shop"}.items():
            await page.get_by_label(label).fill(text)
        await page.get_by_role("button", name="Connect").click()
        await expect(page.get_by_role("main")).to_contain_text("Members: read")
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Continue to GitHub").click()
        await add_all(page, github)
        await expect(page).to_have_url("/repositories?project=lab")
        await page.get_by_role("button", name="Edit login").click()
        await page.get_by_label("Admins").fill("shop:owners")
        assert await barriers_of(page) == []
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_role("dialog", name="Saved the login")).to_contain_text("cannot find shop:owners")
        await page.get_by_role("button", name="Continue").click()
        providers = page.get_by_role("region", name="Git providers")
        await expect(providers).to_contain_text("shop logs in as editorshop:owners logs in as admin")
        assert await barriers_of(page) == []
        await providers.get_by_role("button", name="Unfollow").click()
        await expect(providers).not_to_contain_text("shop/*")


async def test_untrusted_certificate_names_the_field_and_hides_no_part_of_the_form(browser, tmp_path) -> None:
    authority = certified(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "certificate")
    async with (
        a_forge(FakeGitHub, tmp_path / "github", ssl=tls) as forge,
        a_public_master(tmp_path) as api,
        a_page_of_master(browser, api) as page,
    ):
        await page.set_viewport_size({"width": 390, "height": 800})
        await page.goto("/repositories")
        await page.get_by_role("button", name="Add a Git provider").click()
        await page.get_by_label("Type").select_option("GitHub: use my tokens")
        await page.get_by_label("URL").fill(forge.url)
        await page.get_by_label("Access token").fill(TOKEN)
        await (connect := page.get_by_role("button", name="Connect")).click()
        await expect(alert := page.get_by_role("alert")).to_contain_text("under “Private certificate authority”")
        field = page.locator("summary", has_text="Private certificate authority")
        await expect(connect).to_be_in_viewport()
        await expect(alert).to_be_in_viewport()
        error = await alert.bounding_box()
        assert error["y"] + error["height"] <= (await field.bounding_box())["y"]
        assert await barriers_of(page) == []
        await field.click()
        await page.get_by_label("CA certificate").fill(authority.read_text())
        await connect.click()
        await expect(page.get_by_text("Connected git").first).to_be_visible()
