"""Tests of strict projects, which replace permissive security defaults with safer ones, on a real master.

They restrict access to secrets, debug shells and Git credentials. The API can preview what would stop working if a
project became strict. Retiring the shared cluster token is a related hardening step.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.client import Client
from pistage.core import codec
from pistage.core import commands as c
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.secrets import SECRET_OF_FORGE, SECRET_OF_REPOSITORY
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.errors import Code, PistageError
from pistage.git.probe import GitAnswer
from pistage.master.repositories import agent_remotes
from pistage.master.repositories.agent_remotes import AgentRemotes
from pistage.master.repositories.forges.interface import ForgeCredentials
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state.queries.repositories import repository_queries
from tests.support.git.server import GitServer, a_git_server
from tests.support.master.fakes import TOKEN, Api, FakeAgent, a_master, an_agent
from tests.support.master.join_tokens import a_line, connected, join, shown
from tests.support.master.repositories import NAME, a_push, a_repository, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES, asked
from tests.support.master.shells import at_work
from tests.support.master.users import a_project, a_user, propose
from tests.support.nightly import only

DEPLOY = "name: CI\nimage: busybox\nrun: x\nretry: 0\nsecrets: {KEY: key}\n"
GIVEN = {"key": "the deploy key"}


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key") as api:
        yield api


@pytest.fixture
async def git(tmp_path: Path) -> AsyncIterator[GitServer]:
    async with a_git_server(tmp_path / "git") as server:
        server.repository(NAME).commit()
        yield server


async def put_secret(api: Api, **rule: Any) -> None:
    assert (await api.call("PUT", "/api/v1/secrets/key", json={"value": GIVEN["key"]} | rule))[0] == 200


async def next_given(api: Api, agent: FakeAgent) -> Any:
    assign = await agent.receive(wire.Assign)
    answer = await asked(api, assign)
    await agent.accept(assign)
    await agent.finish(assign)
    return answer


async def effects(api: Api) -> list[str]:
    items = (await api.call("GET", "/api/v1/strictness"))[1]["items"]
    return [f"{item['kind']} {item['name']}: {item['effect']}" for item in items]


async def at_a_forge(api: Api, git: GitServer, clone_token: str = "") -> StoredRepository:
    context = api.master.context
    forge = Forge(kind=ForgeKind.GITEA, url=git.url, has_clone_token=bool(clone_token))
    credentials = codec.to_json(ForgeCredentials, ForgeCredentials(token="writes", clone_token=clone_token))
    await context.secrets.put("default", SECRET_OF_FORGE + "git", credentials.encode(), lambda rule: rule, "cluster")
    await propose(api, c.PutForge(project="default", name="git", owner="cluster", forge=forge))
    await a_repository(api, url=f"{git.url}/{NAME}.git", forge="git", path=NAME)
    async with context.replica.reader.snapshot() as snapshot:
        return await repository_queries.named(snapshot, "default", NAME)


async def test_repository_runs_get_only_secrets_bound_to_the_repository(api: Api) -> None:
    await a_repository(api)
    await put_secret(api)
    assert await effects(api) == ["secret key: runs of repositories do not get it; no recent run requested it"]
    async with an_agent(api, **FEATURES) as (agent, _):
        await a_run_of(api, a_push("topic"), DEPLOY)
        assert await next_given(api, agent) == GIVEN
        assert f"`pistage secret set key --repo {NAME}`" in (await effects(api))[0]
        await a_project(api, "default", is_strict=True)
        await a_run_of(api, a_push("other"), DEPLOY)
        assert await next_given(api, agent) == "forbidden"
        await api.submit(DEPLOY)
        assert await next_given(api, agent) == GIVEN
        await put_secret(api, repositories=[NAME])
        await a_run_of(api, a_push(), DEPLOY)
        assert await next_given(api, agent) == GIVEN
        assert await effects(api) == []


async def test_agent_labels_unlock_secrets_only_if_a_join_token_granted_them(api: Api) -> None:
    await a_project(api, "default", is_strict=True)
    await put_secret(api, agents=["zone=prod"])
    async with connected(api, "own-word", labels={"zone": "prod"}) as (agent, _):
        await api.submit(DEPLOY + "agent: zone=prod\n")
        assert await next_given(api, agent) == "forbidden"
        assert "refused until it joins" in (await effects(api))[0]
        await api.call("POST", "/api/v1/agents/own-word/drain", json={})
    await join(api, await a_line(api, labels={"zone": "prod"}), "invited")
    async with shown(api, "invited") as own, connected(own, "invited", "invited") as (agent, _):
        await api.submit(DEPLOY + "agent: zone=prod\n")
        assign = await agent.receive(wire.Assign)
        assert await asked(api, assign) == "forbidden"  # requested with the cluster token
        assert await asked(own, assign) == GIVEN


@pytest.mark.parametrize("opts_in", [False, True])
@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_host_shell_requires_the_agent_to_opt_in(api: Api, tmp_path: Path, opts_in: bool) -> None:
    await a_project(api, "default", is_strict=True)
    async with at_work(api, tmp_path, allow_host_shells=opts_in) as (run_id, _), Client([api.url], TOKEN) as client:
        assert bool(await effects(api)) is not opts_in
        status, answer = await api.call("POST", f"/api/v1/runs/{run_id}/shells", json={"task": "main"})
        assert status == (201 if opts_in else 403), answer
        assert bool((await client.fetch_run(run_id)).get("debugged")) is opts_in


@pytest.mark.parametrize("is_strict", [False, True])
async def test_public_repository_gets_only_a_read_only_token_in_a_trusted_run(
    api: Api, git: GitServer, is_strict: bool
) -> None:
    remotes = AgentRemotes(api.master.context.remotes)
    for clone_token, is_untrusted in (("", False), ("writes", False), ("", True), ("reads", True)):
        repository = await at_a_forge(api, git, clone_token)
        remote = await remotes.remote_of(repository, is_strict=is_strict, is_untrusted=is_untrusted)
        assert (remote.url, remote.username, remote.password) == (repository.settings.url, "", "")
    assert (await remotes.remote_of(repository, is_strict=is_strict)).password == "reads"


async def test_agents_never_get_the_git_provider_api_token(api: Api, git: GitServer) -> None:
    git.login = ("any", "login")
    repository, remotes = await at_a_forge(api, git), AgentRemotes(api.master.context.remotes)
    assert (await remotes.remote_of(repository, is_strict=False)).password == "writes"
    assert "--clone-token-file" in (await effects(api))[0]
    for clone_token in ("", "writes"):
        with pytest.raises(PistageError, match="--clone-token-file") as refused:
            await remotes.remote_of(await at_a_forge(api, git, clone_token), is_strict=True)
        assert refused.value.code is Code.FORBIDDEN
    assert (await remotes.remote_of(await at_a_forge(api, git, "reads"), is_strict=True)).password == "reads"


async def test_credentials_are_sent_in_an_outage_only_for_known_private_repositories(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_remotes, "_ANSWER_KEPT_S", 0)
    knowing, new = (AgentRemotes(api.master.context.remotes) for _ in range(2))
    untrusted = {"is_strict": True, "is_untrusted": True}
    async with a_git_server(tmp_path / "git", login=("any", "login")) as git:
        repository = await at_a_forge(api, git, "reads")
        assert (await knowing.remote_of(repository, **untrusted)).password == "reads"
    remotes = await asyncio.gather(*(one.remote_of(repository, **untrusted) for one in (knowing, new)))
    assert [remote.password for remote in remotes] == ["reads", ""]


@pytest.mark.parametrize("answer", [GitAnswer.REFUSES, *only(GitAnswer.OTHER_PAGE, GitAnswer.UNREACHABLE)])
@pytest.mark.parametrize("is_strict", [False, True])
async def test_failed_probe_without_the_providers_flag_hands_out_no_token(
    api: Api, git: GitServer, monkeypatch: pytest.MonkeyPatch, answer: GitAnswer, is_strict: bool
) -> None:
    async def probe(_: object, pool: object) -> GitAnswer:
        return answer

    monkeypatch.setattr(agent_remotes, "probe_git", probe)
    repository, remotes = await at_a_forge(api, git), AgentRemotes(api.master.context.remotes)  # `git` has no API
    assert (await remotes.remote_of(repository, is_strict=is_strict, is_untrusted=True)).password == ""


@pytest.mark.parametrize(("denial", "password"), [(403, "login"), (503, ""), *only((302, "login"), (200, "login"))])
async def test_plain_git_server_may_ask_for_its_login_in_any_way(api: Api, git: GitServer, denial, password) -> None:
    git.login, git.denial, context = ("any", "login"), denial, api.master.context
    await a_repository(api, url=f"{git.url}/{NAME}.git")
    login = b'{"username": "any", "password": "login"}'
    await context.secrets.put("default", SECRET_OF_REPOSITORY + NAME, login, lambda rule: rule, "cluster")
    async with context.replica.reader.snapshot() as snapshot:
        repository = await repository_queries.named(snapshot, "default", NAME)
    assert (await AgentRemotes(context.remotes).remote_of(repository, is_strict=False)).password == password


@pytest.mark.parametrize("ends_joins", [False, True])
async def test_retiring_the_cluster_token_can_block_new_agents(api: Api, ends_joins: bool) -> None:
    chief = await a_user(api, "chief", is_operator=True)
    async with connected(api, "listed"), Client([api.url], chief.token) as client:
        await client.revoke_token("cluster", ends_joins=ends_joins)
        await client.revoke_token("cluster")  # does not allow joins again
    await join(api, await a_line(chief), "invited")
    async with shown(api, "invited") as own:
        for caller, name, is_admitted in ((api, "listed", True), (own, "invited", True), (api, "new", not ends_joins)):
            async with connected(caller, name, name) as (_, answer):
                assert isinstance(answer, wire.Welcome) is is_admitted, answer
