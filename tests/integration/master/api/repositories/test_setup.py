"""Tests of the API for connecting Git providers and repositories to a real master, with a fake GitHub or GitLab.

They cover adding, changing and removing them. The master learns of pushes through the provider's webhook deliveries or
by polling.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from pistage.master.api.repositories import hook_setup, hooks
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state.queries.repositories import repository_queries
from tests.support.forges.github import FakeGitHub
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import CI, a_forge, a_master_of, add_repository, route_of
from tests.support.forges.site import READER, TOKEN
from tests.support.git.server import a_git_server
from tests.support.master import fakes
from tests.support.master.fakes import Api, a_master
from tests.support.master.three_masters import three_masters
from tests.support.master.users import a_project, a_user

PATH = "shop/prices"
ROUTE = route_of(PATH)
AT_FORGE = {"forge": "git", "path": PATH}


@pytest.fixture
async def forge(tmp_path: Path) -> AsyncIterator[FakeGitHub]:
    async with a_forge(FakeGitHub, tmp_path / "forge") as made:
        await made.add_repository(PATH)
        await made.push(PATH, {".pistage/ci.yaml": CI})
        yield made


@pytest.fixture
async def api(forge: FakeGitHub, tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master_of(forge, tmp_path) as made:
        yield made


async def stored(api: Api, name: str = PATH) -> Any:
    async with api.master.context.replica.reader.single() as snapshot:
        return await repository_queries.named(snapshot, "default", name)


async def test_concurrent_adds_leave_exactly_one_webhook(forge: FakeGitHub, api: Api) -> None:
    url = f"{api.url}/hooks/repositories/{PATH}"
    forge.repositories[PATH].hooks[1] = {"events": [], "config": {"url": url, "secret": "of a former time"}}
    answers = await asyncio.gather(*(add_repository(api, PATH) for _ in range(3)))
    assert sorted((one["is_new"], one["hook"]["has_arrived"]) for one in answers) == [(False, True)] * 2 + [
        (True, True)
    ]
    assert [hook["events"] for hook in forge.repositories[PATH].hooks.values()] == [["push", "pull_request"]]


@pytest.mark.parametrize("setting", [{"reuse_merged": True}, {"comments": True}, {"token_write": ["contents"]}])
async def test_a_setting_that_an_older_master_lacks_leaves_the_webhook_working(
    forge: FakeGitHub, api: Api, monkeypatch: pytest.MonkeyPatch, setting: dict[str, object]
) -> None:
    await add_repository(api, PATH)
    monkeypatch.setattr(type(api.master.context.replica), "command_version", 5)
    status, said = await api.call("PUT", ROUTE, json=AT_FORGE | setting)
    assert (status, "upgrade the others first" in str(said)) == (503, True)
    assert await forge.tell(forge.repositories[PATH], "ping") == [202]


async def test_a_strict_project_warns_of_a_private_repository_without_a_clone_token(api: Api) -> None:
    assert (await add_repository(api, PATH))["warnings"] == []
    await a_project(api, "default", is_strict=True)
    [warning] = (await add_repository(api, PATH))["warnings"]
    assert warning.startswith("checkouts will fail") and "--clone-token-file" in warning


async def test_repository_is_polled_until_its_first_webhook_delivery_arrives(
    forge: FakeGitHub, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    forge.delivers = False
    with monkeypatch.context() as impatient:
        impatient.setattr(hooks, "_DELIVERY_WAIT_S", 0.01)
        added = await add_repository(api, PATH)
    assert (added["hook"]["is_made"], added["hook"]["has_arrived"], added["poll_s"]) == (True, False, 30)
    assert "Recent Deliveries" in added["hook"]["hint"]
    forge.delivers = True
    assert (await add_repository(api, PATH))["poll_s"] is None


async def test_switch_to_polling_removes_the_webhook_but_keeps_the_fork_rule(forge: FakeGitHub, api: Api) -> None:
    await add_repository(api, PATH, forks="ignore")
    added = await add_repository(api, PATH, poll_s=120)
    assert (added["hook"], added["poll_s"], added["forks"], forge.repositories[PATH].hooks) == (None, 120, "ignore", {})


async def test_update_keeps_untrusted_branches_and_authors_if_omitted(api: Api) -> None:
    await add_repository(api, PATH, untrusted_branches=["try/**"], untrusted_authors=["intern", "bot[bot]"])
    await add_repository(api, PATH, untrusted_authors=[])
    for wrong in ({"untrusted_branches": ["refs/heads/x"]}, {"untrusted_authors": ["a@example.org"]}):
        assert (await api.call("PUT", ROUTE, json=AT_FORGE | wrong))[0] == 422
    _, shown = await api.call("GET", ROUTE)
    assert (shown["untrusted_branches"], shown["untrusted_authors"]) == (["try/**"], [])


async def test_read_only_token_falls_back_to_polling_with_a_warning(forge: FakeGitHub, api: Api) -> None:
    forge.may_write = False
    added = await add_repository(api, PATH)
    assert (added["hook"]["is_made"], added["poll_s"], added["branch"]) == (False, 30, "main")
    assert "no statuses" in added["warnings"][0]


async def test_gitlab_developer_token_warns_about_protected_branches(tmp_path: Path) -> None:
    async with a_forge(FakeGitLab, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        await forge.add_repository(PATH)
        assert (await add_repository(api, PATH, poll_s=60))["warnings"] == []
        forge.level = 30
        (warning,) = (await add_repository(api, PATH, poll_s=60))["warnings"]
        assert ("protected branches" in warning, "Maintainer" in warning) == (True, True)


async def test_moving_a_repository_moves_its_webhook(forge: FakeGitHub, api: Api) -> None:
    await add_repository(api, PATH)
    before = await stored(api)
    await forge.add_repository("shop/store")
    forge.repositories["shop/store"].id = forge.repositories[PATH].id
    await forge.push("shop/store", {".pistage/ci.yaml": CI})
    assert (await api.call("PUT", ROUTE, json=AT_FORGE | {"path": "shop/store", "move": True}))[0] == 200
    assert [len(one.hooks) for one in forge.repositories.values()] == [0, 1]
    assert ((after := await stored(api)).id, after.settings.path) == (before.id, "shop/store")


async def test_webhook_url_uses_the_public_url_and_the_project(tmp_path: Path) -> None:
    async with a_forge(FakeGitLab, tmp_path / "forge") as gitlab:
        await gitlab.add_repository(PATH)  # empty, so that nothing is sent to that URL
        async with a_master_of(gitlab, tmp_path, public_url="https://ci.example.org/pistage") as api:
            await a_project(api, "shop")
            await api.call("PUT", "/api/v1/forges/git?project=shop", json=gitlab.body)
            status, added = await api.call("PUT", f"{ROUTE}?project=shop", json=AT_FORGE)
    assert (status, added["hook"]["is_public_url"], added["branch"], added["problem"]) == (201, True, None, "")
    assert added["hook"]["url"] == "https://ci.example.org/pistage/hooks/repositories/shop/prices?project=shop"


async def test_repository_is_removed_even_if_its_provider_hangs(
    forge: FakeGitHub, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add_repository(api, PATH)
    released = asyncio.Event()

    async def hang(_: web.Request) -> None:
        await released.wait()

    forge.interfere = hang
    monkeypatch.setattr(hook_setup, "_REMOVAL_S", 0.01)
    status, removed = await api.call("DELETE", ROUTE)
    released.set()
    assert (status, "its webhook is still" in removed["warnings"][0], await stored(api)) == (200, True, None)


async def test_provider_outage_returns_a_non_retryable_409(forge: FakeGitHub, api: Api) -> None:
    async def fail(_: web.Request) -> web.Response:
        return web.Response(status=503)

    forge.interfere = fail
    for path, body in (("/api/v1/forges/git", forge.body), (ROUTE, AT_FORGE)):
        status, said = await api.call("PUT", path, json=body)
        assert (status, "answered 503" in said["detail"]) == (409, True)
    assert await stored(api) is None


async def test_provider_credentials_are_never_shown_or_stored_in_clear(
    forge: FakeGitHub, api: Api, tmp_path: Path
) -> None:
    assert (await api.call("PUT", "/api/v1/forges/git", json=forge.body | {"clone_token": READER}))[0] == 200
    shown = [await add_repository(api, PATH)]
    assert set(forge.git_logins) == {("x-access-token", READER)}
    shown += [await api.call("GET", f"/api/v1/{path}") for path in ("forges", "secrets", "audit")]
    (hook,) = forge.repositories[PATH].hooks.values()
    files = [one for one in (tmp_path / "master").iterdir() if one.is_file() and ".db" in one.name]
    kept = json.dumps(shown).encode() + await asyncio.to_thread(lambda: b"".join(one.read_bytes() for one in files))
    assert PATH.encode() in kept
    assert [one for one in (TOKEN, READER, hook["config"]["secret"]) if one.encode() in kept] == []


async def test_address_of_a_provider_or_repository_cannot_be_replaced(
    forge: FakeGitHub, api: Api, tmp_path: Path
) -> None:
    await add_repository(api, PATH)
    await forge.add_repository("shop/other")
    status, said = await api.call("PUT", ROUTE, json=AT_FORGE | {"path": "shop/other"})
    assert (status, "at another address" in said["detail"], forge.repositories["shop/other"].hooks) == (409, True, {})
    async with a_forge(FakeGitHub, tmp_path / "other") as other:
        status, said = await api.call("PUT", "/api/v1/forges/git", json=other.body)
    assert (status, "cannot change" in said["detail"]) == (409, True)


async def test_only_administrators_can_add_a_repository_by_url(forge: FakeGitHub, api: Api) -> None:
    admin = await a_user(api, "ada", default="admin")
    assert (await admin.call("PUT", route_of("tools"), json={"url": f"{forge.url}/{PATH}.git"}))[0] == 403
    assert (await admin.call("PUT", ROUTE, json=AT_FORGE))[0] == 201


async def test_invalid_settings_are_rejected_without_calling_the_provider(forge: FakeGitHub, api: Api) -> None:
    forge.requests.clear()
    url, app = f"{forge.url}/{PATH}.git", {"token": "", "app_id": "1", "app_key": "no key"}
    forges = [
        ({"url": forge.url.replace("//", "//ada:hunter2@")}, "without a login"),
        ({"token": ""}, "either a token"),
        ({"token": fakes.TOKEN}, "your token for this cluster"),
        ({"token": "hunter2\r\nHost: x"}, "token"),
        ({"authority": "no certificate"}, "PEM"),
        (app, "not a private RSA key"),
        (app | {"kind": "gitea"}, "only GitHub"),
    ]
    repositories = [
        ({}, "either a Git provider"),
        (AT_FORGE | {"url": url}, "either a Git provider"),
        (AT_FORGE | {"path": "shop/../user"}, "OWNER/REPOSITORY"),
        (AT_FORGE | {"password": "hunter2"}, "the provider's credentials"),
        ({"url": url, "password": "hunter2"}, "a login needs both"),
        ({"url": url, "poll_s": 0.1}, "poll_s"),
        ({"url": "git@example.org:tools.git"}, "must be https://"),
    ]
    asked = [("/api/v1/forges/git", forge.body | body, word) for body, word in forges]
    asked += [(ROUTE, body, word) for body, word in repositories] + [(route_of("a b"), AT_FORGE, "not a valid name")]
    for path, body, word in asked:
        status, said = await api.call("PUT", path, json=body)
        assert (status, word in said["detail"], "hunter2" in str(said)) == (422, True, False), said
    assert forge.requests == []


async def test_credentials_cannot_be_added_without_a_cluster_key(forge: FakeGitHub, tmp_path: Path) -> None:
    async with a_git_server(tmp_path / "git") as git, a_master(tmp_path / "plain") as api:
        await asyncio.to_thread(lambda: git.repository("tools").commit({".pistage/ci.yaml": CI}))
        status, said = await api.call("PUT", "/api/v1/forges/git", json=forge.body)
        assert (status, "no cluster key" in said["detail"]) == (409, True)
        for expected in (201, 200):
            status, added = await api.call("PUT", route_of("tools"), json={"url": f"{git.url}/tools.git"})
            assert (status, added["hook"], added["poll_s"], len(added["files"])) == (expected, None, 30, 1)


async def test_only_a_signed_delivery_about_refs_triggers_a_poll(
    forge: FakeGitHub, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add_repository(api, PATH)
    (hook,) = forge.repositories[PATH].hooks.values()
    url, secret, woken = hook["config"]["url"], hook["config"]["secret"], []
    monkeypatch.setattr(api.master.context.watcher, "wake", lambda _, *said: woken.append(said))
    push, pull, ada = {"X-GitHub-Event": "push"}, {"X-GitHub-Event": "pull_request"}, {"sender": {"login": "ada"}}
    assert await forge.deliver(url, ada, push) == 401
    assert await forge.deliver(url, ada, push, "another secret") == 403
    assert await forge.deliver(f"{url}-none", ada, push, secret) == 403
    assert await forge.deliver(f"{url}?project=none", ada, push, secret) == 403
    assert await forge.deliver(url, ada | {"action": "assigned"}, pull, secret) == 202
    assert woken == []
    for payload, headers in ((ada, push), (ada | {"action": "opened"}, pull), ([1], push), ({"sender": 1}, {})):
        assert await forge.deliver(url, payload, headers, secret) == 202
    assert woken == [
        ("delivery: push", "ada"),
        ("delivery: pull_request", ""),
        ("delivery: push", ""),
        ("delivery", ""),
    ]
    for action in ("ready_for_review", "converted_to_draft", "labeled", "unlabeled", "label_updated", "label_cleared"):
        woken.clear()
        assert await forge.deliver(url, ada | {"action": action}, pull, secret) == 202
        assert woken == [("delivery: pull_request", "")]

    # Without a webhook there is no secret, and an empty token must not match.
    await add_repository(api, PATH, poll_s=60)
    async with aiohttp.request("POST", url, headers={"X-Gitlab-Token": ""}) as answer:
        assert answer.status == 403


async def test_every_master_forwards_deliveries_to_the_leader(forge: FakeGitHub, tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with three_masters(tmp_path, cluster_key_file=tmp_path / "key") as masters:
        first = Api(masters.session, masters.urls[0])

        async def insisting(path: str, body: Any) -> Any:
            """Send a PUT request, and retry on 503 like a client while the masters elect a leader or exchange
            versions.
            """
            async with asyncio.timeout(120):
                while (answer := await first.call("PUT", path, json=body))[0] == 503:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            assert answer[0] in {200, 201}, answer
            return answer[1]

        await insisting("/api/v1/forges/git", forge.body)
        await insisting(ROUTE, AT_FORGE)
        (hook,) = forge.repositories[PATH].hooks.values()
        async with masters.up[(await masters.leader()).url].context.replica.reader.single() as snapshot:
            found = await repository_queries.named(snapshot, "default", PATH)
        for url in masters.urls:
            arrived = [master.context.delivery_signals.changed(found.id) for master in masters.up.values()]
            async with asyncio.timeout(120):
                while not any(one.is_set() for one in arrived):  # a delivery during an election is dropped
                    await forge.deliver(f"{url}/hooks/repositories/{PATH}", {}, {}, hook["config"]["secret"])
