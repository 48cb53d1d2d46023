"""Tests that only an admitted deployment gets the secrets and the token subject of its environment."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import jwt
import pytest
from aiohttp import web

from pistage.core.commands import versions
from pistage.core.repositories.environments import EnvironmentRule
from pistage.errors import PistageError
from pistage.master.secrets import environment_grants, suspended_branches
from pistage.master.secrets.attempt_secrets import refuse_unless_for_task, refuse_unless_grantable
from pistage.master.secrets.environment_grants import DeploymentTarget, load_target
from pistage.value import replace
from tests.support.chaos.cluster import until
from tests.support.forges.deploys import FILE, PATH, RULE, VALUE, Deploys, some_deploys
from tests.support.master.fakes import Api
from tests.support.master.repositories import a_repository
from tests.support.master.users import a_user

HEAD = "on: push\nimage: busybox\ncheckout: false\ntasks:\n  ship:\n    run: x\n    retry: 0\n"
KEY, TOKEN = "    secrets: {KEY: key}\n", "    id_tokens: {T: {audience: cloud}}\n"
STAGING = "    deploys: staging\n"
DEPLOYS, APPROVE = "    deploys: production\n", "    approve: true\n"


async def set_rule(ci: Deploys, name: str = "production", **body: Any) -> None:
    status, answer = await ci.api.call("PUT", f"/api/v1/environments/{name}", json=RULE | body)
    assert status in {200, 201}, answer


@asynccontextmanager
async def a_production(directory: Path, task: str) -> AsyncIterator[Deploys]:
    """Start a master whose secret is bound only to `production`, which allows `main`."""
    async with some_deploys(directory, text=HEAD + task) as ci:
        await set_rule(ci)
        shown = await ci.set_secret(environments=["production"], repositories=[], branches=[])
        assert shown["environments"] == ["production"]
        yield ci


async def run_with(ci: Deploys, task: str) -> str:
    await ci.run_of(await ci.push(files={FILE: HEAD + task}))
    return await ci.given()


async def waits_in(ci: Deploys, run: dict[str, Any], state: str) -> None:
    async def is_there() -> bool:
        async with ci.api.master.context.replica.reader.single() as snapshot:
            return bool(await snapshot.value("SELECT state FROM deployment WHERE run_id = ?", (run["id"],)) == state)

    await until(is_there, 120)


async def early_refusal(ci: Deploys, run: dict[str, Any]) -> str:
    async with ci.api.master.context.replica.reader.snapshot() as snapshot:
        try:
            await refuse_unless_grantable(snapshot, run["id"], 0)
        except PistageError as refusal:
            return refusal.message
    return ""


def claims_in(token: str) -> tuple[str, str]:
    claims = jwt.decode(token, options={"verify_signature": False})
    return claims["sub"], claims["environment"]


async def test_only_a_deployment_to_the_environment_gets_its_secret(tmp_path: Path) -> None:
    async with a_production(tmp_path, KEY + DEPLOYS) as ci:
        assert (await ci.api.call("PUT", "/api/v1/projects/default", json={"is_strict": True}))[0] == 200
        assert await ci.deploy() == VALUE
        assert await run_with(ci, KEY + DEPLOYS + "    matrix: {zone: [a]}\n") == VALUE
        assert "only for tasks that deploy to production, and this task does not" in await run_with(ci, KEY)
        submitted = await ci.api.submit("name: CI\nimage: busybox\nrun: x\nsecrets: {KEY: key}\n")
        assert "so the task 'main' will fail" in submitted["warnings"][0]["message"]
        assert "this task does not" in await ci.given()


@pytest.mark.parametrize("use", [KEY, TOKEN])
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"branches": ["live"]}, "which is for branch live of shop/prices, and this run is for branch main"),
        ({"approved_by": ["ops"]}, "requires approval by ops, excluding users who started the run, and this task has"),
    ],
)
async def test_current_rule_applies_after_the_lock_was_taken(
    tmp_path: Path, use: str, change: dict[str, Any], expected: str
) -> None:
    async with a_production(tmp_path, use + DEPLOYS) as ci:
        await waits_in(ci, await ci.run_of(await ci.push()), "running")
        await set_rule(ci, **change)
        assert expected in await ci.given()


@pytest.mark.parametrize("approve", [APPROVE, ""])
async def test_approval_must_be_by_a_current_approver(tmp_path: Path, approve: str) -> None:
    async with a_production(tmp_path, KEY + DEPLOYS + approve) as ci:
        await ci.set_secret(approved_by=["ops"])
        ops = await a_user(ci.api, "ops", default="runner")
        await set_rule(ci, approved_by=["ops"])
        for approvers, expected in ((["ops"], VALUE), (["role:admin"], "and ops gave it")):
            run = await ci.run_of(await ci.push())
            await waits_in(ci, run, "asking")
            assert await early_refusal(ci, run) == "", "the approval and the lock are still to come"
            async with ci.api.master.context.replica.reader.snapshot() as snapshot:
                secret = await ci.api.master.context.secrets.read(snapshot, "default", "key")
                with pytest.raises(PistageError, match="does not hold its lock"):  # so no result is reused either
                    await refuse_unless_for_task(snapshot, run["id"], 0, {"key": secret.rule})
            assert (await ops.call("POST", f"/api/v1/runs/{run['id']}/approve", json={"task": "ship"}))[0] == 200
            await waits_in(ci, run, "running")
            await set_rule(ci, approved_by=approvers)
            assert expected in await ci.given()


async def test_recreated_environment_does_not_inherit_the_secret(tmp_path: Path) -> None:
    async with a_production(tmp_path, KEY + DEPLOYS + APPROVE) as ci:
        assert (await ci.api.call("DELETE", "/api/v1/environments/production"))[0] == 204
        await set_rule(ci)
        run = await ci.run_of(await ci.push())
        assert "or was removed and created again" in await early_refusal(ci, run)
        editor = await a_user(ci.api, "eve", default="editor")
        assert (await editor.call("PUT", "/api/v1/secrets/key", json={"environments": ["production"]}))[0] == 403
        await ci.set_secret(environments=["production"])
        assert await early_refusal(ci, run) == ""


async def test_binding_needs_one_environment_with_a_rule(tmp_path: Path) -> None:
    async def refusal(**body: Any) -> str:
        status, answer = await ci.api.call("PUT", "/api/v1/secrets/key", json=body)
        assert status in {400, 409, 422}, answer
        return str(answer)

    async with a_production(tmp_path, KEY + DEPLOYS + APPROVE) as ci:
        assert "pistage environment set staging --repo" in await refusal(environments=["production", "staging"])
        await set_rule(ci, "staging", repositories=[], branches=[])
        assert "has no rule" in await refusal(environments=["production", "staging"])
        await a_repository(ci.api, "shop/other")
        await set_rule(ci, repositories=["shop/other"])
        assert "several repositories have an environment" in await refusal(environments=["production"])
        assert "would lose it" in await refusal(environments=["production"], repositories=["shop/other"])
        await ci.set_secret(environments=[])
        await ci.set_secret(environments=["production"], repositories=["shop/other"])
        await ci.set_secret(repositories=[])
        assert "it belongs to another repository" in await early_refusal(ci, await ci.run_of(await ci.push()))
        rows = (await ci.api.call("GET", "/api/v1/audit?action=secrets.set"))[1]["items"]
        assert any(row["details"].get("after.environments") == "production" for row in rows)


async def test_suspended_branch_does_not_satisfy_the_rule(tmp_path: Path) -> None:
    async with a_production(tmp_path, DEPLOYS + APPROVE) as ci:
        await set_rule(ci, branches=["live"])
        first = await ci.run_of(await ci.push("live"))
        await ci.forge.delete_branch(PATH, "live")
        await ci.look()
        second = await ci.run_of(await ci.push("live"))
        assert await early_refusal(ci, first) == ""
        assert "to the environment 'production' is suspended, since branch live" in await early_refusal(ci, second)


async def test_deployment_waits_for_as_long_as_the_provider_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def down(_: web.Request) -> web.Response:
        return web.Response(status=503)

    monkeypatch.setattr(suspended_branches, "MOVE_WAIT_MS", -3_600_000)
    async with a_production(tmp_path, DEPLOYS + APPROVE) as ci:
        await ci.forge.protect(PATH, "live")
        await set_rule(ci, branches=["live"])
        await ci.run_of(await ci.push("live"))
        ci.forge.interfere, ci.forge.delivers = down, False
        commit = await ci.push("live")
        with pytest.raises(PistageError, match="503"):
            await ci.look()
        [run] = (await ci.api.call("GET", f"/api/v1/runs?commit={commit}"))[1]["items"]
        assert "is unconfirmed" in await early_refusal(ci, run)


async def test_only_a_deployment_gets_the_subject_of_its_environment(tmp_path: Path) -> None:
    async with a_production(tmp_path, TOKEN + DEPLOYS) as ci:
        of_branch = (f"project:default:repository:{PATH}:ref:refs/heads/main", "")
        own = f"project:default:repository:{PATH}:environment:production"
        assert claims_in(await ci.deploy()) == (own, "production")
        assert claims_in(await run_with(ci, TOKEN)) == of_branch
        assert claims_in(await run_with(ci, TOKEN + "    deploys: staging\n")) == of_branch


async def test_environment_of_an_earlier_release_keeps_the_subject_of_the_branch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def as_released(snapshot: Any, task: Any) -> DeploymentTarget:
        target = await load_target(snapshot, task)
        return replace(target, rule=replace(target.rule, owns_subject=False))

    monkeypatch.setattr(environment_grants, "load_target", as_released)
    async with a_production(tmp_path, TOKEN + DEPLOYS) as ci:
        assert claims_in(await ci.deploy()) == (f"project:default:repository:{PATH}:ref:refs/heads/main", "production")


def test_subject_of_a_shared_environment_cannot_imitate_another() -> None:
    target = DeploymentTarget(name="a:b%3A", scope="", identity="", rule=EnvironmentRule(), has_lock=True)
    assert target.subject("shop") == "project:shop:environment:a%3Ab%253A"


async def status_of(api: Api, method: str, query: str = "", **body: Any) -> int:
    return (await api.call(method, f"/api/v1/secrets/key{query}", **({"json": body} if body else {})))[0]


async def listed(ci: Deploys) -> list[Any]:
    items, cursor = [], ""
    while cursor is not None:
        page = (await ci.api.call("GET", f"/api/v1/secrets?limit=1&cursor={quote(cursor)}"))[1]
        items, cursor = items + page["items"], page["next"]
    return items


async def add_staging(ci: Deploys, **rule: Any) -> Any:
    await set_rule(ci, "staging")
    return await ci.set_secret(value="of staging", environments=["staging"], **rule)


async def test_each_environment_gets_its_own_value(tmp_path: Path) -> None:
    async with a_production(tmp_path, DEPLOYS + KEY) as ci:
        await add_staging(ci)
        assert [(one["name"], *one["environments"]) for one in await listed(ci)] == [
            ("key", "production"),
            ("key", "staging"),
        ]
        assert (await ci.api.call("POST", "/api/v1/secrets/rotate", json={}))[0] == 200
        assert await ci.deploy() == VALUE
        assert await run_with(ci, KEY + STAGING + "    matrix: {zone: [a]}\n") == "of staging"
        assert "deploy to production or staging, and this task does not" in await run_with(ci, KEY)
        assert await status_of(ci.api, "DELETE", "?environment=production") == 204
        assert "deploy to staging, and this task does not" in await ci.deploy()
        assert (await ci.set_secret(value="rotated"))["environments"] == ["staging"]
        assert await run_with(ci, KEY + STAGING) == "rotated"
        assert "key#" not in str(await ci.api.call("GET", "/api/v1/audit"))


async def test_a_change_must_select_one_of_several_values(tmp_path: Path) -> None:
    async with a_production(tmp_path, DEPLOYS + KEY) as ci:
        own = "?environment_id=" + quote((await add_staging(ci, agents=["ssd"]))["environment_ids"][0])
        await set_rule(ci, "qa")
        editor, before = await a_user(ci.api, "eve", default="editor"), await listed(ci)
        assert await status_of(ci.api, "PUT", value="x") == await status_of(ci.api, "GET") == 409
        for query in ("", own):
            for names in ([], ["staging", "production"]):
                assert await status_of(ci.api, "PUT", query, environments=names) == 409
            assert await status_of(editor, "DELETE", query) == 403
        for query in ("?environment=qa", "?environment=", f"?repository={PATH}", "?environment_id=x"):
            assert await status_of(ci.api, "DELETE", query) == 404
        assert await status_of(ci.api, "PUT", environments=["qa"]) == 404
        assert await status_of(editor, "PUT", value="x", environments=["qa"]) == 403
        assert await listed(ci) == before
        assert await status_of(editor, "PUT", own, value="x") == 200
        rotated = await ci.set_secret(editor, value="y", environments=["staging"])
        assert (rotated["agents"], rotated["version"], await listed(ci)) == (["ssd"], 3, [before[0], rotated])
        assert (await status_of(ci.api, "DELETE"), await listed(ci)) == (204, [])


async def test_narrowing_leaves_no_broader_copy(tmp_path: Path) -> None:
    async with some_deploys(tmp_path) as ci:
        narrowed = await add_staging(ci)
        assert (await listed(ci), narrowed["branches"]) == ([narrowed], ["main"])
        await set_rule(ci)
        await ci.set_secret(value="shared", environments=["production", "staging"])
        assert await status_of(ci.api, "PUT", value="x", environments=["staging"]) == 409
        assert await status_of(ci.api, "DELETE", "?environment=staging") == 409
        await ci.set_secret(environments=["production"])
        await add_staging(ci)
        assert await run_with(ci, KEY + DEPLOYS) == "shared"


async def test_values_follow_the_identity_of_their_environment(tmp_path: Path) -> None:
    async with a_production(tmp_path, DEPLOYS + KEY) as ci:
        await add_staging(ci)
        await a_repository(ci.api, "shop/other")
        await set_rule(ci, repositories=["shop/other"])
        await ci.set_secret(value="other", environments=["production"], repositories=["shop/other"])
        assert await ci.deploy() == VALUE
        assert await status_of(ci.api, "DELETE", "?environment=production") == 409
        assert await status_of(ci.api, "DELETE", "?environment=production&repository=shop/other") == 204
        assert (await ci.api.call("DELETE", "/api/v1/environments/staging"))[0] == 204
        await set_rule(ci, "staging")
        run = await ci.run_of(await ci.push(files={FILE: HEAD + KEY + STAGING + APPROVE}))
        assert "or was removed and created again" in await early_refusal(ci, run)
        await ci.set_secret(environments=["staging"])
        assert (await early_refusal(ci, run), len(await listed(ci))) == ("", 2)


async def test_an_approval_covers_the_value_of_its_own_environment(tmp_path: Path) -> None:
    async with a_production(tmp_path, KEY + STAGING + APPROVE) as ci:
        ops, eve = [await a_user(ci.api, name, default="admin") for name in ("ops", "eve")]
        await ci.set_secret(approved_by=["eve"])
        await add_staging(ci, approved_by=["ops"])
        for rotated, expected in (("production", "of staging"), ("staging", "set the secret 'key' after the approval")):
            await waits_in(ci, run := await ci.run_of(await ci.push()), "asking")
            for who, status in ((eve, 403), (ops, 200)):
                assert (await who.call("POST", f"/api/v1/runs/{run['id']}/approve", json={"task": "ship"}))[0] == status
            await waits_in(ci, run, "running")
            await ci.set_secret(value="rotated", environments=[rotated])
            assert expected in await ci.given()


async def test_a_second_value_needs_upgraded_masters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "SECRET_VALUES_SINCE", versions.NEWEST + 1)
    async with a_production(tmp_path, DEPLOYS + KEY) as ci:
        await set_rule(ci, "staging")
        assert await status_of(ci.api, "PUT", value="x", environments=["staging"]) == 409


async def test_moving_a_value_to_another_environment_is_refused(tmp_path: Path) -> None:
    async with a_production(tmp_path, DEPLOYS) as ci:
        await set_rule(ci, "staging")
        assert await status_of(ci.api, "PUT", environments=["staging"]) == 409
        assert await status_of(ci.api, "PUT", environments=["production", "staging"]) == 200
        assert await status_of(ci.api, "PUT", environments=["staging"]) == 200


async def test_another_repository_cannot_take_the_value_of_an_environment(tmp_path: Path) -> None:
    async with a_production(tmp_path, DEPLOYS) as ci:
        await a_repository(ci.api, "shop/other")
        assert await status_of(ci.api, "PUT", repositories=["shop/other"]) == 409
        assert await status_of(ci.api, "PUT", repositories=["shop/other"], value="another value") == 409
        assert await status_of(ci.api, "PUT", repositories=[PATH]) == 200


async def test_a_rollback_without_its_secret_is_refused_before_it_pauses_the_environment(tmp_path: Path) -> None:
    async with a_production(tmp_path, DEPLOYS + KEY) as ci:
        assert [await ci.deploy(), await ci.deploy()] == [VALUE, VALUE]
        assert await status_of(ci.api, "DELETE") == 204
        status, answer = await ci.api.call("POST", "/api/v1/environments/production/rollback")
        assert (status, "cannot deploy again" in answer["detail"]) == (409, True)
        assert (await ci.api.call("GET", "/api/v1/environments/production"))[1]["pauses"] == []


async def test_a_rollback_gets_its_secret_while_the_provider_is_down(tmp_path: Path) -> None:
    async def down(request: web.Request) -> web.Response | None:
        return web.Response(status=503) if "/repos/" in request.path else None

    async with a_production(tmp_path, DEPLOYS + KEY) as ci:
        await ci.forge.protect(PATH, "main")
        assert [await ci.deploy(), await ci.deploy()] == [VALUE, VALUE]
        ci.forge.interfere = down
        commit = await ci.push()
        with pytest.raises(PistageError):
            await ci.look()
        [run] = (await ci.api.call("GET", f"/api/v1/runs?commit={commit}"))[1]["items"]
        assert "has not confirmed" in await early_refusal(ci, run)
        assert (await ci.api.call("POST", "/api/v1/environments/production/rollback"))[0] == 201
        assert await ci.given() == VALUE


async def test_risks_name_the_secret_of_a_second_value(tmp_path: Path) -> None:
    async with a_production(tmp_path, DEPLOYS) as ci:
        await set_rule(ci, "staging")
        await ci.set_secret(value="of-staging", environments=["staging"], approved_by=["role:admin"])
        _, shown = await ci.api.call("GET", "/api/v1/strictness")
        assert {one["name"] for one in shown["items"] if one["kind"] == "secret"} == {"key"}
