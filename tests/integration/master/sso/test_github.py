"""Login with a fake GitHub: organizations and teams are groups, and the account's ID identifies the user."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web

from tests.support.master.api.browsers import SESSION, a_browser
from tests.support.master.fakes import Api
from tests.support.master.sso.fake_github import FakeGitHubLogin
from tests.support.master.sso.logins import a_master_for, callback_of, log_in, redirect_of, roles_in


@pytest.fixture
async def github(tmp_path: Path) -> AsyncIterator[FakeGitHubLogin]:
    await (github := FakeGitHubLogin(tmp_path)).start()
    yield github
    await github.stop()


@pytest.fixture
async def api(github: FakeGitHubLogin, tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master_for(github, tmp_path, kind="github") as api:
        yield api


async def test_teams_on_later_pages_grant_roles(api: Api, github: FakeGitHubLogin, browser: Api) -> None:
    github.join("other", "owners", *(f"team-{number}" for number in range(198)))
    github.join("shop", "developers")
    _, session = await log_in(browser)
    assert (session["owner"], session["is_operator"]) == ("ada", False)
    assert roles_in(session) == {"default": "editor", "lab": "runner"}
    github.lists["teams"].pop()
    assert roles_in((await log_in(browser))[1]) == {"default": "viewer"}


async def test_account_is_identified_by_its_id(api: Api, github: FakeGitHubLogin, browser: Api) -> None:
    github.join("shop")
    await log_in(browser)
    github.user = {"id": 7, "login": "lovelace"}
    assert (await log_in(browser))[1]["owner"] == "ada"
    (user,) = (await api.call("GET", "/api/v1/users"))[1]["items"]
    assert {(one["provider"], one["account_id"]) for one in user["accounts"]} == {(github.issuer, "7")}
    github.user = {"id": 8, "login": "Ada"}
    status, refusal = await log_in(browser)
    assert (status, "belongs, or belonged, to another user" in refusal["detail"]) == (403, True)


async def test_outsiders_invitees_and_billing_managers_get_nothing(api, github: FakeGitHubLogin, browser: Api) -> None:
    github.join("shopping", "developers")
    github.join("shop", state="pending")
    github.join("shop", role="billing_manager")
    status, refusal = await log_in(browser)
    assert (status, "(your groups: shopping, shopping:developers)" in refusal["detail"]) == (403, True)
    assert api.master.context.directory.accounts == {}


@pytest.mark.parametrize("fault", ["outage", "too many"])
async def test_incomplete_list_neither_grants_nor_removes_roles(api, github, browser: Api, fault: str) -> None:
    async def fail(request: web.Request) -> web.Response:
        return web.Response(status=503)

    github.join("shop", "developers")
    await log_in(browser)
    if fault == "outage":
        github.answers["/api/v3/user/teams"] = fail
    github.join("shop", "owners", *(f"t{number}" for number in range(2_000)))
    status, refusal = await log_in(browser)
    assert (status, "your groups are unknown" in refusal["detail"]) == (503, True)
    account = api.master.context.directory.accounts["ada"]
    assert (account.groups, account.is_operator) == (("shop", "shop:developers"), False)


async def test_callback_works_once_and_only_in_its_browser(api: Api, github: FakeGitHubLogin, browser: Api) -> None:
    github.join("shop")
    callback = await callback_of(browser)
    async with a_browser(api.url) as other:
        await callback_of(other)
        assert (await other.call("GET", callback))[0] == 401
    assert (await browser.call("GET", callback))[0] == 200
    status, refusal = await browser.call("GET", callback)
    assert (status, "bad_verification_code" in refusal["detail"]) == (401, True)
    github.callback_issuer = "https://other.test/login/oauth"
    assert "another issuer" in (await log_in(browser))[1]["detail"]


async def test_login_after_a_logout_asks_for_the_account(api: Api, github: FakeGitHubLogin, browser: Api) -> None:
    github.join("shop")
    await log_in(browser)
    assert "prompt" not in await redirect_of(browser, f"{api.url}/api/v1/sso/login")
    assert (await browser.call("DELETE", SESSION, headers={"Origin": api.url}))[0] == 204
    assert "prompt=select_account" in await redirect_of(browser, f"{api.url}/api/v1/sso/login")
