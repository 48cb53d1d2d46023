"""Tests of restricting secrets and OIDC identity tokens to the runs of a repository or branch, with a fake agent.

The restriction of a secret is called its binding. Access depends on the run's actual repository, ref and event,
whatever its pipeline file claims.
"""

import base64
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.commands.versions import version_of
from pistage.core.definition import build_plan
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.secrets import SealedSecret, SecretRule
from pistage.core.repositories.settings import ForkRule
from pistage.master.api.run_warnings import without_missing_secrets
from pistage.master.planning.planner import predefined_action
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.secrets import SECRETS_PATH, GivenSecrets, SecretsRequest
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.repositories import NAME, a_pull_request, a_push, a_repository, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES
from tests.support.master.users import a_user, propose

DEPLOY = "name: CI\nimage: busybox\nrun: x\nretry: 0\nsecrets: {KEY: key}\n"
TOKEN = "name: CI\nimage: busybox\nrun: x\nretry: 0\nid_tokens: {T: {audience: cloud}}\n"
VALUE = "the deploy key"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", issuer="https://ci.example.org") as api:
        await a_repository(api, forks=ForkRule.RUN)
        yield api


@pytest.fixture
async def agent(api: Api) -> AsyncIterator[FakeAgent]:
    async with an_agent(api, **FEATURES) as (agent, _):
        yield agent


async def put(api: Api, **body: Any) -> int:
    return (await api.call("PUT", "/api/v1/secrets/key", json=body))[0]


async def given(api: Api, agent: FakeAgent) -> str:
    """Run the next task, and return its only secret or the error response."""
    assign = await agent.receive(wire.Assign)
    asked = pack_fields(SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1"))
    async with api.session.post(api.url + SECRETS_PATH, data=asked) as answer:
        body = await answer.read()
    await agent.accept(assign)
    await agent.finish(assign)
    return next(iter(unpack_fields(GivenSecrets, body).values.values())) if answer.ok else body.decode()


async def given_to(api: Api, agent: FakeAgent, git: GitFacts, text: str = DEPLOY) -> str:
    await a_run_of(api, git, text)
    return await given(api, agent)


def a_tag(name: str) -> GitFacts:
    return a_push("", event=GitEvent.TAG, tag=name)


async def test_only_runs_of_the_branch_get_its_secret(api: Api, agent: FakeAgent) -> None:
    await a_repository(api, "shop/other")
    assert await put(api, value=VALUE, repositories=[NAME], branches=["main"], tags=["v*"], untrusted=True) == 200
    assert [await given_to(api, agent, git) for git in (a_push(), a_tag("v1"))] == [VALUE] * 2
    claiming = DEPLOY + "env: {CI_COMMIT_BRANCH: main}\nwith: {branch: main}\n"
    for git, why in (
        (a_push("topic"), "branch topic"),
        (a_push("main/x"), "branch main/x"),
        (a_push("v1"), "branch v1"),
        (a_tag("main"), "tag main"),
        (a_pull_request(1, branch="main"), "pull request 1"),
        (a_pull_request(2, branch="main", is_fork=True), "pull request 2"),
        (a_push(repository="shop/other"), "shop/other"),
    ):
        refusal = await given_to(api, agent, git, claiming)
        assert f"only for runs of {NAME} on branch main or tag v*, and this run is for {why}" in refusal
    _, audit = await api.call("GET", "/api/v1/audit?action=secrets.give")
    assert {row["details"]["ref"] for row in audit["items"]} >= {"refs/heads/main", "refs/tags/v1"}


async def test_repository_secret_goes_to_retries_but_not_to_other_runs(api: Api, agent: FakeAgent) -> None:
    await put(api, value=VALUE, repositories=[NAME])
    run_id = await a_run_of(api, a_push(), DEPLOY)
    assert await given(api, agent) == VALUE
    submitted = await api.submit(DEPLOY.replace("CI", f"{NAME}/CI"))
    assert "will fail" in submitted["warnings"][0]["message"]
    assert "this run has no repository" in await given(api, agent)
    await api.submit(DEPLOY + f"after: {NAME}/CI\n")
    await api.call("POST", f"/api/v1/runs/{run_id}/retry")
    assert await given(api, agent) == VALUE
    assert "this run has no repository" in await given(api, agent)


async def test_secret_without_branch_rule_goes_to_every_trusted_run(api: Api, agent: FakeAgent) -> None:
    for number, rule in enumerate(({}, {"repositories": [NAME]}), 1):
        await put(api, value=VALUE, **rule)
        assert await given_to(api, agent, a_pull_request(number)) == VALUE
        assert "untrusted" in await given_to(api, agent, a_pull_request(10 + number, is_fork=True))


async def test_recreated_repository_needs_a_new_secret_binding(api: Api, agent: FakeAgent) -> None:
    await put(api, value=VALUE, repositories=[NAME], branches=["main"])
    old = await a_run_of(api, a_push(), DEPLOY)
    await given(api, agent)
    await propose(api, c.DeleteRepository(project="default", name=NAME))
    await a_repository(api, url="http://127.0.0.1:0/elsewhere.git")
    await put(api, value=VALUE)
    assert "removed and added again" in await given_to(api, agent, a_push())
    await put(api, repositories=[NAME])
    assert await given_to(api, agent, a_push(commit="c" * 40)) == VALUE
    await api.call("POST", f"/api/v1/runs/{old}/retry")
    assert "the repository of this run was removed" in await given(api, agent)


async def test_binding_must_be_valid_and_changed_by_an_admin(api: Api) -> None:
    for rule in ({"branches": ["main"]}, {"repositories": ["none"]}, {"repositories": [NAME], "tags": ["!v1"]}):
        assert await put(api, value=VALUE, **rule) == 422
    await put(api, value=VALUE, repositories=[NAME], branches=["main"])
    assert await put(api, repositories=[]) == 422
    editor = await a_user(api, "ed", default="editor")
    for rule in ({"branches": ["**"]}, {"branches": []}, {"tags": ["*"]}, {"repositories": [], "branches": []}):
        assert await put(editor, **rule) == 403
    assert (await editor.call("DELETE", "/api/v1/secrets/key"))[0] == 403
    assert await put(editor, value="another value") == 200
    _, shown = await api.call("GET", "/api/v1/secrets/key")
    assert (shown["repositories"], shown["branches"], shown["tags"]) == ([NAME], ["main"], [])


def test_repository_binding_requires_raft_command_version_4() -> None:
    sealed = SealedSecret(project="default", name="key", version=1, data_key="k", sealed="s")
    assert version_of(c.PutSecret(owner="o", secret=sealed, rule=SecretRule(repositories=(NAME,)))) == 4


def claims_in(token: str) -> dict[str, Any]:
    return dict(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "==")))


async def test_only_branch_runs_get_the_token_subject_of_a_branch(api: Api, agent: FakeAgent) -> None:
    main = claims_in(await given_to(api, agent, a_push(), TOKEN))
    assert main["sub"] == f"project:default:repository:{NAME}:ref:refs/heads/main"
    facts = [main[name] for name in ("repository", "ref", "branch", "tag", "event", "commit", "pull_request")]
    assert facts == [NAME, "refs/heads/main", "main", "", "push", "a" * 40, ""]
    request = claims_in(await given_to(api, agent, a_pull_request(7, branch="main"), TOKEN))
    assert (request["sub"].rpartition(":")[2], request["branch"], request["pull_request"]) == ("refs/pull/7", "", "7")
    await api.submit(TOKEN.replace("CI", f"repository:{NAME}:ref:refs/heads/main"))
    submitted = claims_in(await given(api, agent))
    assert submitted["sub"].startswith("project:default:pipeline:")
    assert (submitted["repository"], submitted["branch"]) == ("", "")
    assert "no identity tokens" in await given_to(api, agent, a_pull_request(8, is_fork=True), TOKEN)


async def test_local_run_skips_tasks_that_need_a_repository_secret(api: Api) -> None:
    whole = build_plan(DEPLOY, actions=predefined_action)
    await put(api, value=VALUE)
    planned = await without_missing_secrets(api.master.context.replica, whole, "default")
    assert planned.plan.tasks[0].skip_reason is None
    await put(api, repositories=[NAME])
    planned = await without_missing_secrets(api.master.context.replica, whole, "default")
    assert planned.plan.tasks[0].skip_reason == "the secret 'key' is for runs of a repository alone"
    assert planned.findings[-1].hint is None
