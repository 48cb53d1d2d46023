"""Tests of how a real master protects secret inputs: secret values that are submitted with a run.

They include registry passwords written in pipeline files. They never appear in plain text in a file or response, and
are retained only while needed. A migration encrypts passwords that were stored in plain text, and erases them from the
Raft log.
"""

from __future__ import annotations

import asyncio
import hmac
import json
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.background import running
from pistage.core import ids
from pistage.core.commands import ForgetLog
from pistage.core.features import Feature
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets import stored_passwords
from pistage.master.secrets.cluster_key import make_key_file, replace_key
from pistage.master.secrets.stored_passwords import PasswordMigration
from pistage.wire import Assign
from tests.support.e2e.processes import until
from tests.support.live_files import contents_in
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.history import compact_history
from tests.support.master.secrets.secret_requests import asked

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
    """Return the stored secret inputs as sorted (name, value) pairs."""
    store = api.master.context.secrets
    async with store._replica.reader.snapshot() as snapshot:
        names = [row["name"] for row in await snapshot.rows("SELECT name FROM secret WHERE name GLOB 'given:*'")]
        found = await store.read_all(snapshot, "default", names)
    return sorted((name, secret.value.decode()) for name, secret in found.items())


async def test_secret_input_appears_in_no_file_or_response(tmp_path: Path, key: dict[str, Any]) -> None:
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


async def test_idempotency_digest_does_not_reveal_secret_inputs(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        bodies = [json.dumps({"definition": DEPLOY, "with": {"token": "1234"}}), json.dumps({"definition": pipeline()})]
        for body in (one.encode() for one in bodies):
            sent: dict[str, Any] = {"data": body, "headers": {"Idempotency-Key": sha256(body).hexdigest()[:9]}}
            first, again = [await api.call("POST", "/api/v1/runs", **sent) for _ in range(2)]
            assert (first[0], again[0], first[1]["id"]) == (201, 200, again[1]["id"])
        async with api.master.context.replica.reader.single() as snapshot:
            stored = [row["sha256"] for row in await snapshot.rows("SELECT sha256 FROM request")]
        assert not {sha256(body.encode()).hexdigest() for body in bodies} & set(stored)


async def test_registry_password_is_extracted_from_pipeline_files(tmp_path: Path, key: dict[str, Any]) -> None:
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
        # The same pipeline file creates no new version.
        assert (await api.call("PUT", "/api/v1/actions/P", data=pipeline()))[1]["version"] == 1
        assert files_with(tmp_path / "m") == []


async def test_password_field_cannot_reference_another_secret_input(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        await api.call("POST", "/api/v1/runs", json={"definition": DEPLOY, "with": {"token": "of somebody else"}})
        ((name, _value),) = await given(api)
        await agent.receive(Assign)
        await api.submit(pipeline())
        assert list((await asked(api, await agent.receive(Assign))).values()) == [VALUE]
        await api.submit(pipeline(name))
        assert list((await asked(api, await agent.receive(Assign))).values()) == [name]


async def test_unreferenced_secret_inputs_are_deleted(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        values = api.master.context.given_values
        kept = await api.submit(pipeline())
        await values.keep("default", {"given:" + "0" * 32: "nobody needs it"}, "ada")
        await values.forget(wire.now_ms() - 60_000)
        assert len(await given(api)) == 2
        await values.forget(wire.now_ms())
        assert [value for _, value in await given(api)] == [VALUE]
        await api.call("POST", f"/api/v1/runs/{kept['id']}/cancel?now=1")
        assert await compact_history(api.master.context.replica) == 1
        await values.forget(wire.now_ms())
        assert [value for _, value in await given(api)] == [VALUE]
        assert (await api.call("DELETE", f"/api/v1/runs/{kept['id']}"))[0] in {200, 204}
        await values.forget(wire.now_ms())
        assert await given(api) == []


async def test_secret_inputs_survive_a_cluster_key_rotation(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        await api.submit(pipeline())
    replace_key(key["cluster_key_file"])
    async with a_master(tmp_path / "m", **key) as api:
        assert (await api.call("POST", "/api/v1/secrets/rotate"))[0] == 200
        assert [value for _, value in await given(api)] == [VALUE]


async def test_secret_input_is_rejected_without_a_cluster_key(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m") as api:
        status, problem = await api.call("POST", "/api/v1/runs", json={"definition": DEPLOY, "with": {"token": VALUE}})
        assert (status, "pistage cluster key" in problem["hint"]) == (409, True)
        run = await api.submit(pipeline())
        _, source = await api.call("GET", f"/api/v1/runs/{run['id']}/source")
        assert source["definition"] == pipeline()


async def test_schedule_must_use_a_stored_secret_for_a_secret_input(tmp_path: Path, key: dict[str, Any]) -> None:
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


async def test_webhook_takes_secret_inputs_only_as_literal_payload_values(tmp_path: Path, key: dict[str, Any]) -> None:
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


async def test_migration_leaves_the_state_unchanged_if_the_log_trim_fails(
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


async def test_plain_text_passwords_are_encrypted_and_erased_from_the_log(tmp_path: Path, key: dict[str, Any]) -> None:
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
    async with a_master(tmp_path / "m", **key) as api:  # restarts from the trimmed Raft log
        assert (await api.call("GET", f"/api/v1/runs/{run['id']}"))[0] == 200


async def test_reelected_leader_migrates_passwords_stored_in_the_meantime(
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


async def test_new_leader_searches_only_runs_after_the_recorded_search(
    tmp_path: Path, key: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def wait(_: PasswordMigration) -> None:
        await asyncio.Event().wait()

    async def unchanged(text: str, project: str, owner: str) -> str:
        return text

    read: list[str] = []
    without = stored_passwords._without
    monkeypatch.setattr(PasswordMigration, "serve", wait)
    monkeypatch.setattr(stored_passwords, "_COMMITTED_WITHIN_MS", 0)
    monkeypatch.setattr(
        stored_passwords, "_without", lambda of, text, name: read.append(text) or without(of, text, name)
    )
    async with a_master(tmp_path / "m", **key) as api:
        old = await api.submit(pipeline("an old password").replace('"P"', '"Old"').replace('"t"', '"Old"'))
        await until(lambda: wire.now_ms() > ids.time_of(old["id"]))
        await PasswordMigration(api.master.context.replica, api.master.context.given_values)._search()
        assert any("Old" in text for text in read)
    read.clear()
    async with a_master(tmp_path / "m", **key) as api:
        values = api.master.context.given_values
        monkeypatch.setattr(values, "take_passwords", unchanged)
        await api.submit(pipeline())
        await PasswordMigration(api.master.context.replica, values)._search()
        assert VALUE in [value for _, value in await given(api)]
        assert not any("Old" in text for text in read)


async def test_data_under_a_lost_key_can_be_replaced_or_recovered_later(tmp_path: Path) -> None:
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
