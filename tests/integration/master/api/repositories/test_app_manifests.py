"""A GitHub App that is created from a manifest at a fake GitHub, and its one webhook."""

import pytest
from yarl import URL

from pistage.core import limits
from pistage.core.commands import versions
from pistage.master.api.repositories import app_manifests
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.chaos.cluster import until
from tests.support.forges.github import body_of_app, refusal
from tests.support.forges.organizations import APP_ROUTE, GitHubOrganizations, confirm_manifest, create_app
from tests.support.forges.servers import CI, a_forge, a_public_master, add_repository
from tests.support.master.fakes import a_master
from tests.support.master.sso.logins import redirect_of
from tests.support.master.users import a_cookie, a_project, a_user

CALLBACK, FORGES, PATHS = f"{APP_ROUTE}/callback", "/api/v1/forges", ("shop/prices", "shop/parts")


@pytest.fixture
async def github(tmp_path):
    async with a_forge(GitHubOrganizations, tmp_path / "forge") as github:
        yield github


@pytest.fixture
async def api(tmp_path):
    async with a_public_master(tmp_path) as api:
        yield api


async def test_one_webhook_and_minimal_permissions_give_each_repository_its_check(api, github) -> None:
    await create_app(api, github)
    assert github.granted == {"metadata": "read", "contents": "read", "statuses": "write", "pull_requests": "read"}
    for path in PATHS:
        await github.add_repository(path)
        await github.push(path, {".pistage/ci.yaml": CI})
        added = await add_repository(api, path)
        assert (added["poll_s"], added["warnings"], added["hook"]["url"]) == (None, [], f"{api.url}/hooks/forges/git")
    assert (await api.call("PUT", f"{FORGES}/git", json=body_of_app(github.url)))[0] == 200  # a new key
    for path in PATHS:
        commit = await github.push(path, {"a": path})
        await until(lambda path=path, commit=commit: github.statuses(path, commit), 20)
    assert [path for _, path, _ in github.requests if "/hooks" in path] == []
    assert "write access to Pull requests" in (await add_repository(api, PATHS[0], comments=True))["warnings"][0]


async def test_a_delivery_wakes_only_its_repository_and_needs_the_secret(api, github, monkeypatch) -> None:
    await create_app(api, github)
    for path in PATHS:
        await github.add_repository(path)
        await add_repository(api, path)
    woken, about = [], {"repository": {"id": github.repositories[PATHS[0]].id}}
    monkeypatch.setattr(api.master.context.watcher, "wake", lambda repository_id, *_: woken.append(repository_id))
    assert await github.tell_app("push", about, "another-secret") == 403
    assert (await github.tell_app("push", {"repository": {"id": 1}}), woken) == (202, [])
    monkeypatch.setattr(limits, "WEBHOOK_SMALL_BYTES_MAX", 1000)
    await github.tell_app("push", about | {"commits": "x" * limits.WEBHOOK_SMALL_BYTES_MAX})
    await a_project(api, "lab")
    await create_app(api, github, "?project=lab")  # its deliveries are not for the default project
    assert (await github.tell_app("push", about), len(woken)) == (202, 1)


async def test_a_repository_is_polled_while_the_apps_deliveries_fail(api, github) -> None:
    github.delivers = False
    await create_app(api, github)
    await github.add_repository(PATHS[0])
    added = await add_repository(api, PATHS[0])
    assert (added["poll_s"], "failed to connect" in added["hook"]["problem"]) == (30, True)
    github.delivers = True
    await github.push(PATHS[0], {"a": "b"})
    assert (await add_repository(api, PATHS[0]))["poll_s"] is None


async def test_neither_one_failed_delivery_nor_a_quiet_weekend_starts_polling(api, github) -> None:
    await create_app(api, github)
    await github.add_repository(PATHS[0])
    await github.tell_app("push", {}, "another-secret")
    assert (await add_repository(api, PATHS[0]))["poll_s"] is None
    github.deliveries.clear()
    await github.add_repository(PATHS[1])
    assert [(await add_repository(api, path))["poll_s"] for path in PATHS] == [None, None]


async def test_the_manifest_callback_works_once_and_only_in_its_browser(api, github) -> None:
    await a_user(api, "ada", is_operator=True)
    own, other = await a_cookie(api, "ada"), await a_cookie(api, "ada")
    query = await confirm_manifest(api, github, headers=own)
    await confirm_manifest(api, github, headers=other, name="other")
    for headers, sent in ((other, query), ({}, query), (own, query | {"state": "guessed"})):
        assert (await api.call("POST", CALLBACK, json=sent, headers=headers))[0] == 404
    assert query["code"] in github.codes
    assert (await api.call("POST", CALLBACK, json=query, headers=own))[0] == 201
    await api.call("DELETE", f"{FORGES}/git")
    assert (await api.call("POST", CALLBACK, json=query | {"code": min(github.codes)}, headers=own))[0] == 404


async def test_a_callback_survives_an_outage_but_expires(api, github, monkeypatch) -> None:
    async def fail(_):
        return refusal(503, "Unavailable")

    query, github.interfere = await confirm_manifest(api, github), fail
    status, refused = await api.call("POST", CALLBACK, json=query)
    assert (status, query["code"] in str(refused)) == (409, False)
    github.interfere = None
    assert (await api.call("POST", CALLBACK, json=query))[0] == 201
    monkeypatch.setattr(app_manifests, "_FLOW_S", 0)
    assert (await api.call("POST", APP_ROUTE, json={"name": "late", "url": github.url}))[0] == 204
    assert (await api.call("GET", APP_ROUTE))[0] == 404


async def test_the_app_logs_users_in_and_bad_requests_never_reach_github(api, github) -> None:
    await create_app(api, github, groups={"shop": "editor"}, comments=True)
    assert (github.granted["members"], github.granted["pull_requests"]) == ("read", "write")
    stored = await api.master.context.remotes.load_forge("default", "git")
    assert stored.settings.login.organization_ids == {"shop": await stored.api.fetch_group_id("shop")}
    teams = {"groups": {"shop:developers": "editor", "shop:devs": "admin"}}
    (warning,) = (await api.call("PUT", f"{FORGES}/git/login", json=teams))[1]["warnings"]
    assert "shop:devs" in warning
    asked = URL(await redirect_of(api, f"{api.url}/api/v1/sso/login")).query
    assert (asked["client_id"], [asked["redirect_uri"]]) == ("Iv1.pistage", github.manifest["callback_urls"])
    for body, words in (
        ({"name": "git"}, "already"),
        ({"organization": "a/b"}, "organization"),
        ({"groups": {"lab": "viewer"}}, "personal account"),
        ({"groups": {"lab": "viewer"}, "organization": "lab"}, "already log in"),
        ({"groups": {"lab:all": "viewer"}, "organization": "Shop"}, "cannot see the members of lab"),
        ({"authority": "not PEM"}, "certificate"),
    ):
        assert words in (await api.call("POST", APP_ROUTE, json={"name": "two", "url": github.url} | body))[1]["detail"]


@pytest.mark.parametrize(
    ("public_url", "github_url", "has_webhook"),
    [
        ("http://127.0.0.1:8470", "https://github.com", False),
        ("http://[::1]:8470", "https://git.example.org", False),
        ("https://ci.localhost", "https://github.com", False),
        ("https://10.0.0.7", "https://github.com", False),
        ("https://10.0.0.7", "https://git.example.org", True),
        ("https://ci.example.org", "https://github.com", True),
    ],
)
async def test_a_manifest_has_no_webhook_that_github_cannot_reach(
    tmp_path, public_url, github_url, has_webhook
) -> None:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "master", cluster_key_file=tmp_path / "key", public_url=public_url) as api:
        await api.call("POST", APP_ROUTE, json={"name": "git", "url": github_url})
        page = (await api.call("GET", APP_ROUTE))[1]
        assert ("hook_attributes" in page, "polls instead" in page) == (has_webhook, not has_webhook)


async def test_no_app_is_begun_until_every_master_is_upgraded(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(versions, "NEWEST", 6)
    async with a_public_master(tmp_path) as api:
        assert (await api.call("POST", APP_ROUTE, json={"name": "git", "url": "http://127.0.0.1"}))[0] == 503


async def test_an_app_without_a_webhook_polls_and_can_get_a_login_later(api, github) -> None:
    await api.call("POST", CALLBACK, json=await confirm_manifest(api, github, webhook=False))
    assert github.manifest.keys().isdisjoint({"hook_attributes", "default_events"})
    await github.add_repository(PATHS[0])
    added = await add_repository(api, PATHS[0])
    assert (added["poll_s"], added["hook"]) == (30, None)
    assert (await api.call("GET", "/api/v1/session/options"))[1]["sso"] is None
    await api.call("PUT", f"{FORGES}/git/login", json={"groups": {"shop": "viewer"}})
    assert (await api.call("GET", "/api/v1/session/options"))[1]["sso"] == "GitHub"


async def test_the_apps_key_is_kept_until_it_can_be_stored(api, github, monkeypatch) -> None:
    query = await confirm_manifest(api, github)
    with monkeypatch.context() as patch:
        patch.setattr(limits, "FORGES_MAX", 0)
        assert ((await api.call("POST", CALLBACK, json=query))[0], github.codes) == (409, set())
    assert (await api.call("POST", CALLBACK, json=query))[0] == 201
