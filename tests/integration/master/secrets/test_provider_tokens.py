"""Tests of `provider_token`: the tokens that a GitHub App creates for steps, and the secret that replaces them."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from pistage import wire
from pistage.core.definition import lint_pipeline
from pistage.core.plans.git import GitFacts
from pistage.wire.secrets import SECRETS_PATH, GivenSecrets, SecretsRequest
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.servers import a_forge, a_master_of, add_repository, route_of
from tests.support.master.fakes import Api, FakeAgent, an_agent
from tests.support.master.repositories import NAME, a_push, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES

READS = "name: CI\nimage: busybox\nrun: x\nretry: 0\nprovider_token: true\n"
WRITES = READS.replace("true", "{variable: [A, B], permissions: {issues: read, contents: write}}")


@dataclass
class Scene:
    api: Api
    agent: FakeAgent
    forge: FakeGitHub

    async def ask(self, assign: wire.Assign) -> str:
        """Return the attempt's only secret, or the error response."""
        asked = pack_fields(SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1"))
        async with self.api.session.post(self.api.url + SECRETS_PATH, data=asked) as answer:
            body = await answer.read()
        return "".join(unpack_fields(GivenSecrets, body).values.values()) if answer.ok else body.decode()

    async def start(self, text: str, git: GitFacts | None = None) -> wire.Assign:
        await a_run_of(self.api, git or a_push("topic"), text)
        await self.agent.accept(assign := await self.agent.receive(wire.Assign))
        return assign

    async def given_to(self, text: str, git: GitFacts | None = None) -> str:
        given = await self.ask(assign := await self.start(text, git))
        await self.agent.finish(assign)
        return given


@pytest.fixture
async def scene(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Scene]:
    async with (
        a_forge(getattr(request, "param", FakeGitHubForApp), tmp_path / "forge") as forge,
        a_master_of(forge, tmp_path) as api,
        an_agent(api, **FEATURES) as (agent, _),
    ):
        await forge.add_repository(NAME)
        await forge.push(NAME, {"README": "1"})
        await add_repository(api, NAME, poll_s=86_400)
        yield Scene(api, agent, forge)


async def test_token_is_limited_to_the_repository_and_ends_with_the_attempt(scene: Scene) -> None:
    token = await scene.ask(assign := await scene.start(READS))
    kept = scene.forge.repositories[NAME]
    assert scene.forge.issued[token] == {"repository_ids": [kept.id], "permissions": {"contents": "read"}}
    assert await scene.ask(assign) == token  # as after a restart of the agent
    await scene.agent.finish(assign)

    async def is_revoked() -> bool:
        return token not in scene.forge.issued

    await until(is_revoked, 60)
    _, audit = await scene.api.call("GET", "/api/v1/audit?action=secrets.give")
    assert {row["target"] for row in audit["items"]} == {"provider_token:contents=read"}
    assert "untrusted get no provider tokens" in await scene.given_to(READS, a_push("bot", is_marked_untrusted=True))


async def test_token_writes_only_what_an_admin_and_the_app_allow(scene: Scene) -> None:
    assert "may not write contents" in await scene.given_to(WRITES)
    body = {"forge": "git", "path": NAME, "token_write": ["administration"]}
    assert (await scene.api.call("PUT", route_of(NAME), json=body))[0] == 422
    await add_repository(scene.api, NAME, poll_s=86_400, token_write=["contents"])
    await add_repository(scene.api, NAME, poll_s=86_400)
    assert "give the App these permissions" in await scene.given_to(WRITES, a_push("second"))
    scene.forge.granted |= {"contents": "write", "issues": "write"}
    token = await scene.ask(await scene.start(WRITES, a_push("third")))
    assert scene.forge.issued[token]["permissions"] == {"contents": "write", "issues": "read"}


@pytest.mark.parametrize("scene", [FakeGitHub], indirect=True)
async def test_without_an_app_a_step_gets_the_stored_secret_under_its_rule(scene: Scene) -> None:
    assert "pistage secret set provider-token" in await scene.given_to(WRITES)
    body = {"value": "stored", "untrusted": True, "repositories": [NAME], "branches": ["release/*"]}
    await scene.api.call("PUT", "/api/v1/secrets/provider-token", json=body)
    assert await scene.given_to(WRITES, a_push("release/1")) == "stored"
    assert "this run is for branch other" in await scene.given_to(READS, a_push("other"))
    assert "no provider tokens" in await scene.given_to(READS, a_push("release/2", is_marked_untrusted=True))


@pytest.mark.parametrize(
    ("written", "code"),
    [
        ("yes please", "wrong-kind"),
        ("{permissions: {administration: write}}", "bad-permission"),
        ("true\nenv: {PROVIDER_TOKEN: a}", "set-twice"),
        ("true\nreuse: true", "not-reusable"),
    ],
)
def test_lint_rejects_an_invalid_provider_token(written: str, code: str) -> None:
    assert [one.code for one in lint_pipeline(READS.replace("true", written), actions=None).errors] == [code]


async def test_branch_cannot_create_the_tag_of_a_secret_until_the_grant_names_it(scene: Scene) -> None:
    scene.forge.granted |= {"contents": "write", "issues": "write"}
    await add_repository(scene.api, NAME, poll_s=86_400, token_write=["contents"])
    await scene.api.call("PUT", "/api/v1/secrets/key", json={"value": "a key", "repositories": [NAME], "tags": ["v*"]})
    assert "--token-tag 'v*' --token-branch topic" in await scene.given_to(WRITES, a_push("topic"))
    body = {"forge": "git", "path": NAME, "token_tags": ["refs/tags/v1"]}
    assert (await scene.api.call("PUT", route_of(NAME), json=body))[0] == 422
    await add_repository(scene.api, NAME, poll_s=86_400, token_branches=["topic*"])
    await add_repository(scene.api, NAME, poll_s=86_400)
    assert await scene.ask(await scene.start(WRITES, a_push("topic2"))) in scene.forge.issued
