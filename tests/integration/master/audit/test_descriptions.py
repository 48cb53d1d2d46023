"""Tests of the details that a real master records in each entry (row) of its audit log.

Examples are settings before and after a change, the names of denied secrets, and the labels of joining agents.
"""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.master.audit.refusals import KINDS_OF_SENDER_MAX
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.master.audit import rows_of, said
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.secrets.secret_requests import FEATURES, RELEASE, asked
from tests.support.master.users import a_user

VALUE = "correct-horse-battery-staple"
HOOK = {"definition": HELLO_YAML, "secret": VALUE}
#: Each case has a path, two request bodies, and a setting with its value after each request.
CHANGES = [
    ("secrets/db", {"value": VALUE, "actions": ["A"]}, {"actions": ["A", "B"]}, "actions", "A", "A,B"),
    ("secrets/db", {"value": VALUE}, {"value": VALUE * 2}, "version", 1, 2),
    ("projects/shop", {"is_strict": True}, {"is_strict": False}, "is_strict", True, False),
    ("members/ada", {"role": "viewer"}, {"role": "admin"}, "default.role", "viewer", "admin"),
    ("retention/Build", {"history_runs_max": 43}, {"history_runs_max": 2}, "history_runs_max", 43, 2),
    ("queues/fast", {"priority": 5}, {"priority": 0}, "priority", 5, 0),
    ("queues/open", {"allows_untrusted": True}, {"allows_untrusted": False}, "allows_untrusted", True, False),
    ("webhooks/build", HOOK | {"untrusted": True}, HOOK | {"untrusted": False}, "untrusted", True, False),
    (
        "notices/chat",
        {"url": f"http://127.0.0.1/{VALUE}", "headers": {"Authorization": VALUE}, "secret": VALUE},
        {"url": f"https://127.0.0.1/?{VALUE}", "headers": {}},
        *("url", "http://127.0.0.1/…", "https://127.0.0.1/…"),
    ),
]


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "master", cluster_key_file=tmp_path / "key", notice_allow=("127.0.0.1/32",)) as api:
        yield api


def sides(row: dict[str, Any], name: str) -> tuple[Any, Any]:
    return row["details"].get(f"before.{name}"), row["details"].get(f"after.{name}")


async def test_audit_rows_show_settings_before_and_after_each_change(api: Api) -> None:
    await a_user(api, "ada")
    for path, *bodies, name, first, second in CHANGES:
        for body in bodies:
            assert (await api.call("PUT", f"/api/v1/{path}", json=body))[0] < 300, path
        assert (await api.call("DELETE", f"/api/v1/{path}"))[0] < 300, path
        added, changed, removed = (await rows_of(api))[-3:]
        assert (sides(added, name), sides(changed, name)) == ((None, first), (first, second)), path
        assert sides(removed, name) == (None if second is False else second, None), path
    assert "horse" not in json.dumps(await rows_of(api))


async def test_user_removal_records_roles_and_stopped_dependents(api: Api) -> None:
    await (await a_user(api, "ada", default="editor")).submit()
    await api.call("DELETE", "/api/v1/users/ada")
    (row,) = await rows_of(api, action="users.remove")
    assert (sides(row, "default.role"), row["details"]["dependents"]) == (("editor", None), "run default Hello#1")


async def test_each_denied_secret_is_recorded_once_per_attempt(api: Api) -> None:
    for name, agents in (("token", ["zone=a"]), ("open", []), ("other", ["zone=b"])):
        await api.call("PUT", f"/api/v1/secrets/{name}", json={"value": VALUE, "agents": agents})
    runs = []
    async with an_agent(api, **FEATURES) as (agent, _):
        for _ in range(KINDS_OF_SENDER_MAX + 2):
            await api.submit(RELEASE.replace("{TOKEN: token}", "{TOKEN: token, OPEN: open, OTHER: other}"))
            assign = await agent.receive(wire.Assign)
            assert [await asked(api, assign) for _ in range(3)] == ["forbidden"] * 3
            runs.append(assign.run_id)
            await agent.finish(assign)
    rows = [row for row in await rows_of(api, outcome="refused", project="default") if row["target"]]
    assert [(row["details"]["run"], row["target"]) for row in rows] == [
        (run, name) for run in runs for name in ("token", "other")
    ]
    assert "zone" in rows[0]["details"]["reason"]


async def test_agent_is_recorded_when_it_joins_or_changes_labels(api: Api) -> None:
    agent_id = wire.new_id()
    for zone in ("a", "a", "prod"):
        async with an_agent(api, agent_id, labels={"zone": zone}):
            pass
    joined, changed = await rows_of(api)
    assert said(joined, "user", "credential", "action", "target") == (
        "agent:fake",
        "cluster token",
        "agents.join",
        agent_id,
    )
    assert sides(changed, "labels") == ('{"zone":"a"}', '{"zone":"prod"}')


async def test_a_rename_shows_both_names(api: Api) -> None:
    await a_user(api, "ada")
    assert (await api.call("POST", "/api/v1/users/ada/rename", json={"name": "ida"}))[0] == 200
    assert [sides(row, "name") for row in await rows_of(api)] == [("ada", "ida")]


async def test_action_rows_show_version_and_acceptance_changes(api: Api) -> None:
    await api.call("PUT", "/api/v1/actions/Hello", data=HELLO_YAML)
    await (await a_user(api, "ada", default="editor")).call("PUT", "/api/v1/actions/Hello", data=f"{HELLO_YAML}# new\n")
    changed = (await rows_of(api))[-1]
    assert (sides(changed, "version"), sides(changed, "is_accepted")) == ((1, 2), (True, False))
    await api.call("POST", "/api/v1/actions/Hello/accept", json={"sha256": changed["details"]["after.sha256"]})
    assert sides((await rows_of(api))[-1], "is_accepted") == (False, True)
