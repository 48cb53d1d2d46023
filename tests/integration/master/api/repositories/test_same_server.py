"""A Git provider moves only to a server with the same repositories and accounts."""

import pytest
from aiohttp import web

from pistage.core import commands as c
from tests.support.forges.github import FakeGitHub, body_of_app, refusal
from tests.support.forges.organizations import GitHubOrganizations, GitLabGroups
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.forges.site import READER
from tests.support.master.users import a_user, propose

FORGE = "/api/v1/forges/git"
PATHS = ("shop/parts", "shop/prices")


def moved(body: dict[str, str]) -> dict[str, object]:
    return body | {"url": body["url"].replace("127.0.0.1", "localhost"), "move": True}


@pytest.mark.parametrize("path", PATHS)
async def test_one_repository_with_another_id_refuses_a_move(tmp_path, path) -> None:
    async with a_forge(FakeGitHub, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        for one in PATHS:
            await forge.add_repository(one)
            await add_repository(api, one)
        forge.repositories[path].id += 1000
        assert (await api.call("PUT", FORGE, json=moved(forge.body)))[1]["detail"].endswith(f"such as {path}")
        del forge.repositories[path]
        assert (await api.call("PUT", FORGE, json=moved(forge.body)))[0] == 200


@pytest.mark.parametrize("clone_token", [READER, ""])
async def test_a_move_must_name_or_remove_the_stored_clone_token(tmp_path, clone_token) -> None:
    async with a_forge(FakeGitHub, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        await api.call("PUT", FORGE, json=forge.body | {"clone_token": READER})
        status, answer = await api.call("PUT", FORGE, json=moved(forge.body))
        assert (status, answer["detail"]) == (409, "the stored clone token is not sent to a new address")
        assert (await api.call("PUT", FORGE, json=moved(forge.body | {"clone_token": clone_token})))[0] == 200
        [stored] = (await api.call("GET", "/api/v1/forges"))[1]["items"]
        assert stored["has_clone_token"] is bool(clone_token)


@pytest.mark.parametrize("kind", ["token", "app", "gitlab"])
async def test_accounts_move_only_to_a_server_that_knows_them(tmp_path, kind) -> None:
    logins: dict[str, str] = {}

    async def answer_users(request: web.Request) -> web.Response | None:
        above, _, account_id = request.path.rpartition("/")
        if above not in {"/api/v3/user", "/api/v4/users"}:
            return None
        assert "Authorization" in request.headers
        if account_id not in logins:
            return refusal(404, "Not Found")
        return web.json_response(
            {"id": int(account_id), "username" if kind == "gitlab" else "login": logins[account_id]}
        )

    async def try_move() -> str:
        body = body_of_app(forge.url) if kind == "app" else forge.body
        return (await api.call("PUT", FORGE, json=moved(body)))[1].get("detail", "moved")

    fake = GitLabGroups if kind == "gitlab" else GitHubOrganizations
    async with a_forge(fake, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        forge.interfere = answer_users
        await a_user(api, "ada")
        await propose(api, c.LinkAccount(user="ada", provider=forge.url, account_id="1"))
        assert "both an ID and a login" in await try_move()
        for account_id in "1234":
            await propose(
                api, c.LinkAccount(user="ada", provider=forge.url, account_id=account_id, login=f"u{account_id}")
            )
        logins["1"] = "U1"
        assert "does not have the same accounts" in await try_move()
        logins |= {"2": "u2", "3": "u3", "4": "eve"}
        assert "the ID 4 is 'eve'" in await try_move()
        del logins["4"]
        assert await try_move() == "moved"
