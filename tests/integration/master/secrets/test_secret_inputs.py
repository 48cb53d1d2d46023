"""Secret values that runs are given: in no file and in no answer, and there for as long as they are needed."""

from __future__ import annotations

import hmac
import json
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.background import running
from pistage.core.commands import ForgetLog
from pistage.core.model import Feature
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.cluster_key import make_key_file, replace_key
from pistage.master.secrets.stored_passwords import PasswordMigration
from pistage.wire import Assign
from tests.support.e2e.processes import until
from tests.support.live_files import contents_in
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.secrets.asking import asked

VALUE = "hunter2hunter2"
DEPLOY = "name: Deploy\nimage: i\ninputs: {token: {secret: true}}\nrun: deploy\n"


def pipeline(password: str = VALUE) -> str:
    auth = {"username": "robot", "password": password, "serveraddress": "127.0.0.1:5000"}
    step = {"name": "s", "image": "127.0.0.1:5000/i", "authConfig": auth}
    return json.dumps({"name": "P", "pipelineTasks": [{"name": "t", "steps": [step]}]})


@pytest.fixture
def key(tmp_path: Path) -> dict[str, Any]:
    make_key_file(tmp_path / "key")
    return {"cluster_key_file": tmp_path / "key"}


def files_with(directory: Path) -> list[Path]:
    return [path for path, content in contents_in(directory) if VALUE.encode() in content]


async def given(api: Api) -> list[tuple[str, str]]:
    """The names of given values, and these values."""
    store = api.master.context.secrets
    async with store._replica.reader.snapshot() as snapshot:
        names = [row["name"] for row in await snapshot.rows("SELECT name FROM secret WHERE name GLOB 'given:*'")]
        found = await store.read_all(snapshot, "default", names)
    return sorted((name, secret.value.decode()) for name, secret in found.items())


async def test_the_value_of_a_secret_input_is_in_no_file_and_no_answer(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        body = {"definition": DEPLOY, "with": {"token": VALUE}}
        status, run = await api.call("POST", "/api/v1/runs", json=body)
        assert status == 201
        answers = [(await api.call("GET", f"/api/v1/runs/{run['id']}{path}"))[1] for path in ("", "/plan", "/source")]
        assert VALUE not in str([run, answers])
        ((_, value),) = await given(api)
        assert value == VALUE
        assert answers[2]["with"] == {}
        step = answers[1]["plan"]["tasks"][0]["body"]["children"][0]
        assert [(one["variable"], one["name"]) for one in step["secrets"]] == [("PISTAGE_PARAM_TOKEN", "given:")]
        assert files_with(tmp_path / "m") == []
        _, again = await api.call(
            "POST", "/api/v1/runs/batch", json={"definition": DEPLOY, "runs": [{"with": {"token": "x"}}]}
        )
        assert len(again["items"]) == 1
        assert [value for _, value in await given(api)] in ([VALUE, "x"], ["x", VALUE])


async def test_a_repeated_submission_is_known_by_a_digest_that_reveals_no_value(
    tmp_path: Path, key: dict[str, Any]
) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        bodies = [json.dumps({"definition": DEPLOY, "with": {"token": "1234"}}), json.dumps({"definition": pipeline()})]
        for body in (one.encode() for one in bodies):
            sent: dict[str, Any] = {"data": body, "headers": {"Idempotency-Key": sha256(body).hexdigest()[:9]}}
            first, again = [await api.call("POST", "/api/v1/runs", **sent) for _ in range(2)]
            assert (first[0], again[0], first[1]["id"]) == (201, 200, again[1]["id"])
        async with api.master.context.replica.reader.single() as snapshot:
            stored = [row["sha256"] for row in await snapshot.rows("SELECT sha256 FROM request")]
        assert not {sha256(body.encode()).hexdigest() for body in bodies} & set(stored)


async def test_the_password_of_a_registry_is_taken_out_of_definitions(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        run = await api.submit(pipeline())
        ((name, value),) = await given(api)
        assert value == VALUE
        _, source = await api.call("GET", f"/api/v1/runs/{run['id']}/source")
        assert source["definition"] == pipeline(name)
        assert (await api.call("PUT", "/api/v1/actions/P", data=pipeline()))[0] == 201
        schedule = {"definition": pipeline(), "schedule": {"cron": "0 3 1 1 *"}}
        assert (await api.call("PUT", "/api/v1/schedules/yearly", json=schedule))[0] == 200
        assert (await api.call("PUT", "/api/v1/webhooks/push", json={"definition": pipeline()}))[0] == 201
        assert (await api.call("PUT", "/api/v1/actions/P", data=pipeline()))[1]["version"] == 1  # the same text
        assert files_with(tmp_path / "m") == []


async def test_an_agent_gets_the_password_for_an_attempt_and_no_other_value_in_its_place(
    tmp_path: Path, key: dict[str, Any]
) -> None:
    async with a_master(tmp_path / "m", **key) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        await api.call("POST", "/api/v1/runs", json={"definition": DEPLOY, "with": {"token": "of somebody else"}})
        ((name, _value),) = await given(api)
        await agent.receive(Assign)
        await api.submit(pipeline())
        assert list((await asked(api, await agent.receive(Assign))).values()) == [VALUE]
        await api.submit(pipeline(name))
        assert list((await asked(api, await agent.receive(Assign))).values()) == [name]


async def test_what_nothing_names_is_forgotten(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        values = api.master.context.given_values
        kept = await api.submit(pipeline())
        await values.keep("default", {"given:" + "0" * 32: "nobody needs it"}, "ada")
        await values.forget(wire.now_ms() - 60_000)
        assert len(await given(api)) == 2
        await values.forget(wire.now_ms())
        assert [value for _, value in await given(api)] == [VALUE]
        await api.call("POST", f"/api/v1/runs/{kept['id']}/cancel?now=1")
        assert (await api.call("DELETE", f"/api/v1/runs/{kept['id']}"))[0] in {200, 204}
        await values.forget(wire.now_ms())
        assert await given(api) == []


async def test_they_move_to_a_new_key_with_the_others(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        await api.submit(pipeline())
    replace_key(key["cluster_key_file"])
    async with a_master(tmp_path / "m", **key) as api:
        assert (await api.call("POST", "/api/v1/secrets/rotate"))[0] == 200
        assert [value for _, value in await given(api)] == [VALUE]


async def test_without_a_cluster_key_a_secret_input_is_refused_and_a_password_stays(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m") as api:
        status, problem = await api.call("POST", "/api/v1/runs", json={"definition": DEPLOY, "with": {"token": VALUE}})
        assert (status, "pistage cluster key" in problem["hint"]) == (409, True)
        run = await api.submit(pipeline())
        _, source = await api.call("GET", f"/api/v1/runs/{run['id']}/source")
        assert source["definition"] == pipeline()


async def test_a_schedule_must_name_a_stored_secret(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        schedule = {"definition": DEPLOY, "schedule": {"cron": "0 3 1 1 *", "with": {"token": VALUE}}}
        status, problem = await api.call("PUT", "/api/v1/schedules/yearly", json=schedule)
        assert (status, VALUE in str(problem)) == (422, False)
        schedule["schedule"]["with"] = {"token": {"from_secret": "deploy-token"}}  # type: ignore[index]
        assert (await api.call("PUT", "/api/v1/schedules/yearly", json=schedule))[0] == 200
        _, run = await api.call("POST", "/api/v1/schedules/yearly/run")
        _, plan = await api.call("GET", f"/api/v1/runs/{run['id']}/plan")
        assert [one["name"] for one in plan["plan"]["tasks"][0]["body"]["children"][0]["secrets"]] == ["deploy-token"]
        _, source = await api.call("GET", f"/api/v1/runs/{run['id']}/source")
        assert source["with"] == {"token": {"from_secret": "deploy-token"}}
        assert files_with(tmp_path / "m") == []


async def test_a_webhook_keeps_no_secret_and_its_payload_names_none(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        webhook: dict[str, Any] = {"definition": DEPLOY, "with": {"token": VALUE}}
        status, problem = await api.call("PUT", "/api/v1/webhooks/push", json=webhook)
        assert (status, VALUE in str(problem)) == (422, False)
        webhook = {"definition": DEPLOY, "inputs": {"token": "token"}, "secret": "s" * 32}
        assert (await api.call("PUT", "/api/v1/webhooks/push", json=webhook))[0] == 201
        for token, expected in ((VALUE, 201), ({"from_secret": "deploy-token"}, 422)):
            payload = json.dumps({"token": token}).encode()
            signature = hmac.new(b"s" * 32, payload, "sha256").hexdigest()
            headers = {"X-Hub-Signature-256": f"sha256={signature}"}
            assert (await api.call("POST", "/hooks/push", data=payload, headers=headers))[0] == expected
        assert [value for _, value in await given(api)] == [VALUE]
        assert files_with(tmp_path / "m") == []


async def test_the_state_keeps_what_is_in_clear_until_the_log_is_cut(
    tmp_path: Path, key: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path / "m") as api:
        run = await api.submit(pipeline())
        webhook = {"definition": DEPLOY, "secret": VALUE * 2}
        assert (await api.call("PUT", "/api/v1/webhooks/push", json=webhook))[0] == 201
    refused: list[object] = []
    propose = Replica.propose

    async def without_cuts(replica: Replica, command: Any) -> Any:
        if isinstance(command, ForgetLog):
            refused.append(command)
            raise PistageError(Code.UNAVAILABLE, "the leader dies here")
        return await propose(replica, command)

    monkeypatch.setattr(Replica, "propose", without_cuts)
    async with a_master(tmp_path / "m", **key) as api:
        await until(lambda: len(refused) == 2)
        _, source = await api.call("GET", f"/api/v1/runs/{run['id']}/source")
        assert source["definition"] == pipeline()
        assert await given(api) == []


async def test_what_was_stored_in_clear_is_sealed_and_gone_from_the_log(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m") as api:
        run = await api.submit(pipeline())
        await api.call("POST", f"/api/v1/runs/{run['id']}/cancel?now=1")
        await api.call("PUT", "/api/v1/actions/P", data=pipeline())
        schedule = {"definition": pipeline(), "schedule": {"cron": "0 3 1 1 *"}}
        await api.call("PUT", "/api/v1/schedules/yearly", json=schedule)
        webhook = {"definition": pipeline(), "secret": VALUE * 2}
        assert (await api.call("PUT", "/api/v1/webhooks/push", json=webhook))[0] == 201
        await api.call("PUT", "/api/v1/notices/chat", json={"url": f"https://chat.example.org/{VALUE}"})
        assert files_with(tmp_path / "m") != []
    async with a_master(tmp_path / "m", **key) as api:
        await until(lambda: not files_with(tmp_path / "m"))
        ((name, value),) = await given(api)
        assert value == VALUE
        _, source = await api.call("GET", f"/api/v1/runs/{run['id']}/source")
        assert source["definition"] == pipeline(name)
        assert (await api.call("PUT", "/api/v1/actions/P", data=pipeline()))[1]["version"] == 1
        _, again = await api.call("POST", f"/api/v1/runs/{run['id']}/retry")
        assert again["name"] == "P"
        assert files_with(tmp_path / "m") == []
    async with a_master(tmp_path / "m", **key) as api:  # its log begins where it was cut
        assert (await api.call("GET", f"/api/v1/runs/{run['id']}"))[0] == 200


async def test_a_master_that_leads_again_looks_for_what_another_has_stored(
    tmp_path: Path, key: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unchanged(text: str, project: str, owner: str) -> str:
        return text

    async with a_master(tmp_path / "m", **key) as api:
        values = api.master.context.given_values
        await until(lambda: not values.has_passwords_left)
        monkeypatch.setattr(values, "take_passwords", unchanged)
        await api.submit(pipeline())
        async with running(PasswordMigration(api.master.context.replica, values).serve()):
            await until(partial(given, api))
        assert [value for _, value in await given(api)] == [VALUE]


async def test_what_a_lost_key_sealed_is_set_again_or_opens_when_it_turns_up(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    settings = {"cluster_key_file": new, "lost_cluster_keys": make_key_file(old).fingerprint}
    make_key_file(new)
    webhook = {"definition": "name: A\nrun: x\n", "secret": "s" * 32}
    delivery: dict[str, Any] = {"data": b"{}", "headers": {"X-Gitlab-Token": "s" * 32}}
    async with a_master(tmp_path / "m", cluster_key_file=old) as api:
        await api.submit(pipeline())
        await api.call("PUT", "/api/v1/webhooks/push", json=webhook)
    async with a_master(tmp_path / "m", **settings) as api:
        assert (await api.call("POST", "/hooks/push", **delivery))[0] == 503
        await api.call("PUT", "/api/v1/webhooks/push", json=webhook)
        assert (await api.call("POST", "/hooks/push", **delivery))[0] == 201
    new.write_text(new.read_text() + old.read_text())
    async with a_master(tmp_path / "m", **settings) as api:
        assert [value for _, value in await given(api)] == [VALUE]
