"""Tests of which secrets the master delivers to (fake) agents.

An agent gets only the secrets of its own task attempts, and only if each secret's access rule allows it. A bound secret
has a rule that restricts it, for example to certain agents or actions (reusable pipelines).
"""

from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core.features import Feature
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.secrets import (
    SECRETS_OF_MANY_PATH,
    SECRETS_PATH,
    ManyGivenSecrets,
    ManySecretsRequest,
    SecretsRequest,
)
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.master import join_tokens
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.secrets.secret_requests import FEATURES, RELEASE, asked
from tests.support.master.users import a_user


@pytest.fixture
def settings(tmp_path: Path) -> dict[str, Any]:
    make_key_file(tmp_path / "key")
    return {"cluster_key_file": tmp_path / "key"}


async def assigned(api: Api, text: str, **rule: Any) -> dict[str, str] | str:
    """Set the secret with `rule` and submit `text`. Return the secrets that the agent gets, or the error code."""
    status, _ = await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2"} | rule)
    assert status == 200
    async with an_agent(api, **FEATURES) as (agent, _):
        await api.submit(text)
        return await asked(api, await agent.receive(wire.Assign))


async def test_only_the_agent_that_has_the_attempt_gets_its_secrets(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api:
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2"})
        await api.call("PUT", "/api/v1/secrets/other", json={"value": "another"})
        async with an_agent(api, **FEATURES) as (agent, _):
            await api.submit(RELEASE)
            assign = await agent.receive(wire.Assign)
            assert await asked(api, assign) == {"token": "hunter2"}
            assert await asked(api, assign, incarnation="i2") == "stale_fence"
            assert await asked(api, assign, fence=assign.fence + 1) == "stale_fence"
            await agent.accept(assign)
            await agent.finish(assign)
            assert await asked(api, assign) == "stale_fence"


async def test_missing_secret_returns_not_found(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api, **FEATURES) as (agent, _):
        await api.submit(RELEASE)
        assert await asked(api, await agent.receive(wire.Assign)) == "not_found"


@pytest.mark.parametrize(
    ("text", "rule", "is_given"),
    [
        (RELEASE, {"actions": ["Release"]}, True),
        (RELEASE + "# not what is registered\n", {"actions": ["Release"]}, False),
        (RELEASE, {"actions": ["Other"]}, False),
        ("name: a\nuses: {main: [{dep: Release}]}\n", {"actions": ["Release"]}, True),
        ("name: a\nuses: {main: [{dep: Release, image: mine}]}\n", {"actions": ["Release"]}, False),
        (RELEASE, {"agents": ["zone=prod"]}, True),
        (RELEASE, {"agents": ["zone=prod", "gpu=true"]}, False),
    ],
)
async def test_secret_is_given_only_if_its_rule_matches(
    tmp_path: Path, settings: dict[str, Any], text: str, rule: dict[str, Any], is_given: bool
) -> None:
    async with a_master(tmp_path / "m", **settings) as api:
        await api.call("PUT", "/api/v1/actions/Release", data=RELEASE.encode())
        assert await assigned(api, text, **rule) == ({"token": "hunter2"} if is_given else "forbidden")


async def test_denial_on_the_wrong_agent_suggests_an_agent_selector(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api, **FEATURES) as (agent, _):
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2", "agents": ["gpu=true"]})
        await api.submit(RELEASE)
        assign = await agent.receive(wire.Assign)
        request = SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1")
        async with api.session.post(api.url + SECRETS_PATH, data=pack_fields(request)) as answer:
            assert "agent: 'gpu=true'" in (await answer.json())["hint"]


async def test_action_with_a_mounted_directory_gets_no_bound_secret(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api, **FEATURES) as (agent, _):
        await api.call("PUT", "/api/v1/actions/Release", data=RELEASE.encode())
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2", "actions": ["Release"]})
        body = {"action": "Release", "mounts": [{"source": "/mine", "target": "/usr/bin"}]}
        status, _ = await api.call("POST", "/api/v1/runs", json=body)
        assert status == 201
        assert await asked(api, await agent.receive(wire.Assign)) == "forbidden"


async def test_bound_secret_cannot_be_passed_as_an_action_parameter(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api, **FEATURES) as (agent, _):
        await api.call(
            "PUT", "/api/v1/actions/Release", data=b"name: Release\nimage: i\nrun: say $PISTAGE_PARAM_NOTE\n"
        )
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2", "actions": ["Release"]})
        body = {"action": "Release", "with": {"note": {"from_secret": "token"}}}
        assert (await api.call("POST", "/api/v1/runs", json=body))[0] == 201
        assert await asked(api, await agent.receive(wire.Assign)) == "forbidden"


async def test_agent_without_secret_support_gets_no_task_with_secrets(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api):
        run = await api.submit(RELEASE)
        _, why = await api.call("GET", f"/api/v1/runs/{run['id']}/why")
        assert "lacks secrets: upgrade it" in str(why)


async def test_batch_request_omits_attempts_whose_secrets_fail(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api, **FEATURES) as (agent, _):
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2"})
        texts = (RELEASE, RELEASE, RELEASE.replace("TOKEN: token", "TOKEN: none"))
        assigns = []
        for text in texts:
            await api.submit(text)
            assigns.append(await agent.receive(wire.Assign))
        asked = ManySecretsRequest(attempts={one.attempt_id: one.fence for one in assigns}, incarnation="i1")
        async with api.session.post(api.url + SECRETS_OF_MANY_PATH, data=pack_fields(asked)) as answer:
            given = unpack_fields(ManyGivenSecrets, await answer.read()).values
        assert given == {one.attempt_id: {"token": "hunter2"} for one in assigns[:2]}


async def test_submission_warns_about_a_missing_secret(tmp_path: Path, settings: dict[str, Any]) -> None:
    skipped = "{image: busybox, run: x, when: .never is defined, secrets: {A: of-a-skipped-step}}"
    text = f"name: R\nuses: {{a: [{{image: busybox, run: x, secrets: {{T: token}}}}, {skipped}]}}\n"
    async with a_master(tmp_path / "m", **settings) as api:
        nightly = f"{text}schedule: '@daily'\n"
        for sent in (text, nightly):
            (warning,) = (await api.submit(sent))["warnings"]
            assert (warning["code"], warning["severity"]) == ("no-secret", "warning")
            assert "no secret 'token'" in warning["message"] and "pistage secret set token" in warning["hint"]
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2"})
        assert (await api.submit(text))["warnings"] == []


async def refusal(api: Api, assign: wire.Assign) -> str:
    request = SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1")
    status, problem = await api.call("POST", SECRETS_PATH, data=pack_fields(request))
    assert status == 403
    return str(problem["detail"])


@pytest.mark.parametrize("text", [RELEASE, "name: a\nretry: 0\nuses: {main: [{dep: Release}]}\n"])
async def test_only_the_current_version_of_an_action_gets_its_secret(
    tmp_path: Path, settings: dict[str, Any], text: str
) -> None:
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api, **FEATURES) as (agent, _):
        await api.call("PUT", "/api/v1/actions/Release", data=RELEASE.encode())
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2", "actions": ["Release"]})
        await api.submit(text)
        assign = await agent.receive(wire.Assign)
        await api.call("PUT", "/api/v1/actions/Release", data=f"{RELEASE}# mended\n".encode())
        assert "a version that was replaced" in await refusal(api, assign)
        await api.call("PUT", "/api/v1/actions/Release", data=RELEASE.encode())
        assert await asked(api, assign) == {"token": "hunter2"}


async def test_denial_explains_that_the_action_shares_its_container(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api, **FEATURES) as (agent, _):
        await api.call("PUT", "/api/v1/actions/Release", data=RELEASE.encode())
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2", "actions": ["Release"]})
        run = await api.submit("name: a\nretry: 0\nuses: {main: [{dep: Release}, {run: cat .netrc}]}\n")
        assert [one["code"] for one in run["warnings"]] == ["not-isolated"]
        assert "Release shares its container with a step" in await refusal(api, await agent.receive(wire.Assign))


@pytest.mark.parametrize(
    ("role", "value", "is_given"),
    [("admin", "a && b", True), ("editor", "a && b", False), ("admin", "a && {{ 1 }}", False)],
)
async def test_only_an_accepted_constant_may_be_code_in_an_action_with_a_bound_secret(
    tmp_path: Path, settings: dict[str, Any], role: str, value: str, is_given: bool
) -> None:
    inner = "name: Inner\nimage: a\ninputs: {before: {}}\nsecrets: {TOKEN: token}\nrun: '{{ .before | raw }}'\n"
    outer = f"name: Outer\ntasks: {{a: {{dep: Inner, with: {{before: '{value}'}}}}}}\n"
    async with a_master(tmp_path / "m", **settings) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        await api.call("PUT", "/api/v1/actions/Inner", data=inner.encode())
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2", "actions": ["Inner"]})
        author = await a_user(api, "ada", default=role)
        await author.call("PUT", "/api/v1/actions/Outer", data=outer.encode())
        _, linted = await author.call("POST", "/api/v1/lint", data=outer.encode())
        hints = [one["hint"] for one in linted["findings"] if one["code"] == "not-isolated"]
        assert ["without shell syntax" in hint for hint in hints] == ([] if is_given else [True])
        await api.call("POST", "/api/v1/runs", json={"action": "Outer"})
        assert await asked(api, await agent.receive(wire.Assign)) == ({"token": "hunter2"} if is_given else "forbidden")


async def test_secret_cannot_be_bound_to_a_predefined_action(tmp_path: Path, settings: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **settings) as api:
        body = {"value": "hunter2", "actions": ["Set Commit Status"]}
        status, problem = await api.call("PUT", "/api/v1/secrets/token", json=body)
        assert status == 422 and "predefined" in problem["detail"]
        await api.call("PUT", "/api/v1/actions/Set Commit Status", data=b"name: Set Commit Status\nrun: x\n")
        assert (await api.call("PUT", "/api/v1/secrets/token", json=body))[0] == 200


@pytest.mark.parametrize(("granted", "given"), [({}, "forbidden"), ({"gpu": "true"}, {"token": "hunter2"})])
async def test_self_reported_agent_labels_do_not_unlock_secrets(
    tmp_path: Path, settings: dict[str, Any], granted: dict[str, str], given: Any
) -> None:
    async with a_master(tmp_path / "m", **settings) as api, join_tokens.shown(api, "a") as own:
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2", "agents": ["gpu=true"]})
        await join_tokens.join(api, await join_tokens.a_line(api, labels=granted), "a")
        async with join_tokens.connected(own, "a", labels={"gpu": "true"}) as (agent, _):
            await api.submit(RELEASE)
            assert await asked(own, await agent.receive(wire.Assign)) == given
