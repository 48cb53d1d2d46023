"""Changing the settings of repositories and the address of a Git provider, and adding without replacing."""

import pytest
from aiohttp import web

from pistage.errors import PistageError
from pistage.master.state.queries.repositories import repository_queries
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub
from tests.support.forges.organizations import GitHubOrganizations, GitLabGroups, create_app
from tests.support.forges.servers import CI, a_forge, a_master_of, a_public_master, add_repository, route_of
from tests.support.master.users import a_user

PATH = "shop/prices"
ROUTE = route_of(PATH)
SETTINGS = f"{ROUTE}/settings"
FORGE = "/api/v1/forges/git"


@pytest.fixture
async def forge(tmp_path):
    async with a_forge(GitHubOrganizations, tmp_path / "forge") as made:
        await made.add_repository(PATH)
        await made.push(PATH, {".pistage/ci.yaml": CI})
        yield made


@pytest.fixture
async def api(forge, tmp_path):
    async with a_master_of(forge, tmp_path) as made:
        yield made


async def test_a_change_keeps_all_other_settings_the_owner_and_the_webhook(forge, api) -> None:
    await add_repository(api, PATH, forks="ignore", untrusted_branches=["try/**"], token_write=["issues"])
    ada = await a_user(api, "ada", is_operator=True)
    before = (await api.call("GET", ROUTE))[1]
    hooks = dict(forge.repositories[PATH].hooks)
    for change in ({"comments": True}, {"untrusted_branches": [], "forks": "run"}, {"comments": False}):
        assert (await ada.call("PUT", SETTINGS, json=change))[0] == 200
        before |= change
        assert (await api.call("GET", ROUTE))[1] == before
    assert forge.repositories[PATH].hooks == hooks


async def test_polling_and_a_webhook_replace_each_other(forge, api) -> None:
    await add_repository(api, PATH)
    for change, expected in (
        ({"poll_s": 600}, (None, 600, 0)),
        ({"comments": True}, (None, 600, 0)),
        ({"webhook": True}, ("confirmed", None, 1)),
        ({"webhook": True}, ("confirmed", None, 1)),
    ):
        await api.call("PUT", SETTINGS, json=change)
        shown = (await api.call("GET", ROUTE))[1]
        assert (shown["webhook"], shown["poll_s"], len(forge.repositories[PATH].hooks)) == expected


async def test_bad_settings_are_refused(forge, api) -> None:
    assert (await api.call("PUT", SETTINGS, json={}))[0] == 404
    await add_repository(api, PATH)
    for wrong in ({"poll_s": 60, "webhook": True}, {"token_write": ["all"]}, {"token_tags": ["refs/x"]}, {"url": "a"}):
        assert (await api.call("PUT", SETTINGS, json=wrong))[0] == 422
    forge.repositories[PATH].id += 1000
    assert "another repository" in (await api.call("PUT", SETTINGS, json={"webhook": True}))[1]["detail"]


async def test_each_permission_that_an_app_lacks_is_named(forge, tmp_path) -> None:
    async with a_public_master(tmp_path) as api:
        await create_app(api, forge)
        (warning,) = (await add_repository(api, PATH, token_write=["contents", "statuses"]))["warnings"]
        assert warning.endswith("until the App has write access to Contents")
        forge.granted["contents"] = "write"
        (warning,) = (await api.call("PUT", SETTINGS, json={"comments": True}))[1]["warnings"]
        assert warning.endswith("until the App has write access to Pull requests")


async def test_adding_replaces_neither_a_provider_nor_a_repository_but_can_be_retried(forge, api) -> None:
    for route, body in ((f"{FORGE}2", forge.body), (ROUTE, {"forge": "git", "path": PATH})):
        statuses = []
        for key in ("first-request", "first-request", "other-request"):
            hooks = dict(forge.repositories[PATH].hooks)
            headers = {"If-None-Match": "*", "Idempotency-Key": key}
            statuses.append((await api.call("PUT", route, json=body, headers=headers))[0])
        assert (statuses, forge.repositories[PATH].hooks) == ([201, 200, 409], hooks)


async def test_repositories_follow_a_provider_only_to_the_same_server(forge, api, tmp_path) -> None:
    await add_repository(api, PATH, forks="ignore")
    moved = forge.body | {"url": forge.url.replace("127.0.0.1", "localhost")}
    async with api.master.context.replica.reader.single() as snapshot:
        before = await repository_queries.named(snapshot, "default", PATH)
    assert "--move" in (await api.call("PUT", FORGE, json=moved))[1]["hint"]
    async with a_forge(FakeGitHub, tmp_path / "other") as other:
        await other.add_repository(PATH)
        other.repositories[PATH].id += 1000
        refused = (await api.call("PUT", FORGE, json=other.body | {"move": True}))[1]
        assert "does not have the same repositories" in refused["detail"]
    assert await api.call("PUT", FORGE, json=moved | {"move": True}) == (
        200,
        {"name": "git", "is_new": False, "warnings": []},
    )
    shown = (await api.call("GET", ROUTE))[1]
    assert (shown["url"], shown["forks"], shown["webhook"]) == (f"{moved['url']}/{PATH}.git", "ignore", "confirmed")
    with pytest.raises(PistageError, match="changed just now"):
        await api.master.context.remotes.remote_of(before)
    commit = await forge.push(PATH, {"new": "file"})
    await until(lambda: forge.statuses(PATH, commit), 20)


class GitLabWithIssuer(GitLabGroups):
    issuer = ""

    async def answer(self, request: web.Request) -> web.Response:
        if request.path == "/.well-known/openid-configuration":
            return web.json_response({"issuer": self.issuer})
        return await super().answer(request)


async def test_a_login_needs_the_providers_own_url_and_its_secret_again_at_a_new_one(tmp_path) -> None:
    async with a_forge(GitLabWithIssuer, tmp_path / "forge") as forge, a_public_master(tmp_path) as api:
        forge.issuer = other_url = forge.url.replace("127.0.0.1", "localhost")
        login = {"groups": {"shop": "editor"}, "client_id": "ours", "client_secret": "a-secret"}
        assert "calls itself" in (await api.call("PUT", FORGE, json=forge.body | {"login": login}))[1]["detail"]
        forge.issuer = forge.url
        assert (await api.call("PUT", FORGE, json=forge.body | {"login": login}))[0] == 201
        forge.issuer = other_url
        assert "calls itself" in (await api.call("PUT", FORGE, json=forge.body))[1]["warnings"][0]
        moved = forge.body | {"url": other_url, "move": True}
        assert "client ID and secret" in (await api.call("PUT", FORGE, json=moved))[1]["hint"]
        assert (await api.call("PUT", FORGE, json=moved | {"login": login}))[1]["warnings"] == []
