"""Repositories that are renamed or transferred at a fake GitHub or GitLab."""

import re
from pathlib import Path

import pytest
from aiohttp import web

from pistage.core.commands import versions
from pistage.errors import PistageError
from pistage.master.repositories.forges.github import GitHubApi
from tests.support import nightly
from tests.support.chaos.cluster import until
from tests.support.forges.deploys import PATH, VALUE, Deploys, some_deploys
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import route_of
from tests.support.forges.site import FakeForge

RENAMED, TRANSFERRED = "shop/store", "stranger/prices"


async def assert_deploys_from(ci: Deploys, path: str) -> None:
    commit = await ci.forge.push(path, {"new": "1"})
    assert (await ci.run_of(commit))["git"]["repository"] == PATH
    assert await ci.given() == VALUE
    await until(lambda: ci.forge.statuses(path, commit), 10)


@pytest.mark.parametrize("kind", [FakeGitLab, *nightly.only(FakeGitHub, FakeGitHubForApp)])
async def test_an_idle_poll_follows_a_rename(tmp_path: Path, kind: type[FakeForge]) -> None:
    async with some_deploys(tmp_path, kind) as ci:
        await ci.look()
        await ci.forge.rename(PATH, RENAMED)
        await ci.look()
        shown = await ci.shown()
        assert (shown["url"], shown["problem"]) == (f"{ci.forge.url}/{RENAMED}.git", "")
        await assert_deploys_from(ci, RENAMED)

        assert (await ci.api.call("PUT", route_of(PATH), json={"forge": "git", "path": RENAMED}))[0] == 200
        async with ci.api.master.context.replica.reader.single() as snapshot:
            assert f"/{PATH}.git" in await snapshot.value("SELECT json_extract(spec, '$.former_urls') FROM repository")


@pytest.mark.nightly("tests/integration/master/repositories/test_renamed_repositories.py")
async def test_an_app_finds_a_renamed_repository_without_a_token_for_its_old_name(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, FakeGitHubForApp) as ci:
        api = (await ci.api.master.context.remotes.load_forge("default", "git")).api
        assert isinstance(api, GitHubApi) and api._app is not None
        await ci.forge.rename(PATH, RENAMED)
        api._app.forget(PATH)
        await assert_deploys_from(ci, RENAMED)


async def test_a_rename_is_followed_although_another_repository_takes_the_old_path(tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci:
        await ci.forge.rename(PATH, RENAMED)
        await ci.forge.add_repository(PATH)
        await ci.forge.push(PATH, {".pistage/ci.yaml": "on: push\nimage: busybox\nrun: steal\n"})
        await assert_deploys_from(ci, RENAMED)
        assert len((await ci.api.call("GET", "/api/v1/runs"))[1]["items"]) == 1


@pytest.mark.parametrize("kind", [FakeGitHub, *nightly.only(FakeGitLab, FakeGitHubForApp)])
async def test_a_transfer_stops_runs_and_secrets_until_an_admin_accepts_it(
    tmp_path: Path, kind: type[FakeForge]
) -> None:
    async def down(_: web.Request) -> web.Response:
        return web.Response(status=503)

    async with some_deploys(tmp_path, kind) as ci:
        await ci.run_of(await ci.push())
        await ci.forge.rename(PATH, TRANSFERRED)
        with pytest.raises(PistageError, match="has another owner") as refusal:
            await ci.look()
        assert "has another owner" in await ci.given()
        assert [one["reason"] for one in (await ci.shown())["suspended"]] == [
            "the repository has another owner at its Git provider"
        ]

        ci.forge.interfere = down  # a signed webhook is not enough
        commit = await ci.forge.push(TRANSFERRED, {"new": "1"})
        with pytest.raises(PistageError, match="has another owner"):
            await ci.look()
        assert (await ci.api.call("GET", f"/api/v1/runs?commit={commit}"))[1]["items"] == []

        ci.forge.interfere = None
        [(forge, path, name)] = re.findall(r"repo add (\w+)/(\S+) --name (\S+)`", str(refusal.value.hint))
        assert (await ci.api.call("PUT", route_of(name), json={"forge": forge, "path": path}))[0] == 200
        await ci.run_of(commit)
        assert await ci.given() == VALUE


@pytest.mark.nightly("tests/integration/master/repositories/test_renamed_repositories.py")
async def test_requests_follow_a_rename_that_older_masters_cannot_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "NEWEST", 6)
    async with some_deploys(tmp_path, FakeGitLab) as ci:
        await ci.forge.rename(PATH, RENAMED)
        await assert_deploys_from(ci, RENAMED)
        assert (await ci.shown())["url"] == f"{ci.forge.url}/{PATH}.git"


async def standing_of(ci: Deploys) -> str:
    async with ci.api.master.context.replica.reader.single() as snapshot:
        return str(await snapshot.value("SELECT standing FROM repository"))


@pytest.mark.parametrize("kind", [FakeGitHub, *nightly.only(FakeGitLab)])
async def test_a_webhook_from_another_owner_does_not_confirm_the_repository(
    tmp_path: Path, kind: type[FakeForge]
) -> None:
    async def down(_: web.Request) -> web.Response:
        return web.Response(status=503)

    async with some_deploys(tmp_path, kind) as ci:
        await ci.look()
        ci.forge.interfere = down
        await ci.forge.rename(PATH, TRANSFERRED)
        await ci.forge.push(TRANSFERRED, {"new": "1"})
        with pytest.raises(PistageError, match="503"):
            await ci.look()
        assert await standing_of(ci) == "unconfirmed"


async def test_an_edit_needs_a_confirmed_repository_as_a_push_does(tmp_path: Path) -> None:
    async def only_lists(request: web.Request) -> web.Response | None:
        return None if request.path.endswith("/pulls") else web.Response(status=503)

    async with some_deploys(tmp_path) as ci:
        await ci.push("topic")
        number, _ = await ci.forge.open_pull_request(PATH, "topic")
        await ci.look()
        assert await standing_of(ci) == "same"
        ci.forge.interfere = only_lists
        await ci.forge.set_draft(PATH, number, is_draft=True)
        with pytest.raises(PistageError, match="503"):
            await ci.look()
        assert await standing_of(ci) == "unconfirmed"


@pytest.mark.parametrize("kind", [FakeGitHub, *nightly.only(FakeGitLab)])
async def test_adding_the_old_path_again_does_not_accept_a_transfer(tmp_path: Path, kind: type[FakeForge]) -> None:
    async with some_deploys(tmp_path, kind) as ci:
        await ci.forge.rename(PATH, TRANSFERRED)
        with pytest.raises(PistageError, match="has another owner"):
            await ci.look()
        status, refusal = await ci.api.call("PUT", route_of(PATH), json={"forge": "git", "path": PATH})
        assert (status, await standing_of(ci)) == (409, "transferred")

        [(forge, path, name)] = re.findall(r"repo add (\w+)/(\S+) --name (\S+)`", str(refusal))
        assert (await ci.api.call("PUT", route_of(name), json={"forge": forge, "path": path}))[0] == 200
        assert await standing_of(ci) == "same"


@pytest.mark.parametrize("key", ["marked_for_deletion_on", *nightly.only("marked_for_deletion_at")])
async def test_a_deletion_at_gitlab_is_not_followed_as_a_rename(tmp_path: Path, key: str) -> None:
    async with some_deploys(tmp_path, FakeGitLab) as ci:
        ci.forge.repositories[PATH].deletion = {key: "2026-01-01"}
        await ci.forge.rename(PATH, f"{PATH}-deletion_scheduled-1000")
        await ci.look()
        assert (await ci.shown())["url"] == f"{ci.forge.url}/{PATH}.git"


@pytest.mark.nightly("tests/integration/master/repositories/test_renamed_repositories.py")
async def test_a_deletion_at_gitlab_does_not_hide_a_transfer(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, FakeGitLab) as ci:
        ci.forge.repositories[PATH].deletion = {"marked_for_deletion_on": "2026-01-01"}
        await ci.forge.rename(PATH, f"{TRANSFERRED}-deletion_scheduled-1000")
        with pytest.raises(PistageError, match="has another owner"):
            await ci.look()
