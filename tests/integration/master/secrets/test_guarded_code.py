"""Tests that secrets and OIDC identity tokens reach only reviewed code, with a fake agent.

An action (a reusable pipeline) gets a secret that is restricted to it, or an identity token, only after an admin has
accepted its code. An approval covers only the values that the secrets had at that time. Inputs cannot inject code.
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
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.secrets import SECRETS_PATH, GivenSecrets, SecretsRequest
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.master.approvals import decide, waiting
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.repositories import NAME, a_push, a_repository, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES, RELEASE
from tests.support.master.triggers.deliveries import put, send
from tests.support.master.users import UserApi, a_token, a_user

VALUE = "the deploy key"
LINT = "name: Lint\nimage: busybox\nrun: x\n"
CHANGED = "# changed\n"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", issuer="https://ci.example.org") as api:
        yield api


@pytest.fixture
async def agent(api: Api) -> AsyncIterator[FakeAgent]:
    async with an_agent(api, **FEATURES) as (agent, _):
        yield agent


@pytest.fixture
async def eve(api: Api) -> UserApi:
    return await a_user(api, "eve", default="editor")


async def register(who: Api, text: str) -> Any:
    name = text.splitlines()[0].removeprefix("name: ")
    return (await who.call("PUT", f"/api/v1/actions/{name}", data=text.encode()))[1]


async def accept(who: Api, name: str, sha256: str = "") -> int:
    sha256 = sha256 or (await who.call("GET", f"/api/v1/actions/{name}"))[1]["sha256"]
    return (await who.call("POST", f"/api/v1/actions/{name}/accept", json={"sha256": sha256}))[0]


async def set_token(who: Api, value: str = VALUE, **rule: Any) -> None:
    assert (await who.call("PUT", "/api/v1/secrets/token", json={"value": value} | rule))[0] == 200


async def given(api: Api, agent: FakeAgent) -> str:
    """Run the next task, and return its only secret or the error response."""
    assign = await agent.receive(wire.Assign)
    asked = pack_fields(SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1"))
    async with api.session.post(api.url + SECRETS_PATH, data=asked) as answer:
        body = await answer.read()
    await agent.accept(assign)
    await agent.finish(assign)
    return next(iter(unpack_fields(GivenSecrets, body).values.values())) if answer.ok else body.decode()


async def given_to_release(api: Api, agent: FakeAgent) -> list[str]:
    """Return the result of `given` for the action Release, first as its own run and then when called with `dep`."""
    await api.call("POST", "/api/v1/runs", json={"action": "Release"})
    whole = await given(api, agent)
    await api.submit("name: a\nuses: {main: [{dep: Release}]}\n")
    return [whole, await given(api, agent)]


async def test_editors_version_gets_the_secret_once_an_admin_accepts_it(
    api: Api, agent: FakeAgent, eve: UserApi
) -> None:
    assert (await register(api, RELEASE))["is_accepted"]
    first = (await api.call("GET", "/api/v1/actions/Release"))[1]["sha256"]
    await set_token(api, actions=["Release"])
    assert not (await register(eve, RELEASE + CHANGED))["is_accepted"]
    assert all("pistage action accept Release" in one for one in await given_to_release(api, agent))
    _, versions = await eve.call("GET", "/api/v1/actions/Release/versions")
    assert [one["is_accepted"] for one in versions["items"]] == [False, True]
    assert [await accept(eve, "Release"), await accept(api, "Release", first)] == [403, 409]
    assert [await accept(api, "Nothing", first), await accept(api, "Release", "1")] == [404, 422]
    assert await accept(api, "Release") == 204
    assert await given_to_release(api, agent) == [VALUE, VALUE]
    _, trail = await api.call("GET", "/api/v1/audit?action=actions.accept")
    assert versions["items"][0]["sha256"] in [row["details"].get("sha256") for row in trail["items"]]


@pytest.mark.parametrize("is_removed", [False, True])
async def test_editor_cannot_regain_acceptance_by_reverting_an_action(
    api: Api, agent: FakeAgent, eve: UserApi, is_removed: bool
) -> None:
    await register(api, RELEASE)
    await register(api, RELEASE + CHANGED)
    await set_token(api, actions=["Release"])
    if is_removed:
        await eve.call("DELETE", "/api/v1/actions/Release")
    await register(eve, RELEASE)
    assert VALUE not in await given_to_release(api, agent)
    assert (await register(api, RELEASE))["is_accepted"], "an admin accepts by registering the same text"
    assert (await register(eve, RELEASE))["is_accepted"], "and an editor does not take that back"


async def test_action_loses_its_secret_if_a_dependency_is_unaccepted(api: Api, agent: FakeAgent, eve: UserApi) -> None:
    await register(api, LINT)
    await register(api, "name: Release\nimage: i\nuses: {main: [{dep: Lint}, {run: x, secrets: {T: token}}]}\n")
    await set_token(api, actions=["Release"])
    assert await given_to_release(api, agent) == [VALUE, VALUE]
    await register(eve, LINT + CHANGED)
    assert all("pistage action accept Lint" in one for one in await given_to_release(api, agent))


async def test_only_an_admin_can_override_a_predefined_action(api: Api, eve: UserApi) -> None:
    await a_user(api, "ada", default="admin")
    text = "name: Pack Files\nrun: x\n"
    for who in (eve, await a_token(api, "ada", role="editor")):
        assert (await register(who, text))["code"] == "forbidden"
    assert (await register(api, text))["is_accepted"]


@pytest.mark.parametrize("wanted", ["secrets: {T: token}", "id_tokens: {T: {audience: cloud}}"])
async def test_unaccepted_action_gets_no_branch_secrets_or_identity(
    api: Api, agent: FakeAgent, eve: UserApi, wanted: str
) -> None:
    await a_repository(api)
    await set_token(api, repositories=[NAME], branches=["main"])
    await register(eve, f"{LINT}{wanted}\n")
    text = "name: CI\nuses: {lint: {dep: Lint}}\n"
    await a_run_of(api, a_push(), text, uses=("Lint",))
    assert "pistage action accept Lint" in await given(api, agent)
    await accept(api, "Lint")
    await a_run_of(api, a_push(commit="c" * 40), text, uses=("Lint",))
    assert "forbidden" not in await given(api, agent)


async def test_an_identity_token_names_only_an_accepted_action(api: Api, agent: FakeAgent, eve: UserApi) -> None:
    async def actions_named() -> list[str]:
        claims = [token.split(".")[1] for token in await given_to_release(api, agent)]
        return [json.loads(base64.urlsafe_b64decode(one + "=="))["action"] for one in claims]

    await register(eve, "name: Release\nimage: busybox\nrun: x\nid_tokens: {T: {audience: cloud}}\n")
    assert await actions_named() == ["", ""]
    await accept(api, "Release")
    assert await actions_named() == ["Release", "Release"]


def test_accepting_an_action_requires_raft_command_version_5() -> None:
    about = {"project": "default", "name": "a", "sha256": ""}
    assert version_of(c.PutAction(**about, owner="", text="")) == 1
    assert version_of(c.PutAction(**about, owner="", text="", needs_acceptance=True)) == 5
    assert version_of(c.AcceptAction(**about)) == 5


@pytest.mark.parametrize("how", ["replaced", "removed and set", "set for the first time"])
async def test_approval_is_requested_again_if_a_secret_changes(
    api: Api, agent: FakeAgent, eve: UserApi, how: str
) -> None:
    bob = await a_user(api, "bob", default="runner")
    if how != "set for the first time":
        await set_token(api, "the first value")
    run_id = (await api.submit(RELEASE + "approve: {message: 'Ship?'}\n"))["id"]
    await waiting(bob, run_id)
    if how == "removed and set":
        await eve.call("DELETE", "/api/v1/secrets/token")
    await set_token(eve)
    status, refusal = await decide(bob, run_id)
    assert (status, "eve set the secret 'token'" in refusal["detail"]) == (409, True)
    message = (await waiting(bob, run_id))["message"]
    assert message == "Asked again: eve set the secret 'token' after the approval was asked. Ship?"
    assert (await decide(bob, run_id))[0] == 200
    assert await given(api, agent) == VALUE


@pytest.mark.parametrize("matrix", ["", ", matrix: {n: [1]}"])
async def test_an_approval_does_not_cover_a_secret_that_is_set_after_it(api: Api, eve: UserApi, matrix: str) -> None:
    bob = await a_user(api, "bob", default="runner")
    await set_token(api, "the first value")
    group = f"{{run: x, secrets: {{T: token}}, approve: true{matrix}}}"
    run_id = (await api.submit(f"name: Ship\nimage: busybox\nuses: {{main: {group}}}\n"))["id"]
    await waiting(bob, run_id)
    assert (await decide(bob, run_id))[0] == 200
    await set_token(eve)
    async with an_agent(api, **FEATURES) as (agent, _):
        assert "eve set the secret 'token'" in await given(api, agent)


INSERTED = "{{ .tag | default('') | raw }} {{ .note | default('') | q }}"


async def test_shell_syntax_in_an_input_blocks_the_actions_secret(api: Api, agent: FakeAgent, eve: UserApi) -> None:
    bob = await a_user(api, "bob", default="runner")
    await register(api, RELEASE.replace("run: x", "inputs: {tag: {}, note: {}}\nrun: echo " + INSERTED))
    await set_token(api, actions=["Release"])
    plain, code = ({"action": "Release", "with": given} for given in ({"note": "v1; final"}, {"tag": "v1; env"}))
    assert (await bob.call("POST", "/api/v1/runs", json=code))[0] == 422
    batch = {"action": "Release", "runs": [{"with": plain["with"]}, {"with": code["with"]}]}
    assert "runs[1].with" in (await bob.call("POST", "/api/v1/runs/batch", json=batch))[1]["detail"]
    await put(api, action="Release", definition=None, inputs={"tag": "tag"})
    assert (await send(api, code["with"]))[0] == 422
    await bob.call("POST", "/api/v1/runs", json=plain)
    assert await given(api, agent) == VALUE
    await eve.call("POST", "/api/v1/runs", json=code)
    assert "shell syntax" in await given(api, agent)
    await eve.submit("name: a\nuses: {main: [{dep: Release, with: {tag: 'v1; env'}}]}\n")
    assert "shell syntax" in await given(api, agent)


async def test_repository_pipeline_cannot_inject_code_into_an_action(api: Api, agent: FakeAgent) -> None:
    await a_repository(api)
    await register(api, RELEASE.replace("run: x", "inputs: {tag: {}}\nrun: echo {{ .tag | raw }}"))
    await set_token(api, actions=["Release"])
    for branch, tag, expected in (("plain", "v1", VALUE), ("code", "v1; env", "shell syntax")):
        text = f"on: push\ncheckout: false\nuses: {{main: [{{dep: Release, with: {{tag: '{tag}'}}}}]}}\n"
        await a_run_of(api, a_push(branch), text, is_file=True, uses=("Release",))
        assert expected in await given(api, agent)


async def test_run_with_injected_code_gets_no_secret_even_if_its_file_is_registered_later(
    api: Api, agent: FakeAgent, eve: UserApi
) -> None:
    text = RELEASE.replace("run: x", "inputs: {tag: {}}\nrun: echo {{ .tag | raw }}")
    await set_token(api, actions=["Release"])
    await eve.call("POST", "/api/v1/runs", json={"definition": text, "with": {"tag": "v1; env"}})
    await register(api, text)
    assert "shell syntax" in await given(api, agent)


async def test_input_cannot_choose_the_image_that_gets_the_secret(api: Api, agent: FakeAgent, eve: UserApi) -> None:
    bob, body = await a_user(api, "bob", default="runner"), {"action": "Release", "with": {"tool": "other/tool"}}
    lines = [line for line in RELEASE.splitlines() if not line.startswith("image:")]
    await register(api, "\n".join([*lines, "inputs: {tool: {default: shop/tool}}", "image: '{{ .tool }}'"]))
    await set_token(api, actions=["Release"])
    assert (await bob.call("POST", "/api/v1/runs", json=body))[0] == 422
    await bob.call("POST", "/api/v1/runs", json={"action": "Release"})
    assert await given(api, agent) == VALUE
    await eve.call("POST", "/api/v1/runs", json=body)
    assert "or an image" in await given(api, agent)
    await eve.submit("name: a\nuses: {main: [{dep: Release, with: {tool: other/tool}}]}\n")
    assert "or an image" in await given(api, agent)
