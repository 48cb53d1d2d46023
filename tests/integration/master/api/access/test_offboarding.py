"""Tests of what happens to a user's automation when the user is removed or demoted, on a real master.

Triggers (such as schedules and webhooks) and tokens act on behalf of the user who created them. They stop when that
user loses the required role, unless they are transferred to another user.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.access import Role, UserKind
from pistage.core.features import Feature
from pistage.core.repositories.settings import Repository
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.master.approvals import decide, waiting
from tests.support.master.audit import rows_of
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.holds import key_of
from tests.support.master.secrets.secret_requests import FEATURES, RELEASE, asked
from tests.support.master.triggers import deliveries
from tests.support.master.users import UserApi, a_user, propose

LOWERED = c.PutMember(project="default", user="ada", role=Role.RUNNER, owner="cluster")
NEXT = "name: Next\nafter: {pipeline: First, state: ended}\nrun: echo\n"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "master", cluster_key_file=tmp_path / "key", notice_allow=("127.0.0.1/32",)) as api:
        yield api


async def newest(api: Api, name: str, number: int) -> dict[str, Any]:
    async with asyncio.timeout(120):
        while (found := await api.call("GET", f"/api/v1/runs/{name}%23{number}"))[0] != 200:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return found[1]


async def deliver(api: Api, secret: str, note: str = "") -> int:
    body = json.dumps(deliveries.PUSH | {"note": note}).encode()
    return (await deliveries.send(api, body, headers=deliveries.signed(body, secret)))[0]


async def token_for_ci(api: Api, maker: Api) -> UserApi:
    status, made = await maker.call("POST", "/api/v1/tokens", json={"user": "ci", "project": "default"})
    assert status == 201, made
    return UserApi(api, made["id"], made["token"])


async def set_up_by_ada(api: Api) -> UserApi:
    """Create one dependent of each kind as the user ada. Return the token that she created for a service account."""
    ada = await a_user(api, "ada", default="admin")
    await a_user(api, "ci", kind=UserKind.SERVICE, default="editor")
    await deliveries.put(ada)
    await ada.submit(NEXT)
    await ada.submit(HELLO_YAML)
    await ada.call("PUT", "/api/v1/schedules/night", json={"definition": HELLO_YAML, "schedule": {"cron": "0 0 1 1 *"}})
    await ada.call(
        "PUT",
        "/api/v1/notices/chat",
        json={"url": f"{api.url}/chat", "secret": deliveries.SECRET, "on": ["lost"]},
    )
    repository = Repository(url=f"{api.url}/shop.git")
    await propose(api, c.PutRepository(id="r1", project="default", owner="ada", name="shop", repository=repository))
    return await token_for_ci(api, ada)


async def listed(api: Api) -> list[dict[str, Any]]:
    kinds = ("repositories", "schedules", "webhooks", "afters", "notices")
    return [(await api.call("GET", f"/api/v1/{kind}"))[1]["items"][0] for kind in kinds]


async def test_webhook_of_a_demoted_user_fails_until_taken_over(api: Api) -> None:
    ada, bob = await a_user(api, "ada", default="editor"), await a_user(api, "bob", default="editor")
    await deliveries.put(ada)

    async def delivered(number: int, secret: str = deliveries.SECRET) -> tuple[str, str, str]:
        await deliver(api, secret, f"push {number}")
        run = await newest(api, "Build", number)
        return run["owner"], run["state"], run["reason"]

    assert await delivered(1) == ("ada", "queued", "")
    await propose(api, LOWERED)
    _, state, reason = await delivered(2)
    assert state == "failed" and "set up by ada, who is no longer an editor of the project" in reason
    same = {"definition": deliveries.BUILD, "inputs": deliveries.INPUTS, "secret": deliveries.SECRET}
    assert (await bob.call("PUT", "/api/v1/webhooks/build", json=same))[0] == 409
    taken = await deliveries.put(bob, secret=None)
    assert await deliver(api, deliveries.SECRET) == 403
    assert await delivered(3, taken["secret"]) == ("bob", "queued", "")


async def test_downstream_run_fails_if_its_creator_was_removed(api: Api) -> None:
    await (await a_user(api, "ada", default="editor")).submit(NEXT)
    await propose(api, c.RemoveUser(name="ada"))
    first = await api.submit("name: First\nrun: echo\n")
    await api.call("POST", f"/api/v1/runs/{first['id']}/cancel")
    run = await newest(api, "Next", 1)
    assert run["state"] == "failed" and "ada, who was removed" in run["reason"]


@pytest.mark.parametrize("path", ["/api/v1/users/ada", "/api/v1/members/ada"])
async def test_triggers_and_tokens_of_a_removed_user_stop_with_a_hint_to_take_over(api: Api, path: str) -> None:
    ci = await set_up_by_ada(api)
    items = (await api.call("GET", f"{path}/dependents"))[1]["items"]
    assert [one["kind"] for one in items] == ["after", "receiver", "repository", "run", "schedule", "token", "webhook"]
    assert {one["stopped"] for one in await listed(api)} == {""}
    assert (await api.call("DELETE", path))[0] == 204
    verbs = ("repo add", "schedule add", "webhook add", "run", "notification add")
    for one, verb in zip(await listed(api), verbs, strict=True):
        assert f"pistage {verb}" in one["stopped"]
    assert (await newest(api, "Hello", 1))["state"] == "cancelled"
    assert (await ci.call("GET", "/api/v1/runs"))[0] == 401
    for by_hand in ("schedules/night/run", "notices/chat/test"):
        assert (await api.call("POST", f"/api/v1/{by_hand}"))[0] == 409


async def test_recreating_a_user_does_not_restart_their_triggers(api: Api) -> None:
    await set_up_by_ada(api)
    await propose(api, c.RemoveUser(name="ada"))
    await a_user(api, "ada", default="admin")
    assert all(one["stopped"] for one in await listed(api))
    assert (await api.call("GET", "/api/v1/users/ada/dependents"))[1]["items"] == []


@pytest.mark.parametrize("path", ["/api/v1/users/ada", "/api/v1/members/ada"])
async def test_transfer_keeps_triggers_running_with_new_credentials(api: Api, path: str) -> None:
    ci = await set_up_by_ada(api)
    await a_user(api, "bob", default="admin")
    assert await deliver(api, deliveries.SECRET) == 201
    status, answer = await api.call("DELETE", f"{path}?transfer_to=bob")
    new = {one["kind"]: one["secret"] for one in answer["items"] if "secret" in one}
    assert (status, set(new)) == (201, {"webhook", "token"})
    *triggers, receiver = await listed(api)
    assert {(one["owner"], one["stopped"]) for one in triggers} == {("bob", "")}
    assert "pistage notification add chat URL" in receiver["stopped"]  # the removed user chose its URL
    assert [await deliver(api, secret, "again") for secret in (deliveries.SECRET, new["webhook"])] == [403, 201]
    assert [(await one.call("GET", "/api/v1/runs"))[0] for one in (ci, UserApi(api, "", new["token"]))] == [401, 200]
    runs = [await newest(api, name, number) for name, number in (("Hello", 1), ("Build", 1), ("Build", 2))]
    assert [run["state"] for run in runs] == ["cancelled", "queued", "queued"]
    assert (await api.call("POST", "/api/v1/schedules/night/run"))[0] == 201
    rows = await rows_of(api, user="cluster")
    assert [row["action"] for row in rows[1:3]] == ["tokens.create", "webhooks.set"]
    assert [secret for secret in new.values() if secret in json.dumps(rows)] == []


async def test_user_cannot_transfer_their_own_triggers_and_tokens(api: Api) -> None:
    ada = await a_user(api, "ada", default="admin")
    await a_user(api, "bob", default="admin")
    assert (await ada.call("DELETE", "/api/v1/members/ada?transfer_to=bob"))[0] == 409
    assert (await api.call("DELETE", "/api/v1/members/ada?transfer_to="))[0] == 400


async def test_credentials_derived_from_a_removed_user_stop_working(api: Api) -> None:
    child = await token_for_ci(api, await token_for_ci(api, await set_up_by_ada(api)))
    await deliveries.put(await a_user(api, "bob", default="editor"), secret=None)
    assert await deliver(api, deliveries.SECRET) == 201
    await propose(api, c.RemoveUser(name="ada"))
    assert (await child.call("GET", "/api/v1/runs"))[0] == 401
    await deliver(api, deliveries.SECRET, "later")
    assert (await newest(api, "Build", 2))["state"] == "failed"


async def test_running_task_of_a_removed_user_gets_no_secrets(api: Api) -> None:
    ada = await a_user(api, "ada", default="editor")
    await api.call("PUT", "/api/v1/secrets/token", json={"value": "known to ada"})
    async with an_agent(api, **FEATURES) as (agent, _):
        run = await ada.submit(RELEASE)
        assign = await agent.receive(wire.Assign)
        await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
        assert await asked(api, assign) == {"token": "known to ada"}  # for its cleanup
        await api.call("DELETE", "/api/v1/users/ada")
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "rotated"})
        assert await asked(api, assign) == "stale_fence"


async def token_through_a_token(api: Api) -> tuple[UserApi, UserApi]:
    """Return the admin ada, and a token of `ci` that was created with another one that she created."""
    ada = await a_user(api, "ada", default="admin")
    await a_user(api, "ci", kind=UserKind.SERVICE, default="admin")
    return ada, await token_for_ci(api, await token_for_ci(api, ada))


@pytest.mark.parametrize("how", ["submit", "batch", "retry", "schedule", "backfill", "webhook", "after"])
async def test_creator_of_a_service_token_cannot_approve_its_runs(api: Api, how: str) -> None:
    (ada, ci), bob = await token_through_a_token(api), await a_user(api, "bob", default="runner")
    gated, number = "name: Gated\nimage: busybox\nrun: echo\napprove: true\n", 1
    if how == "submit":
        await ci.submit(gated)
    elif how == "batch":
        await ci.call("POST", "/api/v1/runs/batch", json={"definition": gated, "runs": [{}]})
    elif how == "retry":
        first, number = await api.submit(gated), 2
        await api.call("POST", f"/api/v1/runs/{first['id']}/cancel")
        await ci.call("POST", f"/api/v1/runs/{first['id']}/retry", json={})
    elif how == "schedule":
        await ci.call("PUT", "/api/v1/schedules/night", json={"definition": gated, "schedule": {"cron": "0 0 1 1 *"}})
        await api.call("POST", "/api/v1/schedules/night/run")
    elif how == "backfill":
        await api.call("PUT", "/api/v1/schedules/night", json={"definition": gated, "schedule": {"cron": "0 0 1 1 *"}})
        await ci.call("POST", "/api/v1/schedules/night/backfill", json={"from": "2020-01-01", "to": "2020-01-01"})
    elif how == "webhook":
        await deliveries.put(ci, definition=gated, inputs={})
        await deliveries.send(api)
    else:
        await ci.submit(gated + "after: {pipeline: First, state: ended}\n")
        first = await api.submit("name: First\nrun: echo\n")
        await api.call("POST", f"/api/v1/runs/{first['id']}/cancel")
    run_id = (await newest(api, "Gated", number))["id"]
    await waiting(ada, run_id)
    assert [(await decide(who, run_id))[0] for who in (ada, bob)] == [403, 200]


async def test_creator_of_a_service_token_cannot_approve_after_a_shell_with_it(api: Api) -> None:
    (ada, ci), bob = await token_through_a_token(api), await a_user(api, "bob", default="runner")
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        run = await api.submit("name: Gated\nimage: busybox\ntasks: {build: {run: x}, ship: {approve: true, run: x}}\n")
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.report(c.StepStarted(**key_of(assign), step=next(iter(assign.task.steps())).id, container=""))
        status, said = await ci.call("POST", f"/api/v1/runs/{run['id']}/shells", json={"task": "build"})
        assert status == 201, said
        await waiting(ada, run["id"])
        assert [(await decide(who, run["id"], task="ship"))[0] for who in (ada, bob)] == [403, 200]


@pytest.mark.parametrize("transfer", ["", "?transfer_to=bob"])
async def test_what_a_service_token_set_up_depends_on_its_creator(api: Api, transfer: str) -> None:
    _, ci = await token_through_a_token(api)
    await a_user(api, "bob", default="admin")
    await deliveries.put(ci)
    await ci.submit(NEXT)
    run = await ci.submit(HELLO_YAML)
    await ci.call("PUT", "/api/v1/schedules/night", json={"definition": HELLO_YAML, "schedule": {"cron": "0 0 1 1 *"}})
    await ci.call("PUT", "/api/v1/notices/chat", json={"url": f"{api.url}/chat", "on": ["cancelled"]})
    shop = Repository(url=f"{api.url}/shop.git")
    await propose(
        api, c.PutRepository(id="r1", project="default", owner="ci", known_by=("ada",), name="shop", repository=shop)
    )
    await propose(api, c.RenameUser(name="ada", new_name="lovelace"))
    items = (await api.call("GET", "/api/v1/users/lovelace/dependents"))[1]["items"]
    assert {one["kind"] for one in items} == {"repository", "schedule", "webhook", "after", "receiver", "run", "token"}
    await api.call("DELETE", f"/api/v1/users/lovelace{transfer}")
    stopped = ["lovelace, who was removed" in one["stopped"] for one in await listed(api)]
    assert stopped == [not transfer] * 4 + [True]
    ended = await api.ended(run["id"])
    assert (ended["state"], [one["state"] for one in ended["notices"]]) == ("cancelled", ["given_up"])
    first = await api.submit("name: First\nrun: echo\n")
    await api.call("POST", f"/api/v1/runs/{first['id']}/cancel")
    assert (await newest(api, "Next", 1))["state"] == ("queued" if transfer else "failed")
