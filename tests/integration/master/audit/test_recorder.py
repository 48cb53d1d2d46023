"""The audit log of real masters: each change, login, backup and secret access is recorded as one row, and no row
contains a secret value.
"""

import asyncio
import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from pistage import raft, wire
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.errors import Code, PistageError
from pistage.master.api.access.audit import PROJECT_REMOVED
from pistage.master.api.routes import declared_routes
from pistage.master.audit.descriptions import NAMED_ACTIONS, SECRET_GIVEN_ACTION, action_of
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.entries import unpack_entry
from pistage.wire.secrets import (
    REGISTRY_LOGIN_PATH,
    SECRETS_OF_MANY_PATH,
    ManySecretsRequest,
    RegistryLoginRequest,
)
from pistage.wire.stored_files import pack_fields
from tests.support.master.api.browsers import SESSION, a_browser, log_in
from tests.support.master.approvals import decide, waiting
from tests.support.master.audit import rows_of, said, until_refusals
from tests.support.master.backup.clusters import back_up, restore
from tests.support.master.fakes import HELLO_YAML, TOKEN, Api, a_log, a_master, an_agent
from tests.support.master.join_tokens import a_line, join
from tests.support.master.secrets.secret_requests import FEATURES, RELEASE, asked
from tests.support.master.three_masters import three_masters
from tests.support.master.triggers import deliveries
from tests.support.master.users import a_user
from tests.support.waiting import until

VALUE = "correct horse battery staple"


@pytest.fixture
def key(tmp_path: Path) -> dict[str, Any]:
    make_key_file(tmp_path / "key")
    return {"cluster_key_file": tmp_path / "key"}


def of_request(row: dict[str, Any]) -> dict[str, Any]:
    """Return the details of a row, without the `before.*` and `after.*` settings."""
    return {name: value for name, value in row["details"].items() if "." not in name}


def test_each_write_route_has_a_unique_audit_action() -> None:
    routes = declared_routes()
    assert NAMED_ACTIONS.keys() <= {f"{route.method} {route.template}" for route in routes}
    changes = Counter(action_of(route.method, route.template) for route in routes if route.is_change)
    assert {action for action, count in changes.items() if count > 1} <= {SECRET_GIVEN_ACTION, "login"}
    assert action_of("DELETE", "/api/v1/projects/{name}") == PROJECT_REMOVED


async def test_submission_and_its_audit_row_share_one_raft_entry(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        ada = await a_user(api, "ada", default="editor")
        run = await ada.submit(headers={"Idempotency-Key": "once"})
        await asyncio.gather(*(ada.submit(headers={"Idempotency-Key": "twice"}) for _ in range(2)))
        await ada.submit(headers={"Idempotency-Key": "once"})
        assert (await ada.call("POST", "/api/v1/runs", data="no: definition"))[0] == 422
        assert (await ada.call("DELETE", "/api/v1/actions/None"))[0] == 404
        first, _ = await rows_of(api)
    assert first | {"id": 0, "at": 0, "first_at": 0} == {
        **{"id": 0, "at": 0, "first_at": 0, "count": 1},
        **{"user": "ada", "credential": f"token {ada.token_id}", "address": "127.0.0.1", "project": "default"},
        **{"action": "runs.create", "target": "", "outcome": "done"},
        "details": {"run": run["id"], "pipeline": "Hello"},
        "changes": [],
    }
    log = a_log(tmp_path)
    entries = [unpack_entry(one.payload) for one in log.entries if one.kind is raft.EntryKind.NORMAL]
    log.close()
    assert [row.user for command, row in entries if row and getattr(command, "run_id", "") == run["id"]] == ["ada"]
    assert not any(isinstance(command, c.RecordAudit) for command, _ in entries)


async def test_each_request_is_one_audit_row_without_secret_values(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        await api.submit(HELLO_YAML + "schedule: {cron: '0 2 1 1 *'}\nafter: [Other]\n")
        with_secret = {"definition": HELLO_YAML + "inputs: {pin: {secret: true}}\n", "with": {"pin": VALUE}}
        _, run = await api.call("POST", "/api/v1/runs", json=with_secret)
        await api.call("POST", f"/api/v1/runs/{run['id']}/cancel?reason={VALUE}")
        await api.call("PUT", "/api/v1/secrets/db", json={"value": VALUE, "actions": ["Release"]})
        await api.call("PUT", "/api/v1/registries/ghcr.io", json={"username": VALUE, "password": VALUE})
        await api.call("PUT", "/api/v1/notices/ops", json={"url": "https://example.org/horse", "secret": VALUE})
        await deliveries.put(api, secret=VALUE)
        rows = await rows_of(api)
    assert [(*said(row, "action", "target"), of_request(row)) for row in rows] == [
        ("runs.create", "", {"pipeline": "Hello"}),
        ("runs.create", "", {"pipeline": "Hello", "run": run["id"]}),
        ("runs.cancel", run["id"], {"run": run["id"]}),
        ("secrets.set", "db", {"actions": "Release", "version": 1}),
        ("registries.set", "ghcr.io", {"version": 1}),
        ("notices.set", "ops", {}),
        ("webhooks.set", "build", {}),
    ]
    assert "horse" not in json.dumps(rows)


async def test_audit_rows_record_granted_roles_and_tokens(api: Api) -> None:
    await api.call("PUT", "/api/v1/projects/shop", json={"quota": {"runs": 3}})
    await api.call("PUT", "/api/v1/users/ci", json={"kind": "service", "is_operator": True})
    await api.call("PUT", "/api/v1/members/ci?project=shop", json={"role": "runner"})
    _, token = await api.call("POST", "/api/v1/tokens", json={"user": "ci", "project": "shop", "role": "viewer"})
    rows = await rows_of(api)
    assert [(*said(row, "project", "action", "target"), of_request(row)) for row in rows] == [
        ("shop", "projects.set", "shop", {"runs": 3}),
        ("", "users.set", "ci", {"kind": "service", "operator": True}),
        ("shop", "members.set", "ci", {"user": "ci", "role": "runner"}),
        ("shop", "tokens.create", "", {"user": "ci", "role": "viewer", "token": token["id"]}),
    ]


async def test_failed_change_is_recorded_as_failed(api: Api) -> None:
    async with an_agent(api) as (agent, _):
        assert (await api.call("POST", f"/api/v1/agents/{agent.id}/revoke"))[0] == 409
    assert [said(row) for row in await rows_of(api)][1:] == [("cluster", "", "agents.revoke", agent.id, "failed")]


async def test_logins_logouts_joins_and_backups_record_the_caller(api: Api) -> None:
    await a_user(api, "ada", default="viewer")
    _, link = await api.call("POST", "/api/v1/users/ada/invitation")
    code = link["url"].partition("#")[2]
    async with a_browser(api.url) as browser:
        await browser.call("DELETE", SESSION)  # not logged in yet
        await log_in(browser, code=code)
        _, session = await browser.call("GET", SESSION)
        await browser.call("DELETE", SESSION)
        await log_in(browser, token=TOKEN)
    invitation = await a_line(api)
    assert await join(api, invitation, agent_id := wire.new_id()) == 204
    async with api.session.get(f"{api.url}/api/v1/cluster/snapshot") as backup:
        await backup.read()
    rows = await rows_of(api)
    assert [said(row, "user", "action") for row in rows] == [
        ("cluster", "users.invitation"),
        ("ada", "login"),
        ("ada", "logout"),
        ("cluster", "login"),
        ("cluster", "agents.invitations"),
        (f"agent:{agent_id}", "agents.join"),
        ("cluster", "backup"),
    ]
    assert rows[1]["credential"] == rows[2]["credential"] == session["credential"]
    assert (rows[4]["details"]["invitation"], rows[5]["credential"]) == (
        invitation["id"],
        f"invitation {invitation['id']}",
    )
    assert code not in json.dumps(rows)


async def test_secret_access_is_recorded_before_the_secret_is_sent(
    tmp_path: Path, key: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path / "m", **key) as api, an_agent(api, **FEATURES) as (agent, _):
        for name in ("token", "other"):
            await api.call("PUT", f"/api/v1/secrets/{name}", json={"value": VALUE})
        await api.call("PUT", "/api/v1/registries/docker.io", json={"username": "ada", "password": VALUE})
        for _ in range(2):
            await api.submit(RELEASE.replace("{TOKEN: token}", "{TOKEN: token, OTHER: other}"))
        assigns = [await agent.receive(wire.Assign) for _ in range(2)]
        one = {"attempt_id": assigns[0].attempt_id, "fence": assigns[0].fence, "incarnation": "i1"}
        many = ManySecretsRequest(attempts={each.attempt_id: each.fence for each in assigns}, incarnation="i1")
        for path, body in (
            (SECRETS_OF_MANY_PATH, many),
            (REGISTRY_LOGIN_PATH, RegistryLoginRequest(**one, registry="docker.io")),
        ):
            async with api.session.post(api.url + path, data=pack_fields(body)) as answer:
                assert VALUE.encode() in await answer.read()
        *of_many, login = rows = await rows_of(api, action=SECRET_GIVEN_ACTION)
        assert {(row["details"]["attempt"], row["target"]) for row in of_many} == {
            (each.attempt_id, name) for each in assigns for name in ("token", "other")
        }
        assert [row["id"] - rows[0]["id"] for row in of_many] == [0, 1, 2, 3]  # written by one command
        assert said(login) == ("agent:fake", "default", SECRET_GIVEN_ACTION, "registry:docker.io", "done")
        assert VALUE not in json.dumps(rows)

        async def without_leader(_replica: Replica, _command: c.Command) -> None:
            raise PistageError(Code.UNAVAILABLE, "this master is not the leader")

        with monkeypatch.context() as deposed:
            deposed.setattr(Replica, "propose", without_leader)
            assert await asked(api, assigns[0]) == "unavailable"
        await api.call("PUT", "/api/v1/secrets/token", json={"agents": ["zone=elsewhere"]})
        assert await asked(api, assigns[0]) == "forbidden"
        (refused,) = await until_refusals(api, 1, project="default")
        assert (refused["user"], refused["details"]["run"]) == ("agent:fake", assigns[0].run_id)


async def test_request_through_a_follower_is_recorded_once(tmp_path: Path, key: dict[str, Any]) -> None:
    async with three_masters(tmp_path, **key) as masters:
        leader = await masters.leader()
        await until(lambda: all(one.context.audit.is_on for one in masters.up.values()))
        follower = Api(masters.session, next(url for url in masters.urls if url != leader.url))
        assert (await follower.call("PUT", "/api/v1/secrets/token", json={"value": VALUE}))[0] == 200
        async with an_agent(leader, **FEATURES) as (agent, _):
            await follower.submit(RELEASE)
            assert await asked(follower, await agent.receive(wire.Assign)) == {"token": VALUE}
        await deliveries.put(follower)
        assert [(await deliveries.send(follower))[0] for _ in range(2)] == [201, 200]
        async with follower.session.get(f"{follower.url}/api/v1/cluster/snapshot") as backup:
            await backup.read()
        assert (await follower.call("POST", "/api/v1/cluster/transfer", json={}))[0] == 200
        await masters.stop(leader.url)
        await masters.leader(other_than=leader.url)
        rows = await rows_of(follower)
        assert [said(row, "user", "action", "address") for row in rows] == [
            ("cluster", "secrets.set", "127.0.0.1"),
            ("agent:fake", "agents.join", "127.0.0.1"),
            ("cluster", "runs.create", "127.0.0.1"),
            ("agent:fake", SECRET_GIVEN_ACTION, "127.0.0.1"),
            ("cluster", "webhooks.set", "127.0.0.1"),
            ("webhook:build", "webhooks.deliver", "127.0.0.1"),
            ("cluster", "backup", "127.0.0.1"),
            ("cluster", "cluster.transfer", "127.0.0.1"),
        ]
        # Covers the leader and a follower, which either rejects the request itself or forwards it.
        for url in masters.up:
            assert (await Api(masters.session, url).call("POST", SESSION, json={"token": "wrong"}))[0] == 401
            assert (await Api(masters.session, url).call("GET", SESSION, headers={"Authorization": ""}))[0] == 401
        for master in masters.up.values():
            await master.context.audit.flush()
        assert sum(row["count"] for row in await rows_of(follower, outcome="refused")) == 4


async def test_requests_succeed_unaudited_until_all_masters_support_the_audit_log(
    tmp_path: Path, key: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "NEWEST", 3)
    async with a_master(tmp_path / "m", **key) as api, an_agent(api, **FEATURES) as (agent, _):
        await api.call("PUT", "/api/v1/secrets/token", json={"value": VALUE})
        await api.submit(RELEASE)
        assert await asked(api, await agent.receive(wire.Assign)) == {"token": VALUE}
        assert (await api.call("GET", SESSION, headers={"Authorization": ""}))[0] == 401
        assert (await api.call("POST", "/api/v1/cluster/confirm"))[0] == 200
        await api.master.context.audit.flush()
        assert await rows_of(api) == []


async def test_read_only_trial_restore_adds_no_audit_rows(tmp_path: Path) -> None:
    async with a_master(tmp_path / "old") as api:
        await api.call("PUT", "/api/v1/queues/fast", json={"priority": 5})
        await back_up(api, tmp_path / "backups")
    restore(tmp_path / "trial", tmp_path / "backups", is_trial=True)
    async with a_master(tmp_path / "trial") as api:
        assert (await api.call("GET", SESSION, headers={"Authorization": ""}))[0] == 401
        assert (await api.call("POST", f"{SESSION}/links", json={}))[0] == 201
        await back_up(api, tmp_path / "more")
        await api.master.context.audit.flush()
        assert [row["action"] for row in await rows_of(api)] == ["queues.set"]


async def test_repeated_requests_are_recorded_once(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        bob = await a_user(api, "bob", default="runner")
        run_id = (await api.submit(HELLO_YAML + "approve: true\n"))["id"]
        await waiting(api, run_id)
        for _ in range(2):
            assert (await api.call("PUT", "/api/v1/users/ada", headers={"Idempotency-Key": "one"}))[0] == 201
            assert (await decide(bob, run_id))[0] == 200
        assert [row["action"] for row in await rows_of(api)] == ["runs.create", "users.set", "runs.approve"]
