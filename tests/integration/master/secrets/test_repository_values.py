"""Tests that each repository can have its own value of a secret, and that adding never replaces one."""

import asyncio
import shlex
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.client import Client
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.model import Result, State
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.secrets import SecretRule
from pistage.core.reasons import problem_text
from pistage.core.repositories.settings import ForkRule
from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.secrets import SECRETS_PATH, GivenSecrets, SecretsRequest
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.chaos.cluster import until
from tests.support.master.fakes import TOKEN, Api, FakeAgent, a_master, an_agent
from tests.support.master.repositories import a_pull_request, a_push, a_repository, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES
from tests.support.master.users import a_user, propose

PRICES, WEB, CART = "shop/prices", "shop/web", "shop/cart"
DEPLOY = "name: CI\nimage: busybox\nrun: x\nretry: 0\nsecrets: {KEY: key}\n"
CREATE = {"If-None-Match": "*"}
PATH = "/api/v1/secrets/key"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key") as api:
        for name in (PRICES, WEB, CART):
            await a_repository(api, name, forks=ForkRule.RUN)
        yield api


@pytest.fixture
async def agent(api: Api) -> AsyncIterator[FakeAgent]:
    async with an_agent(api, **FEATURES) as (agent, _):
        yield agent


async def add(api: Api, *repositories: str, **body: Any) -> int:
    body = {"value": f"key of {' '.join(repositories)}", "repositories": repositories} | body
    return (await api.call("PUT", PATH, headers=CREATE, json=body))[0]


async def put(api: Api, query: str = "", **body: Any) -> int:
    return (await api.call("PUT", PATH + query, json=body))[0]


async def listed(api: Api) -> list[dict[str, Any]]:
    return list((await api.call("GET", "/api/v1/secrets"))[1]["items"])


async def ask(api: Api, assign: wire.Assign) -> str | PistageError:
    asked = pack_fields(SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1"))
    async with api.session.post(api.url + SECRETS_PATH, data=asked) as answer:
        if answer.ok:
            return unpack_fields(GivenSecrets, await answer.read()).values["key"]
        return PistageError.from_problem(await answer.json())


async def given_to(api: Api, agent: FakeAgent, git: GitFacts | str) -> Any:
    """Run a commit, or a push to a repository, and return its secret or the refusal."""
    await a_run_of(api, a_push(repository=git) if isinstance(git, str) else git, DEPLOY)
    assign = await agent.receive(wire.Assign)
    given = await ask(api, assign)
    await agent.accept(assign)
    await agent.finish(assign)
    return given


async def make_strict(api: Api) -> None:
    assert (await api.call("PUT", "/api/v1/projects/default", json={"is_strict": True}))[0] in {200, 201}


async def test_each_repository_gets_its_own_value_with_its_own_restrictions(api: Api, agent: FakeAgent) -> None:
    assert [await add(api, PRICES, branches=["main"]), await add(api, WEB)] == [200, 200]
    assert (await api.call("POST", "/api/v1/secrets/rotate", json={}))[0] == 200
    assert [await given_to(api, agent, name) for name in (PRICES, WEB)] == [f"key of {PRICES}", f"key of {WEB}"]
    assert await given_to(api, agent, a_push("topic", repository=WEB)) == f"key of {WEB}"
    assert "this run is for branch topic" in (await given_to(api, agent, a_push("topic"))).message
    assert "key#" not in str(await api.call("GET", "/api/v1/audit")) + str(await listed(api))


@pytest.mark.parametrize("existing", [(), (PRICES,), (PRICES, WEB)])
async def test_adding_never_replaces(api: Api, existing: tuple[str, ...]) -> None:
    await add(api, *existing)
    before, editor = await listed(api), await a_user(api, "ed", default="editor")
    for repositories in ((), (PRICES,), (CART, PRICES)):
        assert await add(api, *repositories) == 409
    assert (await add(editor), await add(editor, CART), await add(api, CART, value=None)) == (409, 403, 422)
    assert await listed(api) == before


async def test_values_are_for_repositories_or_environments_but_not_both(api: Api) -> None:
    await api.call("PUT", "/api/v1/environments/production", json={"repositories": [WEB]})
    await add(api, PRICES)
    assert await add(api, WEB, environments=["production"]) == 409
    await add(api, WEB)
    assert await put(api, repositories=[WEB], environments=["production"]) == 409
    assert await put(api, value="x", environments=["production"]) == 409
    await api.call("DELETE", f"{PATH}?repository={PRICES}")
    assert await put(api, environments=["production"]) == 200
    assert await add(api, PRICES) == 409


async def test_a_repeated_request_changes_nothing(api: Api, agent: FakeAgent) -> None:
    await add(api, PRICES)
    request = {"headers": CREATE | {"Idempotency-Key": "one"}, "json": {"value": "first", "repositories": [WEB]}}
    first = await api.call("PUT", PATH, **request)
    assert await api.call("PUT", PATH, **request) == first
    await put(api, value="rotated", repositories=[WEB])
    assert (await api.call("PUT", PATH, **request))[0] == 200
    assert (len(await listed(api)), await given_to(api, agent, WEB)) == (2, "rotated")


async def test_one_of_many_simultaneous_requests_adds(api: Api) -> None:
    statuses = await asyncio.gather(*(add(api, name) for name in (PRICES, WEB) * 3))
    assert sorted(statuses) == [200, 200, 409, 409, 409, 409]


async def test_state_machine_refuses_a_second_value_of_a_repository(api: Api) -> None:
    await add(api, PRICES)
    with pytest.raises(PistageError, match="changed just now"):
        await api.master.context.secrets.put(
            "default", "key#1", b"x", lambda _: SecretRule(repositories=(PRICES,)), "ada", create_key="k"
        )


async def test_a_value_for_another_repository_is_added_beside_the_only_one(api: Api, agent: FakeAgent) -> None:
    await add(api, PRICES)
    assert await put(api, value="another", repositories=[WEB]) == 200
    assert [await given_to(api, agent, name) for name in (PRICES, WEB)] == [f"key of {PRICES}", "another"]


async def test_no_request_takes_the_only_value_from_a_repository_that_it_does_not_name(api: Api) -> None:
    await api.call("PUT", "/api/v1/environments/production", json={"repositories": [CART]})
    await add(api, PRICES, WEB)
    before = await listed(api)
    assert await put(api, value="x", repositories=[WEB]) == 409
    assert await put(api, repositories=[CART]) == 409
    assert await put(api, value="x", environments=["production"]) == 409
    assert await put(api, value="x", environments=["production"], repositories=[CART]) == 409
    assert await listed(api) == before


async def test_a_value_for_a_repository_does_not_replace_that_of_another_repositorys_environment(api: Api) -> None:
    await api.call("PUT", "/api/v1/environments/production", json={"repositories": [CART]})
    await put(api, value="x", environments=["production"])
    assert await put(api, value="y", repositories=[WEB]) == 409


async def test_narrowing_leaves_no_broader_copy(api: Api) -> None:
    await add(api)
    assert await put(api, value="x", repositories=[PRICES, WEB], branches=["main"], tags=["v*"]) == 200
    assert await put(api, repositories=[WEB], branches=["live"]) == 200
    assert [(one["repositories"], one["branches"], one["tags"]) for one in await listed(api)] == [([WEB], ["live"], [])]


async def test_the_value_of_a_removed_repository_can_move(api: Api) -> None:
    await add(api, PRICES)
    await propose(api, c.DeleteRepository(project="default", name=PRICES))
    assert await put(api, repositories=[WEB]) == 200


async def test_a_request_must_select_one_of_several_values(api: Api, agent: FakeAgent) -> None:
    await add(api, PRICES, CART)
    await add(api, WEB, agents=["zone=prod"])
    before, editor = await listed(api), await a_user(api, "ed", default="editor")
    for method, query in (("GET", ""), ("DELETE", ""), ("DELETE", f"?repository={CART}")):
        assert (await api.call(method, PATH + query))[0] == 409
    for repositories in (None, [], [PRICES], [WEB, PRICES, CART]):
        assert await put(api, value="x", repositories=repositories) == 409
    for repositories in ([], [PRICES]):
        assert await put(api, f"?repository_id={before[1]['repository_ids'][0]}", repositories=repositories) == 409
    assert (await editor.call("DELETE", f"{PATH}?repository={WEB}"))[0] == 403
    assert await listed(api) == before

    assert await put(editor, value="rotated", repositories=[WEB]) == 200
    assert await put(api, repositories=[PRICES]) == 200
    assert await put(api, repositories=[CART]) == 404
    assert await put(api, value="own", repositories=[CART]) == 200
    assert (await api.call("DELETE", f"{PATH}?repository={PRICES}"))[0] == 204
    assert [(one["repositories"], one["agents"]) for one in await listed(api)] == [([WEB], ["zone=prod"]), ([CART], [])]
    assert [await given_to(api, agent, name) for name in (WEB, CART)] == ["rotated", "own"]


async def test_a_value_follows_the_identity_of_its_repository(api: Api, agent: FakeAgent) -> None:
    await add(api, PRICES)
    await add(api, WEB)
    await propose(api, c.DeleteRepository(project="default", name=WEB))
    await a_repository(api, WEB)
    refusal = await given_to(api, agent, WEB)
    assert refusal.hint == f"if it is the same one: pistage secret set key --repo {WEB}"
    assert (await add(api, WEB), await put(api, repositories=[WEB])) == (409, 200)
    assert await given_to(api, agent, a_push(repository=WEB, commit="c" * 40)) == f"key of {WEB}"


async def test_remedy_never_hands_over_the_value_of_another_repository(api: Api, agent: FakeAgent) -> None:
    await add(api, PRICES)
    refusal = await given_to(api, agent, WEB)
    assert refusal.details["remedy"].items() >= {"code": "add_secret", "secret": "key", "repository": WEB}.items()
    assert shlex.split(refusal.hint.split("`")[1])[3:] == ["key", "--repo", WEB, "--new"]
    async with Client((api.url,), TOKEN) as client:
        await client.put_secret("key", {"value": "own", "repositories": [WEB]}, is_new=True)
    assert [await given_to(api, agent, name) for name in (PRICES, WEB)] == [f"key of {PRICES}", "own"]
    assert f"runs of {PRICES} or {WEB}, and this run is for {CART}" in (await given_to(api, agent, CART)).message


async def test_listed_reach_is_what_runs_get(api: Api, agent: FakeAgent) -> None:
    await add(api)
    assert ((await listed(api))[0]["reach"], await given_to(api, agent, a_pull_request(1))) == ("project", "key of ")
    await make_strict(api)
    assert (await listed(api))[0]["reach"] == "no_repository"
    assert (await given_to(api, agent, a_push())).hint.endswith(f"set key --repo {PRICES} --branch main`")
    assert (await given_to(api, agent, a_pull_request(2))).hint.endswith(f"set key --repo {PRICES}`")
    assert "remedy" not in (await given_to(api, agent, a_pull_request(3, is_fork=True))).details
    await put(api, repositories=[PRICES])
    assert (await listed(api))[0]["reach"] == "repositories"
    assert await given_to(api, agent, a_pull_request(4)) == "key of "


async def test_missing_secret_of_a_strict_project_is_added_for_its_repository(api: Api, agent: FakeAgent) -> None:
    assert (await given_to(api, agent, WEB)).hint == "set it with `pistage secret set key`"
    await make_strict(api)
    assert (await given_to(api, agent, PRICES)).hint.endswith(f"`pistage secret set key --repo {PRICES} --new`")


@pytest.mark.parametrize("junk", [None, "[]", "{", '{"detail": "\\ud800", "hint": "", "remedy": {"code": "x"}}'])
async def test_reason_of_a_task_has_the_remedy_as_data(api: Api, agent: FakeAgent, junk: str | None) -> None:
    run_id = await a_run_of(api, a_push(), DEPLOY)
    assign = await agent.receive(wire.Assign)
    refusal = await ask(api, assign)
    await agent.accept(assign)
    result = Result(state=State.FAILED, failure=FailureClass.REFUSED, reason=str(refusal))
    attempt = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
    await agent.report(c.Finished(**attempt, result=result, problem=junk or problem_text(refusal)))

    async def failed_tasks() -> list[Any]:
        return [one for one in (await api.call("GET", f"/api/v1/runs/{run_id}"))[1]["tasks"] if one["cause"]]

    [task] = await until(failed_tasks, 60)
    expected = {"detail": refusal.message, "hint": refusal.hint, "remedy": refusal.details["remedy"]}
    assert (task["reason"], task["cause"]["problem"]) == (str(refusal), None if junk else expected)


async def test_a_second_value_needs_upgraded_masters(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "REPOSITORY_VALUES_SINCE", versions.NEWEST + 1)
    assert [await add(api, name) for name in (PRICES, PRICES, WEB)] == [200, 409, 409]


async def test_client_does_not_let_an_older_master_replace(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    async def as_released(*_: Any, **__: Any) -> Any:
        return {"items": [{"name": "key"}], "next": None}

    monkeypatch.setattr(Client, "fetch_secrets", as_released)
    async with Client((api.url,), TOKEN) as client:
        with pytest.raises(PistageError) as refused:
            await client.put_secret("key", {"value": "x"}, is_new=True)
    assert (refused.value.code, await listed(api)) == (Code.USAGE, [])


async def test_adding_never_replaces_a_registry_login(api: Api) -> None:
    path, first = "/api/v1/registries/ghcr.io", CREATE | {"Idempotency-Key": "one"}
    for headers, user, status in ((first, "ada", 200), (first, "ada", 200), (CREATE, "bob", 409)):
        assert (await api.call("PUT", path, headers=headers, json={"username": user, "password": "p"}))[0] == status
    assert [one["username"] for one in (await api.call("GET", "/api/v1/registries"))[1]["items"]] == ["ada"]
