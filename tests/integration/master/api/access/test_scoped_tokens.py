"""API tokens with a scope, for Prometheus and autoscalers, at real masters."""

import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.master.api.routes import declared_routes
from pistage.master.consensus.replica import Replica
from pistage.master.web.permissions import OPEN
from tests.support.cases import assert_none
from tests.support.master.backup.clusters import back_up, restore
from tests.support.master.fakes import Api, a_master
from tests.support.master.join_tokens import INVITATIONS, a_line, join
from tests.support.master.users import UserApi, a_project, a_scoped_token, a_token, a_user

TOKENS = "/api/v1/tokens"
ALLOWED = {
    "metrics": {"GET /metrics"},
    "autoscaler": {"GET /api/v1/demand", "GET /api/v1/agents", f"POST {INVITATIONS}"},
}
POOL = {"agent_labels": {"pool": "burst"}, "agent_projects": ["shop"]}
MACHINE = {"labels": {"pool": "burst"}, "projects": ["shop"], "is_once": True}


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path) as api:
        await a_project(api, "shop")
        yield api


async def status_of(api: Api, path: str) -> int:
    return (await api.call("GET", path))[0]


@pytest.mark.parametrize("scope", ALLOWED)
async def test_scoped_token_is_rejected_by_every_other_route(api: Api, scope: str) -> None:
    await a_project(api, "default", is_public=True)
    scoped, admitted = await a_scoped_token(api, scope), set()
    for route in declared_routes():
        if route.permission not in OPEN:
            status, _ = await scoped.call(route.method, re.sub(r"{\w+}", "x", route.template), json={"is_once": True})
            if status not in {401, 403}:
                admitted.add(f"{route.method} {route.template}")
    assert admitted == ALLOWED[scope]
    assert await status_of(scoped, "/api/v1/agents?tasks=1") == 403
    assert (await scoped.call("POST", "/api/v1/session", json={"token": scoped.token}))[0] == 401


async def test_autoscaler_can_only_add_one_task_agents_to_its_pool(api: Api) -> None:
    scaler = await a_scoped_token(api, "autoscaler", **POOL)
    wider: list[dict[str, Any]] = [
        *({"labels": labels} for labels in ({}, {"pool": "prod"}, {"pool": "burst", "zone": "prod"})),
        *({"projects": projects} for projects in ([], ["default"], ["shop", "default"])),
        *({"is_once": False}, {"agents": 2}, {"age_s": 601}),
    ]
    assert_none([str(one) for one in wider if (await scaler.call("POST", INVITATIONS, json=MACHINE | one))[0] != 403])
    _, refusal = await scaler.call("POST", INVITATIONS, json={"is_once": True})
    assert "--label pool=burst --assign shop" in str(refusal)
    used, unused = await a_line(scaler, **MACHINE), await a_line(scaler, **MACHINE)
    assert await join(api, used, wire.new_id()) == 204
    await api.call("DELETE", f"{TOKENS}/{scaler.token_id}")
    assert await status_of(scaler, "/api/v1/agents") == 401
    assert await join(api, unused, wire.new_id()) == 401


async def test_scoped_token_expires_only_on_request_and_survives_a_restart(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        lasting, brief = await a_scoped_token(api, "metrics"), await a_scoped_token(api, "autoscaler", age_s=3600)
    async with a_master(tmp_path) as api:
        listed = {one["id"]: one for one in (await api.call("GET", TOKENS))[1]["items"]}
        assert (listed[lasting.token_id]["scope"], listed[lasting.token_id]["expires_at"]) == ("metrics", None)
        assert listed[brief.token_id]["expires_at"] is not None
        again = UserApi(api, lasting.token_id, lasting.token)
        assert (await status_of(again, "/metrics"), await status_of(again, "/api/v1/users")) == (200, 403)


async def test_restored_token_keeps_its_scope_and_its_pool(tmp_path: Path) -> None:
    async with a_master(tmp_path / "lost") as api:
        await a_project(api, "shop")
        made = await a_scoped_token(api, "metrics"), await a_scoped_token(api, "autoscaler", **POOL)
        backup = await back_up(api, tmp_path / "backups")
    restore(tmp_path / "restored", backup.path)
    async with a_master(tmp_path / "restored") as api:
        scraper, scaler = (UserApi(api, one.token_id, one.token) for one in made)
        assert [await status_of(one, "/metrics") for one in (scraper, scaler)] == [200, 403]
        assert [await status_of(one, "/api/v1/users") for one in (scraper, scaler)] == [403, 403]
        asked = (MACHINE, MACHINE | {"labels": {}}, MACHINE | {"projects": []})
        assert [(await scaler.call("POST", INVITATIONS, json=one))[0] for one in asked] == [201, 403, 403]


async def test_invalid_requests_for_a_scope_are_rejected(api: Api) -> None:
    await a_user(api, "root", is_operator=True)
    admin, narrowed = await a_user(api, "ada", shop="admin"), await a_token(api, "root", role="admin")
    cases: list[tuple[Api, dict[str, Any], int]] = [
        (admin, {"scope": "metrics"}, 403),
        (narrowed, {"scope": "metrics"}, 403),
        (api, {"user": "ada", "scope": "metrics"}, 422),
        (api, {"user": "root", "scope": "metrics", "role": "viewer"}, 422),
        (api, {"user": "root", "scope": "metrics", "project": "shop"}, 422),
        (api, {"user": "root", "scope": "metrics"} | POOL, 422),
        (api, {"user": "root"} | POOL, 422),
        (api, {"user": "root", "scope": "everything"}, 422),
        (api, {"user": "root", "scope": "autoscaler", "agent_projects": ["nowhere"]}, 404),
    ]
    assert [(await who.call("POST", TOKENS, json=body))[0] for who, body, _ in cases] == [one[2] for one in cases]


async def test_only_tokens_of_cluster_administrators_read_metrics(api: Api) -> None:
    scoped, viewer = await a_scoped_token(api, "metrics"), await a_token(api, "metrics", role="viewer")
    of_project, admin = await a_token(api, "metrics", project="shop"), await a_user(api, "ada", shop="admin")
    assert [await status_of(one, "/metrics") for one in (scoped, viewer, of_project, admin)] == [200, 200, 403, 403]
    await api.call("DELETE", "/api/v1/users/metrics/operator")
    assert [await status_of(one, "/metrics") for one in (scoped, viewer)] == [403, 403]


async def test_metrics_are_served_without_a_quorum(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    scraper, scaler = await a_scoped_token(api, "metrics"), await a_scoped_token(api, "autoscaler")
    monkeypatch.setattr(api.master.context.gate, "_is_cut_off", lambda: True)
    assert (await status_of(scraper, "/metrics"), await status_of(scaler, "/api/v1/agents")) == (200, 503)


async def test_no_scoped_token_is_created_while_a_master_is_older(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    root = await a_user(api, "root", is_operator=True)
    monkeypatch.setattr(Replica, "command_version", 5)
    status, refusal = await api.call("POST", TOKENS, json={"user": "root", "scope": "metrics"})
    assert status == 503
    assert "upgrade" in str(refusal)
    assert [one.id for one in api.master.context.directory.tokens.values()] == [root.token_id]


@pytest.mark.parametrize("lost", ["/api/v1/users/ada", "/api/v1/users/ada/operator"])
async def test_token_and_its_join_tokens_end_with_the_rights_of_its_creator(api: Api, lost: str) -> None:
    scaler = await a_scoped_token(await a_user(api, "ada", is_operator=True), "autoscaler", **POOL)
    unused = await a_line(scaler, **MACHINE)
    await api.call("DELETE", lost)
    assert (await status_of(scaler, "/api/v1/agents"), await join(api, unused, wire.new_id())) == (401, 401)


async def test_token_keeps_its_scope_when_its_creator_is_replaced(api: Api) -> None:
    leaver, heir = await a_user(api, "ada", is_operator=True), await a_user(api, "bob", is_operator=True)
    former = await a_scoped_token(leaver, "autoscaler", **POOL)
    status, answer = await heir.call("DELETE", "/api/v1/users/ada", params={"transfer_to": "bob"})
    assert status == 201, answer
    (renewed,) = (await api.call("GET", f"{TOKENS}?user=autoscaler"))[1]["items"]
    assert renewed["id"] != former.token_id
    assert renewed.items() >= ({"scope": "autoscaler", "expires_at": None} | POOL).items()


async def test_removing_a_project_revokes_its_autoscalers_token(api: Api) -> None:
    scaler = await a_scoped_token(api, "autoscaler", **POOL)
    assert (await api.call("DELETE", "/api/v1/projects/shop"))[0] == 409
    await api.call("DELETE", "/api/v1/projects/shop?purge=1")
    assert await status_of(scaler, "/api/v1/agents") == 401
