"""Tests that a repository or branch loses its secrets and identity tokens when its name may have been reused.

For example, the branch was deleted and recreated. It is then suspended until an admin renews it. The tests use a fake
GitHub or GitLab.
"""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import jwt
import pytest
from aiohttp import web

from pistage.client import Client
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.errors import PistageError
from pistage.master.repositories import push_attribution
from pistage.master.secrets import suspended_branches
from pistage.master.state.queries.repositories import repository_queries
from tests.support.chaos.cluster import until
from tests.support.forges.deploys import DEPLOY, PATH, RULE, VALUE, Deploys, some_deploys
from tests.support.forges.github import FakeGitHub
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import route_of
from tests.support.forges.site import FakeForge
from tests.support.master import fakes
from tests.support.master.users import a_user, propose

AT_FORGE = {"forge": "git", "path": PATH, "poll_s": 3600}
TOKEN = DEPLOY.replace("secrets: {KEY: key}", "id_tokens: {T: {audience: cloud}}")
JWT = "eyJ"


async def suspended(ci: Deploys) -> list[str]:
    """Return the reasons for suspension, after checking that the secret and the repository show the same ones."""
    [secret] = (await ci.api.call("GET", "/api/v1/secrets"))[1]["items"]
    assert secret["suspended"] == (await ci.shown())["suspended"]
    return [one["reason"] for one in secret["suspended"]]


async def retry(ci: Deploys, run_id: str) -> str:
    async def is_made() -> bool:
        return (await ci.api.call("POST", f"/api/v1/runs/{run_id}/retry", json={}))[0] == 201

    await until(is_made, 120)
    return await ci.given()


async def renew(ci: Deploys, branch: str) -> int:
    return (await ci.api.call("POST", route_of(PATH) + "/renew", json={"branch": branch}))[0]


async def down(_: web.Request) -> web.Response:
    return web.Response(status=503)


async def silent(request: web.Request) -> web.Response | None:
    return web.json_response([]) if request.path.endswith(("/activity", "/events")) else None


def names_in(token: str) -> tuple[str, str, str]:
    """Return the branch as each of the claims `sub`, `ref` and `branch` names it."""
    claims = jwt.decode(token, options={"verify_signature": False})
    return claims["sub"].partition(":ref:refs/heads/")[2], claims["ref"].removeprefix("refs/heads/"), claims["branch"]


async def add_live(ci: Deploys) -> None:
    """Bind the secret to a branch other than the default one, and deploy from it once."""
    await ci.set_secret(branches=["live"])
    assert await ci.deploy("live") == VALUE


async def test_replaced_repository_gets_no_secrets_until_bound_again(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, is_polled=True) as ci:
        run = await ci.run_of(await ci.push())
        assert (await ci.given(), await suspended(ci)) == (VALUE, [])
        ci.forge.repositories[PATH].id += 100
        await ci.push()
        with pytest.raises(PistageError, match="another repository is at this address"):
            await ci.look()
        assert len((await ci.api.call("GET", "/api/v1/runs"))[1]["items"]) == 1
        assert await suspended(ci) == ["another repository has the same address"]
        assert "another repository has the address" in await retry(ci, run["id"])
        assert (await ci.api.call("PUT", route_of(PATH), json=AT_FORGE))[0] == 409

        _, added = await ci.api.call("PUT", route_of(PATH), json=AT_FORGE | {"move": True})
        assert "a different repository" in added["warnings"][-1]
        async with ci.api.master.context.replica.reader.single() as snapshot:
            ci.id = await snapshot.value("SELECT id FROM repository")
        assert await suspended(ci) == ["the repository was removed and added again"]
        assert "removed and added again" in await ci.deploy()
        await ci.set_secret(**RULE)
        assert (await ci.deploy(), await suspended(ci)) == (VALUE, [])


async def test_missing_provider_id_is_filled_in_at_the_next_poll(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, is_polled=True) as ci:
        async with ci.api.master.context.replica.reader.single() as snapshot:
            known = await repository_queries.named(snapshot, "default", PATH)
        about = {"id": "", "project": "default", "owner": "cluster", "name": PATH, "repository": known.settings}
        await propose(ci.api, c.PutRepository(**about, is_move=True))  # clears the provider's ID
        assert await ci.deploy() == VALUE
        assert (await ci.shown())["forge_id"] == known.forge_id == str(ci.forge.repositories[PATH].id)


@pytest.mark.parametrize("is_other", [False, True])
async def test_secrets_need_a_signed_delivery_during_an_api_outage(tmp_path: Path, is_other: bool) -> None:
    async def given_in_outage() -> str:
        await ci.push()
        with pytest.raises(PistageError, match="503"):
            await ci.look()
        return await ci.given()

    async with some_deploys(tmp_path) as ci:
        ci.forge.interfere = down
        assert await given_in_outage() == VALUE
        ci.forge.delivers = False
        assert "has not confirmed" in await given_in_outage()
        ci.forge.repositories[PATH].id += is_other
        ci.forge.interfere = None
        await asyncio.gather(ci.look(), return_exceptions=True)
        ci.forge.repositories[PATH].id -= is_other
        assert (await ci.deploy() == VALUE) is not is_other
        assert (
            await suspended(ci)
            == ["commits from another repository at the same URL were accepted as its own"] * is_other
        )


@pytest.mark.parametrize("kind", [FakeGitHub, FakeGitLab])
@pytest.mark.parametrize("is_polled", [False, True])
async def test_recreated_branch_gets_no_secrets_until_an_admin_renews_them(
    tmp_path: Path, kind: type[FakeForge], is_polled: bool
) -> None:
    async with some_deploys(tmp_path, kind, is_polled=is_polled) as ci:
        rule = {"repositories": [PATH], "branches": ["live"]}
        await ci.set_secret(**rule)
        assert await ci.deploy("live") == VALUE
        await ci.forge.delete_branch(PATH, "live")
        foreign = await ci.run_of(await ci.push("live"))
        refusal = json.loads(await ci.given())
        assert "is suspended, since branch live was deleted or renamed" in refusal["detail"]
        assert refusal["remedy"] == {"code": "renew_suspended", "repository": PATH, "branch": "live", "secret": "key"}
        [row] = (await ci.api.call("GET", "/api/v1/audit?action=secrets.suspend"))[1]["items"]
        assert row["details"]["reason"] == "branch live was deleted or renamed"

        await ci.set_secret(await a_user(ci.api, "eve", default="editor"), value=VALUE, **rule)
        await ci.set_secret(value=VALUE)
        assert await suspended(ci) == ["branch live was deleted or renamed"]
        await ci.set_secret(repositories=[PATH])
        assert (await ci.deploy("live"), await suspended(ci)) == (VALUE, [])
        rows = (await ci.api.call("GET", "/api/v1/audit?action=secrets.set"))[1]["items"]
        assert sum(f"after.suspension {ci.id} live.renewed_at" in row["details"] for row in rows) == 1
        assert "older than its renewal" in await retry(ci, foreign["id"])


async def test_branch_with_a_pull_request_keeps_its_secrets_during_a_provider_outage(tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci:
        await ci.set_secret(branches=["topic"])
        await ci.run_of((await ci.forge.open_pull_request(PATH, "topic"))[1])
        assert await ci.given() == VALUE
        ci.forge.interfere = down
        await ci.push("topic")
        with pytest.raises(PistageError, match="503"):
            await ci.look()
        assert await ci.given() == VALUE


async def test_missed_branch_deletion_is_detected_before_the_next_run(tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci:
        await ci.set_secret(branches=["live"])
        assert await ci.deploy("live") == VALUE
        await ci.look()  # reads the push history once more
        ci.forge.delivers = False
        await ci.forge.delete_branch(PATH, "live")
        ci.forge.delivers = True
        await ci.push("live")
        assert "is suspended" in await ci.given()


async def test_secret_bound_to_a_branch_pattern_is_not_suspended_by_a_branch_deletion(tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci:
        await ci.set_secret(branches=["main", "release/*"])
        assert await ci.deploy("release/1") == VALUE
        await ci.forge.delete_branch(PATH, "release/1")
        assert ([await ci.deploy(one) for one in ("release/1", "main")], await suspended(ci)) == ([VALUE] * 2, [])


@pytest.mark.parametrize("is_known", [False, True])
async def test_secrets_are_suspended_if_the_default_branch_changes_to_an_unknown_branch(
    tmp_path: Path, is_known: bool
) -> None:
    async with some_deploys(tmp_path, is_polled=True) as ci:
        await ci.push("trunk")
        if is_known:
            await ci.look()
        await asyncio.to_thread(ci.forge.repositories[PATH].tree.git, "symbolic-ref", "HEAD", "refs/heads/trunk")
        await ci.look()
        assert await suspended(ci) == ([] if is_known else ["branch main was deleted or renamed"])


async def test_recreated_branch_gets_no_identity_token_until_an_admin_renews_it(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=TOKEN) as ci:
        await ci.set_secret(branches=["live"])
        await ci.run_of(await ci.push("live"))
        await ci.forge.delete_branch(PATH, "live")
        await ci.look()
        assert (await ci.given()).startswith(JWT), "the run of the original branch keeps its token"
        assert (await ci.shown())["suspended_branches"] == []

        foreign = await ci.run_of(await ci.push("live"))
        assert f"pistage repo renew {PATH} --branch live" in await ci.given()
        assert "the identity of branch live in shop/prices is suspended" in await ci.deploy("live")
        assert [one["branch"] for one in (await ci.shown())["suspended_branches"]] == ["live"]
        assert (await ci.deploy()).startswith(JWT)

        editor = await a_user(ci.api, "eve", default="editor")
        assert (await editor.call("POST", route_of(PATH) + "/renew", json={"branch": "live"}))[0] == 403
        assert [await renew(ci, one) for one in ("", "main", "live", "live")] == [404, 404, 200, 404]
        assert (await ci.deploy("live")).startswith(JWT)
        assert "older than its renewal" in await retry(ci, foreign["id"])
        rows = (await ci.api.call("GET", "/api/v1/audit?action=repositories.renew"))[1]["items"]
        assert any(f"after.suspension {ci.id} live.renewed_at" in row["details"] for row in rows)


async def test_only_repeating_a_binding_renews_its_branch(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=TOKEN) as ci:
        await ci.set_secret(branches=["live"])
        assert (await ci.deploy("live")).startswith(JWT)
        await ci.forge.delete_branch(PATH, "live")
        await ci.set_secret(branches=["trunk"])
        assert "is suspended" in await ci.deploy("live")
        await ci.set_secret(branches=["live"])
        assert await suspended(ci) == ["branch live was deleted or renamed"]
        await ci.set_secret(repositories=[PATH])
        assert (await ci.deploy("live")).startswith(JWT)


@pytest.mark.parametrize("kind", [FakeGitHub, FakeGitLab])
async def test_with_older_masters_a_polled_move_is_unconfirmed_until_the_history_explains_it(
    tmp_path: Path, kind: type[FakeForge], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "NEWEST", 6)
    monkeypatch.setattr(suspended_branches, "MOVE_WAIT_MS", 3_600_000)
    async with some_deploys(tmp_path, kind, is_polled=True) as ci:
        history = ci.forge.repositories[PATH].history
        await ci.set_secret(branches=["live"])
        await ci.run_of(await ci.push("live"))
        ci.forge.interfere = silent
        await ci.run_of(await ci.push("live"))
        assert await ci.given() == VALUE, "the earlier run is not affected"
        assert "is unconfirmed, since the Git provider reports no push that moved branch live" in await ci.given()

        missing, ci.forge.interfere = history.pop(), None
        monkeypatch.setattr(suspended_branches, "MOVE_WAIT_MS", -3_600_000)
        assert "is suspended" in await ci.deploy("live"), "a later push does not explain it"
        assert len(await suspended(ci)) == 1
        history.insert(-1, missing)
        assert (await ci.deploy("live"), await suspended(ci)) == (VALUE, [])


async def test_admin_can_renew_a_move_that_is_never_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "NEWEST", 6)
    async with some_deploys(tmp_path, is_polled=True) as ci:
        await add_live(ci)
        ci.forge.interfere = silent
        run = await ci.run_of(await ci.push("live"))
        assert "reports no push" in await ci.given()
        async with Client([ci.api.url], fakes.TOKEN) as client:
            await client.renew_branch(PATH, "live")
        assert await retry(ci, run["id"]) == VALUE


async def test_branch_needs_no_history(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, FakeGitLab, is_polled=True) as ci:
        ci.forge.interfere = silent  # GitLab names no ref in the event of a push to more than three
        await add_live(ci)
        assert (await ci.deploy("live"), await suspended(ci)) == (VALUE, [])


async def test_former_default_branch_gets_no_identity_token(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=TOKEN, is_polled=True) as ci:
        await ci.set_secret(branches=["other"])
        ci.forge.interfere = silent
        tree = ci.forge.repositories[PATH].tree
        await asyncio.to_thread(tree.git, "branch", "trunk", "main")
        await asyncio.to_thread(tree.git, "symbolic-ref", "HEAD", "refs/heads/trunk")
        await ci.look()
        assert names_in(await ci.given()) == ("trunk",) * 3
        assert "the identity of branch main in shop/prices is suspended" in await ci.deploy()


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_suspended_feature_branch_gets_a_token_without_its_exact_name(tmp_path: Path, is_deleted: bool) -> None:
    async with some_deploys(tmp_path, text=TOKEN, is_polled=True) as ci:
        await ci.forge.protect(PATH, "bot/update")
        assert names_in(await ci.deploy("bot/update")) == ("bot/update",) * 3
        if is_deleted:
            await ci.forge.delete_branch(PATH, "bot/update")
        else:
            ci.forge.repositories[PATH].protected.clear()
        assert names_in(await ci.deploy("bot/update")) == ("bot/update:suspended",) * 3
        assert await renew(ci, "bot/update") == 200
        assert names_in(await retry(ci, (await ci.api.call("GET", "/api/v1/runs"))[1]["items"][0]["id"])) == (
            ("bot/update",) * 3
        )


@pytest.mark.parametrize(("kind", "pattern"), [(FakeGitHub, "release/1"), (FakeGitLab, "release/*")])
async def test_branch_that_was_protected_has_its_secret_only_while_it_is(
    tmp_path: Path, kind: type[FakeForge], pattern: str
) -> None:
    async with some_deploys(tmp_path, kind, is_polled=True) as ci:
        await ci.forge.protect(PATH, "release/1")
        await ci.set_secret(branches=[pattern])
        reviewed = await ci.run_of(await ci.push("release/1"))
        assert await ci.given() == VALUE
        ci.forge.repositories[PATH].protected.clear()
        await ci.look()
        assert "lost its protection" in await retry(ci, reviewed["id"])
        await ci.set_secret(value=VALUE, repositories=[PATH])
        foreign = await ci.run_of(await ci.push("release/1"))
        assert f"repo renew {PATH} --branch release/1" in await ci.given()

        await ci.forge.protect(PATH, "release/1")
        assert await ci.deploy("release/1") == await retry(ci, reviewed["id"]) == VALUE
        assert "older than its renewal" in await retry(ci, foreign["id"])
        ci.forge.repositories[PATH].protected.clear()
        await ci.look()
        assert (await renew(ci, "release/1"), await ci.deploy("release/1")) == (200, VALUE)


async def test_new_commit_of_a_protected_branch_waits_for_the_providers_answer(tmp_path: Path) -> None:
    async def hidden(request: web.Request) -> web.Response | None:
        return web.json_response({}) if "/branches/" in request.path else None

    async with some_deploys(tmp_path, is_polled=True) as ci:
        await ci.forge.protect(PATH, "main")
        await ci.run_of(await ci.push())
        ci.forge.interfere = hidden
        commit = await ci.push()
        with pytest.raises(PistageError, match="whether a branch is protected"):
            await ci.look()
        assert await ci.given() == VALUE, "the earlier run is not affected"
        assert "is unconfirmed" in await ci.given()
        ci.forge.interfere = None
        assert await retry(ci, (await ci.run_of(commit))["id"]) == VALUE


async def test_rules_and_doctor_warn_of_an_unprotected_branch(tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci:
        for is_protected in (False, True):
            answers = [
                await ci.set_secret(**RULE),
                await ci.api.call("PUT", "/api/v1/environments/production", json=RULE),
                await ci.api.call("PUT", route_of(PATH), json=AT_FORGE | {"token_branches": ["m*"]}),
                await ci.api.call("GET", "/api/v1/strictness"),
            ]
            assert ["whoever can push" in str(one) for one in answers] == [not is_protected] * 4
            await ci.forge.protect(PATH, "main")


async def test_a_commit_between_two_losses_of_protection_keeps_its_rights(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, is_polled=True) as ci:
        await ci.forge.protect(PATH, "main")
        runs = []
        for _ in range(2):
            runs.append(await ci.run_of(await ci.push()))
            assert (await ci.given(), await ci.deploy()) == (VALUE, VALUE)
            ci.forge.repositories[PATH].protected.clear()
            await ci.look()
            await ci.forge.protect(PATH, "main")
            await ci.look()
        assert await retry(ci, runs[1]["id"]) == VALUE


async def test_a_renewal_during_an_outage_does_not_accept_a_loss_of_protection(tmp_path: Path) -> None:
    async def hidden(request: web.Request) -> web.Response | None:
        return web.json_response({}) if "/branches/" in request.path else None

    async with some_deploys(tmp_path, is_polled=True) as ci:
        await ci.forge.protect(PATH, "main")
        await ci.deploy()
        ci.forge.interfere = hidden
        ci.forge.repositories[PATH].protected.clear()
        await ci.push()
        with suppress(PistageError):
            await ci.look()
        assert await ci.given() != VALUE
        await renew(ci, "main")
        ci.forge.interfere = None
        assert "lost its protection" in await ci.deploy()


async def test_history_is_read_again_after_tasks_stop_waiting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "NEWEST", 6)
    for module in (suspended_branches, push_attribution):
        monkeypatch.setattr(module, "MOVE_WAIT_MS", -3_600_000)
    async with some_deploys(tmp_path, is_polled=True) as ci:
        await add_live(ci)
        ci.forge.interfere = silent
        assert "is suspended" in await ci.deploy("live")
        await ci.look()
        ci.forge.interfere = None
        await ci.look()
        assert await suspended(ci) == []
