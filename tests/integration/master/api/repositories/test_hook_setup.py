"""A webhook counts only after a delivery, and reconnecting a Git provider renews all webhooks."""

import asyncio

import pytest

from pistage.cli.commands import doctor
from pistage.client import Client
from pistage.core.commands import PutRepository, versions
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.settings import Repository
from pistage.master.api.repositories import forges
from pistage.value import replace
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub, body_of_app, refusal
from tests.support.forges.organizations import GitHubOrganizations, create_app
from tests.support.forges.servers import CI, a_forge, a_public_master, add_repository, route_of
from tests.support.master import fakes

FORGE = "/api/v1/forges/git"
PATHS = ("shop/parts", "shop/prices")


@pytest.fixture
async def github(tmp_path):
    async with a_forge(GitHubOrganizations, tmp_path / "forge") as github:
        for path in PATHS:
            await github.add_repository(path)
            await github.push(path, {".pistage/ci.yaml": CI})
        yield github


async def connect(api, github: FakeGitHub, *, is_app: bool = False) -> None:
    await (create_app(api, github) if is_app else api.call("PUT", FORGE, json=github.body))
    for path in PATHS:
        await add_repository(api, path)


async def states(api) -> list[str]:
    return [one["webhook"] for one in (await api.call("GET", "/api/v1/repositories"))[1]["items"]]


async def until_states(api, *expected: str, seconds: float = 20) -> None:
    async def has_them() -> bool:
        return await states(api) == list(expected)

    await until(has_them, seconds)


async def push_and_wait(github: FakeGitHub, path: str, seconds: float) -> None:
    commit = await github.push(path, {"file": str(next(github.ids))})
    await until(lambda: github.statuses(path, commit), seconds)


def urls_of(github: FakeGitHub) -> list[str]:
    return [hook["config"]["url"] for path in PATHS for hook in github.repositories[path].hooks.values()]


@pytest.mark.parametrize("is_app", [False, True])
async def test_a_push_that_no_delivery_announced_starts_polling_until_the_next_one(github, tmp_path, is_app) -> None:
    async with a_public_master(tmp_path) as api:
        await connect(api, github, is_app=is_app)
        await push_and_wait(github, PATHS[0], 10)
        await asyncio.sleep(10)
        assert await states(api) == ["confirmed", "confirmed"]

        github.delivers = False
        await github.push(PATHS[0], {"lost": "push"})
        await api.call("GET", route_of(PATHS[0]) + "/pipelines")  # which polls
        await until_states(api, "missed", "unconfirmed" if is_app else "confirmed")
        shown = (await api.call("GET", route_of(PATHS[0])))[1]
        assert (shown["poll_s"], [one["remedy"]["code"] for one in shown["problems"]]) == (30, ["repair_webhook"])
        await push_and_wait(github, PATHS[0], 35)

        github.delivers = True
        await push_and_wait(github, PATHS[1], 10)
        assert await states(api) == ["missed", "confirmed"]
        await push_and_wait(github, PATHS[0], 10)
        shown = (await api.call("GET", route_of(PATHS[0])))[1]
        assert (shown["webhook"], shown["poll_s"], shown["problems"]) == ("confirmed", None, [])


async def test_an_app_is_polled_although_github_lists_no_failure(github, tmp_path) -> None:
    github.delivers = False
    async with a_public_master(tmp_path) as api:
        await create_app(api, github)
        github.deliveries.clear()
        for path in PATHS:
            added = await add_repository(api, path)
            assert (added["hook"]["has_arrived"], added["poll_s"]) == (False, 30)
        github.delivers = True
        await github.tell_app("installation", {"action": "new_permissions_accepted"})
        assert await states(api) == ["confirmed", "confirmed"]


async def test_repositories_without_a_stored_state_are_believed_only_if_they_were_tested(github, tmp_path) -> None:
    async with a_public_master(tmp_path) as api:
        await api.call("PUT", FORGE, json=github.body)
        released = {
            "app": {},
            "failed": {"hook_id": "1", "poll_s": 30},
            "polled": {"poll_s": 60},
            "tested": {"hook_id": "1"},
        }
        for name, stored in released.items():
            settings = Repository(url=f"{github.url}/{PATHS[0]}.git", forge="git", path=PATHS[0], **stored)
            command = PutRepository(id=name, project="default", owner="token", name=name, repository=settings)
            await api.master.context.replica.propose(command)
        listed = (await api.call("GET", "/api/v1/repositories"))[1]["items"]
        expected = [("unconfirmed", 30), ("unconfirmed", 30), (None, 60), ("confirmed", None)]
        assert [(one["webhook"], one["poll_s"]) for one in listed] == expected


@pytest.mark.parametrize("version", [7, 8])
async def test_a_new_address_is_noticed_and_reconnecting_moves_all_webhooks(
    github, tmp_path, monkeypatch, version
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(versions, "NEWEST", version)
        async with a_public_master(tmp_path) as api:
            await connect(api, github)
            assert await states(api) == ["confirmed", "confirmed"]
    async with a_public_master(tmp_path) as api:
        await until_states(api, "unconfirmed", "unconfirmed", seconds=130)
        (problem,) = (await api.call("GET", "/api/v1/forges"))[1]["items"][0]["problems"]
        assert problem["remedy"] == {"code": "reconnect_provider", "provider": "git"}
        async with Client([api.url], fakes.TOKEN) as client:
            assert [(one.verdict, one.text) for one in await doctor._providers(client, "default")] == [
                ("bad", problem["message"])
            ]
        assert (await api.call("PUT", FORGE, json=github.body))[1]["warnings"] == []
        assert urls_of(github) == [f"{api.url}/hooks/repositories/{path}" for path in PATHS]
        assert await states(api) == ["confirmed", "confirmed"]
        assert (await api.call("GET", "/api/v1/forges"))[1]["items"][0]["problems"] == []


@pytest.mark.parametrize(("is_restored", "state"), [(False, "confirmed"), (True, "unconfirmed")])
async def test_a_confirmation_survives_a_restart_but_not_a_restore(
    github, tmp_path, monkeypatch, is_restored, state
) -> None:
    async with a_public_master(tmp_path) as api:
        await connect(api, github)
    load = StoredRepository.of
    monkeypatch.setattr(StoredRepository, "of", lambda row: replace(load(row), is_restored=is_restored))
    async with fakes.a_master(tmp_path / "master", cluster_key_file=tmp_path / "key") as api:
        await asyncio.sleep(10)
        assert await states(api) == [state, state]


async def test_reconnecting_moves_the_webhook_of_an_app(github, tmp_path) -> None:
    async with a_public_master(tmp_path) as api:
        await connect(api, github, is_app=True)
    async with a_public_master(tmp_path) as api:
        await until_states(api, "unconfirmed", "unconfirmed")
        await api.call("PUT", FORGE, json=body_of_app(github.url))
        await push_and_wait(github, PATHS[0], 10)
        assert await states(api) == ["confirmed", "confirmed"]
        assert (await api.call("GET", "/api/v1/forges"))[1]["items"][0]["problems"] == []


async def test_a_token_that_cannot_manage_webhooks_leaves_them_working(github, tmp_path) -> None:
    async def refuse_hooks(request):
        return refusal(403, "Forbidden") if "/hooks" in request.path else None

    async with a_public_master(tmp_path) as api:
        await connect(api, github)
        github.interfere = refuse_hooks
        warnings = (await api.call("PUT", FORGE, json=github.body))[1]["warnings"]
        assert all(any(path in one and "permission" in one for one in warnings) for path in PATHS)
        await push_and_wait(github, PATHS[1], 10)
        assert await states(api) == ["unconfirmed", "confirmed"]


async def test_webhooks_that_the_request_does_not_reach_are_renewed_later(github, tmp_path, monkeypatch) -> None:
    async with a_public_master(tmp_path) as api:
        await connect(api, github)
        await add_repository(api, PATHS[1], poll_s=3600)
        github.repositories[PATHS[0]].hooks.clear()
        monkeypatch.setattr(forges, "_ANSWER_S", 0)
        (warning,) = (await api.call("PUT", FORGE, json=github.body))[1]["warnings"]
        assert ("background" in warning, await states(api)) == (True, ["due", None])
        await until_states(api, "confirmed", None, seconds=130)
        assert len(urls_of(github)) == 1


@pytest.mark.parametrize("has_other_delivered", [False, True])
@pytest.mark.parametrize("is_added_again", [False, True])
async def test_only_its_own_delivery_repairs_a_repository_of_an_app(
    github, tmp_path, has_other_delivered, is_added_again
) -> None:
    async with a_public_master(tmp_path) as api:
        await connect(api, github, is_app=True)
        await push_and_wait(github, PATHS[0], 10)
        await asyncio.sleep(10)
        github.delivers = False
        await github.push(PATHS[0], {"lost": "push"})
        await api.call("GET", route_of(PATHS[0]) + "/pipelines")  # which polls
        await until_states(api, "missed", "unconfirmed")
        github.delivers = True
        if has_other_delivered:
            await push_and_wait(github, PATHS[1], 10)
        assert (await repair(api, is_added_again=is_added_again))[1]["hook"]["has_arrived"] is False
        await push_and_wait(github, PATHS[1], 10)
        assert await states(api) == ["missed", "confirmed"]
        await push_and_wait(github, PATHS[0], 10)
        assert await states(api) == ["confirmed", "confirmed"]


@pytest.mark.parametrize("is_added_again", [False, True])
async def test_a_webhook_that_a_failed_repair_has_deleted_is_created_later(github, tmp_path, is_added_again) -> None:
    async def fail_to_add(request):
        return refusal(502, "Bad Gateway") if request.method == "POST" and request.path.endswith("/hooks") else None

    async with a_public_master(tmp_path) as api:
        await connect(api, github)
        github.interfere = fail_to_add
        assert (await repair(api, is_added_again=is_added_again))[0] >= 400
        assert (await states(api), len(urls_of(github))) == (["due", "confirmed"], 1)
        github.interfere = None
        await until_states(api, "confirmed", "confirmed", seconds=130)
        assert len(urls_of(github)) == 2


async def repair(api, *, is_added_again: bool):
    if is_added_again:
        return await api.call("PUT", route_of(PATHS[0]), json={"forge": "git", "path": PATHS[0]})
    return await api.call("PUT", route_of(PATHS[0]) + "/settings", json={"webhook": True})
