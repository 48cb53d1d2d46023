"""Tests of which (fake) agents get tasks that check out a Git repository, and which Git credentials they receive.

Credentials are given only for the task attempt that needs them. An untrusted attempt belongs to a run that an external
contributor may have caused, for example from a fork.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import codec
from pistage.core.features import Feature
from pistage.core.plans.git import GitFacts
from pistage.core.plans.secrets import SECRET_OF_REPOSITORY
from pistage.core.repositories.settings import ForkRule
from pistage.master.repositories.remotes import RepositoryCredentials
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.git import CHECKOUT_PATH, CheckoutAccess, CheckoutRequest
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.forges.site import READER
from tests.support.git.server import a_git_server
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.repositories import NAME, a_pull_request, a_push, a_repository, a_run_of

EVERY = tuple(Feature)
OF_EARLIER = tuple(set(Feature) - {Feature.FACTS, Feature.CHECKOUT, Feature.LFS})


def text_with(checkout: str) -> str:
    return f"name: CI\non: {{push: true}}\ncheckout: {checkout}\nimage: alpine\nrun: x\n"


async def a_run(api: Api, checkout: str = "{submodules: true}", git: GitFacts | None = None) -> str:
    return await a_run_of(api, git or a_push(), text_with(checkout), is_file=True)


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[str]:
    """Yield the URL of a Git server that rejects every login, so that the leader's polls change nothing."""
    async with a_git_server(tmp_path / "none", login=("nobody", "knows")) as git:
        yield git.url


@pytest.fixture
async def api(tmp_path: Path, server: str) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", public_url="https://ci.example.org/") as api:
        assert (await api.call("PUT", "/api/v1/projects/other", json={}))[0] < 300
        for project, name in (("default", NAME), ("default", "lib"), ("other", "far")):
            await a_repository(api, name, project=project, url=f"{server}/{name}.git", forks=ForkRule.RUN)
            login = codec.to_json(RepositoryCredentials, RepositoryCredentials(username="bot", password=f"of {name}"))
            await api.master.context.secrets.put(
                project, SECRET_OF_REPOSITORY + name, login.encode(), lambda rule: rule, "cluster"
            )
        yield api


async def asked(api: Api, assign: wire.Assign, **other: Any) -> CheckoutAccess | str:
    """Request checkout access for an attempt, as an agent. Return the access, or the error code."""
    given = {"attempt_id": assign.attempt_id, "fence": assign.fence, "incarnation": "i1"} | other
    async with api.session.post(api.url + CHECKOUT_PATH, data=pack_fields(CheckoutRequest(**given))) as answer:
        if answer.status != 200:
            return str((await answer.json())["code"])
        return unpack_fields(CheckoutAccess, await answer.read())


async def passwords(api: Api, assign: wire.Assign, server: str) -> list[str]:
    urls = ("", f"{server}/{NAME}", f"{server}/lib.git", f"{server}/far.git")
    return [(await asked(api, assign, submodule=url)).remote.password for url in urls]  # type: ignore[union-attr]


async def test_a_trusted_attempt_gets_the_credentials_of_its_project(api: Api, server: str) -> None:
    async with an_agent(api, features=EVERY) as (agent, _):
        run_id = await a_run(api)
        assign = await agent.receive(wire.Assign)
        assert (assign.git, assign.run_url) == (a_push(), f"https://ci.example.org/runs/{run_id}")
        assert b"of shop" not in wire.pack_message(assign)
        assert await passwords(api, assign, server) == [f"of {NAME}", f"of {NAME}", "of lib", ""]
        assert (await asked(api, assign)).stranger == ""  # type: ignore[union-attr]
        assert [await asked(api, assign, **other) for other in ({"fence": 1}, {"incarnation": "i2"})] == [
            "stale_fence"
        ] * 2
        assert "repository:lib" in str((await api.call("GET", "/api/v1/audit"))[1])


async def test_a_submodule_finds_a_renamed_repository_unless_another_has_its_url(api: Api, server: str) -> None:
    await a_repository(api, "a", url=f"{server}/new.git", former_urls=(f"{server}/old.git", f"{server}/lib.git"))
    async with an_agent(api, features=EVERY) as (agent, _):
        await a_run(api)
        assign = await agent.receive(wire.Assign)
        found: Any = [await asked(api, assign, submodule=f"{server}/{name}.git") for name in ("old", "lib")]
        assert [one.remote.url for one in found] == [f"{server}/new.git", f"{server}/lib.git"]


async def test_untrusted_attempt_gets_only_its_repositorys_credentials(api: Api, server: str) -> None:
    async with an_agent(api, features=EVERY) as (agent, _):
        strangers = set()
        for number in (1, 2):
            await a_run(api, git=a_pull_request(number, is_fork=True))
            assign = await agent.receive(wire.Assign)
            assert await passwords(api, assign, server) == [f"of {NAME}", f"of {NAME}", "", ""]
            strangers.add((await asked(api, assign)).stranger)  # type: ignore[union-attr]
        assert len(strangers - {""}) == 2


async def test_only_a_trusted_attempt_gets_the_clone_token_for_a_public_repository(tmp_path: Path) -> None:
    async with a_forge(FakeGitHub, tmp_path / "forge") as github, a_master_of(github, tmp_path / "own") as api:
        github.may_clone = lambda *_: True
        assert (await api.call("PUT", "/api/v1/forges/git", json=github.body | {"clone_token": READER}))[0] == 200
        await github.add_repository(NAME)
        await github.push(NAME, {"README": "1"})
        await add_repository(api, NAME, poll_s=86_400, forks="run")
        async with an_agent(api, features=EVERY) as (agent, _):
            for git, password in ((a_push("topic"), READER), (a_pull_request(1, is_fork=True), "")):
                await a_run(api, git=git)
                assert (await asked(api, await agent.receive(wire.Assign))).remote.password == password


async def test_attempt_gets_no_credentials_that_its_task_does_not_need(api: Api, server: str) -> None:
    async with an_agent(api, features=EVERY) as (agent, _):
        await a_run(api, "false")
        assert await asked(api, await agent.receive(wire.Assign)) == "forbidden"
        await a_run(api, "true", a_push("other"))
        assert await asked(api, await agent.receive(wire.Assign), submodule=f"{server}/lib.git") == "forbidden"


@pytest.mark.parametrize(
    ("features", "checkout", "lack"),
    [
        (OF_EARLIER, "false", "lacks runs with a Git context: upgrade it"),
        ((*OF_EARLIER, Feature.FACTS), "true", "has no git for the checkout"),
        ((*OF_EARLIER, Feature.FACTS, Feature.CHECKOUT), "{lfs: true}", "has no git-lfs for the checkout"),
    ],
)
async def test_agent_without_the_needed_git_features_gets_no_task(
    api: Api, features: tuple[Feature, ...], checkout: str, lack: str
) -> None:
    async with an_agent(api, features=features) as (agent, _):
        run_id = await a_run(api, checkout)
        plain = await api.submit()
        assign = await agent.receive(wire.Assign)
        assert (assign.run_id, assign.git, bool(assign.run_url)) == (plain["id"], None, Feature.FACTS in features)
        assert lack in str((await api.call("GET", f"/api/v1/runs/{run_id}/why"))[1])
