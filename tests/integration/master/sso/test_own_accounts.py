"""Users link their own account by logging in at the provider, and choose whether it logs them in."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage.core.commands import versions
from pistage.master.sso import account_proofs
from tests.support.master.api.browsers import SESSION, a_browser
from tests.support.master.audit import rows_of
from tests.support.master.fakes import Api
from tests.support.master.sso.fake_github import FakeGitHubLogin
from tests.support.master.sso.fake_provider import FakeProvider
from tests.support.master.sso.links import (
    OWN_ACCOUNTS,
    PASSWORD,
    a_users_browser,
    choose_login,
    fetch_proof,
    link_own_account,
)
from tests.support.master.sso.logins import a_master_for, log_in, redirect_of
from tests.support.master.users import a_token


@pytest.fixture
async def lena(api: Api) -> AsyncIterator[Api]:
    async with a_users_browser(api, "lena", default="runner") as browser:
        yield browser


async def accounts_of(api: Api) -> dict[str, list[tuple[str, bool, bool]]]:
    users = (await api.call("GET", "/api/v1/users"))[1]["items"]
    return {one["name"]: [(it["account_id"], it["is_self"], it["is_sso"]) for it in one["accounts"]] for one in users}


async def who_logs_in(api: Api) -> Any:
    """Log in through the provider in a new browser, and return the user's name or the remedy's code."""
    async with a_browser(api.url) as browser:
        status, answer = await log_in(browser)
    return answer["owner"] if status == 200 else answer.get("remedy", {}).get("code")


async def test_account_is_linked_only_when_the_user_confirms(api: Api, provider: FakeProvider, lena: Api) -> None:
    proof = await fetch_proof(lena)
    shown = (await lena.call("GET", OWN_ACCOUNTS, params={"proof": proof}))[1]
    assert shown["proven"] == {"provider": provider.issuer, "account_id": "1", "logins": ["ada"]}
    assert await accounts_of(api) == {"lena": []}
    for _ in range(2):
        assert (await lena.call("POST", OWN_ACCOUNTS, json={"proof": proof}))[0] == 200
        assert await accounts_of(api) == {"lena": [("1", True, False)]}
    session = (await lena.call("GET", SESSION))[1]
    assert (session["owner"], session["projects"][0]["role"]) == ("lena", "runner")


async def test_proof_links_only_in_the_session_that_obtained_it(api: Api, lena: Api, monkeypatch) -> None:
    async with a_users_browser(api, "mallory") as mallory:
        foreign = await fetch_proof(mallory)
    own = await fetch_proof(lena)
    monkeypatch.setattr(account_proofs, "FLOW_S", 0)
    expired = await fetch_proof(lena)
    for proof in (foreign, expired, "x" + own, own.partition(".")[0], "", "é.é"):
        status, refusal = await lena.call("POST", OWN_ACCOUNTS, json={"proof": proof})
        assert (status, refusal["remedy"]["code"]) == (403, "link_own_account")
    assert (await (await a_token(api, "lena")).call("POST", OWN_ACCOUNTS, json={"proof": own}))[0] == 403
    assert (await lena.call("POST", OWN_ACCOUNTS, json={"proof": own}, headers={"Origin": "http://x.test"}))[0] == 403
    assert await accounts_of(api) == {"lena": [], "mallory": []}


async def test_link_flow_logs_nobody_in(api: Api, lena: Api, browser: Api) -> None:
    begin = f"{api.url}/api/v1/sso/login?link=1"
    assert await redirect_of(browser, begin) == f"{api.url}/login#/accounts"
    callback = await redirect_of(lena, await redirect_of(lena, begin))
    await lena.call("DELETE", SESSION)
    status, refusal = await lena.call("GET", callback.removeprefix(api.url))
    assert (status, refusal["remedy"]["code"]) == (401, "link_own_account")
    assert await accounts_of(api) == {"lena": []}


async def test_login_through_a_link_is_a_separate_choice_that_can_be_undone(api: Api, lena: Api) -> None:
    assert (await choose_login(lena, "1"))[0] == 404
    await link_own_account(lena)
    assert await who_logs_in(api) == "allow_account_login"
    assert (await choose_login(lena, "1", password="a wrong password"))[0] == 403
    assert (await choose_login(lena, "1"))[0] == 200
    assert await who_logs_in(api) == "lena"
    assert await accounts_of(api) == {"lena": [("1", True, True)]}
    assert (await choose_login(lena, "1", is_allowed=False))[0] == 200
    assert (await lena.call("GET", SESSION))[0] == 401
    assert await who_logs_in(api) == "allow_account_login"
    assert await accounts_of(api) == {"lena": [("1", True, False)]}


async def test_only_a_login_that_a_cluster_administrator_allowed_brings_groups(api, provider, lena: Api) -> None:
    async def groups_after_login() -> tuple[list[str], bool]:
        assert await who_logs_in(api) == "lena"
        async with api.master.context.replica.reader.snapshot() as snapshot:
            groups = await snapshot.value("SELECT groups FROM user WHERE name = 'lena'")
            has_role = await snapshot.value("SELECT EXISTS (SELECT 1 FROM member WHERE is_by_group)")
        return json.loads(groups), bool(has_role)

    provider.user["groups"] = ["shop"]
    link = "/api/v1/users/lena/link"
    assert (await api.call("POST", link, json={"forge": provider.issuer, "account_id": "1"}))[0] == 200
    await link_own_account(lena)
    await choose_login(lena, "1")
    assert await groups_after_login() == ([], False)
    assert (await api.call("POST", link, json={"subject": "1"}))[0] == 200
    assert (await choose_login(lena, "1"))[0] == 200
    assert await groups_after_login() == (["shop"], True)


async def test_link_and_login_choice_are_audited_without_the_password(api: Api, lena: Api) -> None:
    await link_own_account(lena)
    await choose_login(lena, "1")
    link, choice = (await rows_of(api, user="lena"))[-2:]
    assert (link["action"], choice["action"]) == ("session.accounts", "session.accounts.login.set")
    assert "ada by the user" in str(link) and "subject" in str(choice)
    assert PASSWORD.strip() not in str(choice)


async def test_link_takes_no_login_from_another_user_or_account(api: Api, provider: FakeProvider, lena: Api) -> None:
    assert await who_logs_in(api) == "ada"
    await link_own_account(lena)
    status, refusal = await choose_login(lena, "1")
    assert (status, refusal["remedy"]) == (409, {"code": "unlink_account", "user": "ada", "subject": "1"})
    assert await who_logs_in(api) == "ada"
    assert (await api.call("POST", "/api/v1/users/ada/unlink", json={"subject": "1"}))[0] == 200
    assert (await choose_login(lena, "1"))[0] == 200
    provider.user = {"sub": "2", "preferred_username": "spare"}
    await link_own_account(lena)
    assert (await choose_login(lena, "2"))[0] == 409
    assert (await accounts_of(api))["lena"] == [("1", True, True), ("2", True, False)]


@pytest.mark.parametrize("by", [{"account_id": "1"}, {"login": "ada"}, {}])
async def test_only_a_cluster_administrator_removes_a_link(api, provider: FakeProvider, lena: Api, by: dict) -> None:
    await link_own_account(lena)
    await choose_login(lena, "1")
    provider.user["preferred_username"] = "renamed"
    assert await who_logs_in(api) == "lena"
    body = {"forge": provider.issuer, **by}
    assert (await lena.call("POST", "/api/v1/users/lena/unlink", json=body))[0] == 403
    assert (await api.call("POST", "/api/v1/users/lena/unlink", json=body))[0] == 200
    assert await accounts_of(api) == {"lena": []}
    assert await who_logs_in(api) == "renamed"


async def test_link_follows_a_rename_and_ends_with_the_user(api: Api, lena: Api) -> None:
    await link_own_account(lena)
    await api.call("POST", "/api/v1/users/lena/rename", json={"name": "helena"})
    assert await accounts_of(api) == {"helena": [("1", True, False)]}
    await api.call("DELETE", "/api/v1/users/helena")
    assert await who_logs_in(api) == "ada"


@pytest.mark.parametrize("groups", [["shop"], []])
async def test_invited_user_is_led_from_the_refusal_to_the_link(api, provider, browser: Api, groups: list) -> None:
    provider.user["groups"] = groups
    async with a_users_browser(api, "ada", default="runner") as ada:
        async with browser.session.get(f"{api.url}/api/v1/sso/login", headers={"Accept": "text/html"}) as refusal:
            assert (refusal.status, '/login#/accounts"' in await refusal.text()) == (403, True)
        await link_own_account(ada)
        await choose_login(ada, "1")
    assert await who_logs_in(api) == "ada"


async def test_link_waits_until_every_master_is_upgraded(api: Api, lena: Api, monkeypatch) -> None:
    monkeypatch.setattr(versions, "SELF_LINKS_SINCE", versions.NEWEST + 1)
    status, refusal = await lena.call("GET", "/api/v1/sso/login?link=1")
    assert (status, "pistage user link" in refusal["hint"]) == (503, True)


async def test_github_account_is_linked_by_its_id(tmp_path: Path) -> None:
    await (github := FakeGitHubLogin(tmp_path)).start()
    try:
        async with a_master_for(github, tmp_path, kind="github") as api, a_users_browser(api, "lena") as lena:
            (account,) = (await link_own_account(lena))["accounts"]
    finally:
        await github.stop()
    assert (account["provider"], account["account_id"], account["logins"]) == (github.issuer, "7", ["ada"])
