"""Tests of stored logins for pushes: secrets named push:HOST, which only builds that push to HOST get."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core.repositories.settings import ForkRule
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.secrets import REGISTRY_LOGIN_PATH, RegistryLogin, RegistryLoginRequest
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.master.approvals import decide, waiting
from tests.support.master.audit import rows_of
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.files.caches import swap_cache
from tests.support.master.repositories import NAME, a_pull_request, a_push, a_repository, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES
from tests.support.master.users import a_user

LOGIN = "ci:pass:word"
PUSH = {"tags": ["ghcr.io/team/app:1"], "push": True}


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key") as api:
        await a_repository(api, forks=ForkRule.RUN)
        yield api


@pytest.fixture
async def agent(api: Api) -> AsyncIterator[FakeAgent]:
    async with an_agent(api, **FEATURES) as (agent, _):
        yield agent


def a_file(build: dict[str, Any] = PUSH, *before: Any, **task: Any) -> str:
    steps = [*before, {"build": build, "may_fail": True}]
    return json.dumps({"name": "CI", "image": "busybox", "retry": 0, "uses": {"main": {"steps": steps} | task}})


async def store(api: Api, host: str = "ghcr.io", **body: Any) -> int:
    return (await api.call("PUT", f"/api/v1/secrets/push:{host}", json={"value": LOGIN} | body))[0]


async def asked(api: Api, assign: wire.Assign, name: str = "push:ghcr.io") -> str:
    """Request a login as the agent of an attempt. Return USER:PASSWORD, or the error response."""
    request = RegistryLoginRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1", registry=name)
    async with api.session.post(api.url + REGISTRY_LOGIN_PATH, data=pack_fields(request)) as answer:
        if not answer.ok:
            return await answer.text()
        login = unpack_fields(RegistryLogin, await answer.read())
    assert ":" not in login.username
    return f"{login.username}:{login.password}"


async def given(api: Api, agent: FakeAgent, name: str = "push:ghcr.io") -> str:
    """Run the next task, which requests a login."""
    await agent.accept(assign := await agent.receive(wire.Assign))
    answer = await asked(api, assign, name)
    await agent.finish(assign)
    return answer


async def test_logins_for_pulls_and_pushes_do_not_replace_each_other(api: Api, agent: FakeAgent) -> None:
    await api.call("PUT", "/api/v1/registries/ghcr.io", json={"username": "reader", "password": "only pulls"})
    await api.submit(a_file())
    assert "not_found" in await given(api, agent)
    await api.call("DELETE", "/api/v1/registries/ghcr.io")
    assert await store(api, "GHCR.io") == 200
    await api.submit(a_file(PUSH, {"image": "ghcr.io/team/tool", "run": "x"}))
    assert "not_found" in await given(api, agent, "ghcr.io")
    _, listed = await api.call("GET", "/api/v1/secrets")
    assert [one["name"] for one in listed["items"]] == ["push:ghcr.io"] and LOGIN not in str(listed)


async def test_a_registry_on_a_machine_named_push_keeps_its_login_for_pulls(api: Api, agent: FakeAgent) -> None:
    await api.call("PUT", "/api/v1/registries/push:5000", json={"username": "reader", "password": "only pulls"})
    await api.submit("name: CI\nimage: push:5000/tool\nrun: x")
    assert await given(api, agent, "push:5000") == "reader:only pulls"


async def test_only_a_build_that_pushes_there_gets_the_login(api: Api, agent: FakeAgent) -> None:
    await store(api)
    for build, is_given in (
        (PUSH, True),
        (PUSH | {"tags": {"from_env": "TAGS"}}, True),
        (PUSH | {"tags": "quay.io/app", "cache": "ghcr.io/team/app:cache"}, True),
        (PUSH | {"tags": "quay.io/app"}, False),
        (PUSH | {"push": False}, False),
    ):
        await api.submit(a_file(build))
        answer = await given(api, agent)
        assert answer == LOGIN if is_given else "no build that pushes to ghcr.io" in answer, build
    assert (await api.call("POST", "/api/v1/runs", data=b"image: x\nrun: x\nsecrets: {A: 'push:ghcr.io'}"))[0] == 422


async def test_a_fork_and_another_branch_get_no_login_for_pushes(api: Api, agent: FakeAgent) -> None:
    await store(api)
    await a_run_of(api, a_pull_request(1, is_fork=True), a_file())
    assert "untrusted get no login for pushes" in await given(api, agent)
    await store(api, repositories=[NAME], branches=["main"])
    await a_run_of(api, a_push("topic"), a_file())
    assert "and this run is for branch topic" in await given(api, agent)
    await a_run_of(api, a_push(), a_file())
    assert await given(api, agent) == LOGIN
    rows = await rows_of(api, action="secrets.give")
    assert [(row["target"], row["outcome"] == "refused") for row in rows] == [
        ("push:ghcr.io", is_refused) for is_refused in (True, True, False)
    ]


async def test_a_login_for_pushes_cannot_be_opened_to_untrusted_runs(api: Api) -> None:
    for body in ({"untrusted": True}, {"actions": ["Release"]}, {"value": "no user"}, {"value": ":x"}):
        assert await store(api, **body) == 422, body
    assert await store(api, "ghcr") == 422
    eve = await a_user(api, "eve", default="editor")
    assert await store(api, repositories=[NAME]) == 200
    assert (await store(eve), await store(eve, repositories=[])) == (200, 403)


async def test_an_approval_covers_only_the_login_that_it_was_asked_for(api: Api, agent: FakeAgent) -> None:
    eve, bob = await a_user(api, "eve", default="editor"), await a_user(api, "bob", default="runner")
    answers = []
    for is_created_meanwhile in (True, False):
        run_id = (await eve.submit(a_file(approve={"self": True})))["id"]
        await waiting(eve, run_id)
        if is_created_meanwhile:
            await store(api, approved_by=["role:runner"])
        else:
            assert (await decide(eve, run_id))[0] == 403
        assert (await decide(bob, run_id))[0] == 200
        answers.append(await given(api, agent))
    assert "was created after the approval was asked" in answers[0] and answers[1] == LOGIN
    await eve.submit(a_file())
    assert "and this task has none" in await given(api, agent)


async def test_an_approval_covers_the_login_of_a_second_repository(api: Api, agent: FakeAgent) -> None:
    await a_repository(api, "shop/other")
    await store(api, value="other:login", repositories=["shop/other"])
    body = {"value": LOGIN, "repositories": [NAME]}
    await api.call("PUT", "/api/v1/secrets/push:ghcr.io", headers={"If-None-Match": "*"}, json=body)
    await a_run_of(api, a_push(), a_file())
    assert await given(api, agent) == LOGIN
    await api.call("DELETE", "/api/v1/secrets/push:ghcr.io?repository=shop/other")
    run_id = await a_run_of(api, a_push(commit="c" * 40), a_file(approve=True))
    await waiting(api, run_id)
    assert (await decide(await a_user(api, "bob", default="runner"), run_id))[0] == 200
    assert await given(api, agent) == LOGIN


async def test_an_approved_push_shares_no_cache_with_other_runs(api: Api, agent: FakeAgent) -> None:
    eve, names, found = await a_user(api, "eve", default="editor"), {}, []
    cached = {"run": "x", "cache": {"paths": ["tools"], "key": "k"}}
    for build in (PUSH, PUSH, PUSH | {"push": False}, PUSH | {"push": False}):
        run_id = (await api.submit(a_file(build, cached, approve=True)))["id"]
        await waiting(eve, run_id)
        await decide(eve, run_id)
        found.append(await swap_cache(api, agent, "earlier", names))
    assert found == [None, None, None, "earlier"]


async def test_a_debug_shell_and_a_bound_login_exclude_each_other(api: Api, agent: FakeAgent) -> None:
    async def open_shell() -> tuple[wire.Assign, int]:
        await a_run_of(api, a_push(), a_file(PUSH, {"run": "x"}))
        await agent.accept(assign := await agent.receive(wire.Assign))
        return assign, (await api.call("POST", f"/api/v1/runs/{assign.run_id}/shells", json={"task": "main"}))[0]

    debugged, status = await open_shell()
    assert status == 201
    await store(api, repositories=[NAME])
    assert "so this run does not get the secret 'push:ghcr.io'" in await asked(api, debugged)
    await agent.finish(debugged)
    assert (await open_shell())[1] == 403


async def test_refused_login_carries_its_remedy(api: Api, agent: FakeAgent) -> None:
    await a_repository(api, "shop/other")
    await store(api, repositories=["shop/other"])
    await a_run_of(api, a_push(), a_file())
    remedy = json.loads(await given(api, agent))["remedy"]
    assert (remedy["code"], remedy["secret"], remedy["repository"]) == ("add_secret", "push:ghcr.io", NAME)
