"""Tests that a PUT request with `If-None-Match: *` creates its resource, and never replaces one."""

import asyncio

import pytest

from pistage.master.consensus.replica import Replica
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.master.fakes import a_master

CREATE = {"If-None-Match": "*"}
PIPELINE = "name: thing\nimage: busybox\nrun: echo {}\n"
#: For each collection, two different bodies.
BODIES = {
    "actions": [{"data": PIPELINE.format(n)} for n in (1, 2)],
    "members": [{"json": {"role": role}} for role in ("admin", "viewer")],
    "notices": [{"json": {"url": "https://chat.example/a", "on": [on]}} for on in ("failed", "succeeded")],
    "projects": [{"json": {"is_strict": flag}} for flag in (True, False)],
    "queues": [{"json": {"limit": n}} for n in (1, 2)],
    "retention": [{"json": {"runs_max": n}} for n in (1, 2)],
    "schedules": [{"json": {"definition": PIPELINE.format(1), "schedule": {"cron": f"{n} 3 1 1 *"}}} for n in (1, 2)],
    "webhooks": [{"json": {"definition": PIPELINE.format(1), "events": [on]}} for on in ("push", "release")],
}


async def items_of(api, collection):
    return (await api.call("GET", f"/api/v1/{collection}"))[1]["items"]


@pytest.mark.parametrize("collection", BODIES)
async def test_adding_never_replaces_until_the_name_is_free_again(tmp_path, collection):
    first, second = BODIES[collection]
    path = f"/api/v1/{collection}/thing"
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/users/thing", json={})
        keyed = CREATE | {"Idempotency-Key": "first"}
        for _ in range(2):  # the answer to the first request was lost
            status, answer = await api.call("PUT", path, headers=keyed, **first)
            assert status in {200, 201}, answer
        before = await items_of(api, collection)

        for headers in (CREATE, keyed, *[CREATE | {"Idempotency-Key": "second"}] * 2):
            status, refusal = await api.call("PUT", path, headers=headers, **second)
            assert (status, refusal["code"]) == (409, "conflict")
            assert "'thing' already exists, and was not changed" in refusal["detail"]
            assert refusal["hint"] == "choose another name, or change or remove the existing one"
        assert await items_of(api, collection) == before

        assert (await api.call("PUT", path, **second))[0] in {200, 201}
        assert await items_of(api, collection) != before
        assert (await api.call("DELETE", path))[0] in {200, 204}
        assert (await api.call("PUT", path, headers=CREATE, **first))[0] in {200, 201}


async def test_rule_of_an_environment_is_added_once_for_each_repository(tmp_path):
    path = "/api/v1/environments/production"
    async with a_forge(FakeGitHub, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:
        for name in ("shop/prices", "shop/web"):
            await forge.add_repository(name)
            await add_repository(api, name)
            rule = {"repositories": [name], "approved_by": ["role:admin"]}
            assert (await api.call("PUT", path, headers=CREATE, json=rule))[0] == 200
        before = await items_of(api, "environments")
        for names in (["shop/web"], ["shop/prices", "shop/web"]):
            assert (await api.call("PUT", path, headers=CREATE, json={"repositories": names}))[0] == 409
        assert await items_of(api, "environments") == before


async def test_one_of_many_simultaneous_requests_creates(tmp_path):
    async with a_master(tmp_path) as api:
        sent = [api.call("PUT", "/api/v1/queues/gpu", headers=CREATE, json={"limit": n}) for n in range(1, 9)]
        created = [answer["limit"] for status, answer in await asyncio.gather(*sent) if status == 200]
        assert [queue["limit"] for queue in await items_of(api, "queues")] == created


async def test_name_of_another_project_is_free(tmp_path):
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/projects/shop")
        for project in ("default", "shop"):
            path = f"/api/v1/retention/CI?project={project}"
            assert (await api.call("PUT", path, headers=CREATE, json={"runs_max": 1}))[0] == 200


async def test_default_project_cannot_be_added(tmp_path):
    async with a_master(tmp_path) as api:
        assert (await api.call("PUT", "/api/v1/projects/default", headers=CREATE, json={"is_public": True}))[0] == 409


async def test_other_condition_is_refused(tmp_path):
    async with a_master(tmp_path) as api:
        status, refusal = await api.call("PUT", "/api/v1/queues/gpu", headers={"If-None-Match": '"1"'}, json={})
        assert (status, refusal["code"]) == (400, "usage")
        assert await items_of(api, "queues") == []


async def test_condition_is_not_dropped_while_an_older_master_is_in_the_cluster(tmp_path, monkeypatch):
    async with a_master(tmp_path) as api:
        monkeypatch.setattr(Replica, "command_version", 7)
        status, refusal = await api.call("PUT", "/api/v1/queues/gpu", headers=CREATE, json={})
        assert (status, refusal["hint"]) == (503, "upgrade the others first")
        assert (await api.call("PUT", "/api/v1/queues/gpu", json={}))[0] == 200
