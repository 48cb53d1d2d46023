"""Reading the audit log through the API and `pistage audit`: permissions, filters, pagination and retention."""

import asyncio
import json
from itertools import product
from pathlib import Path

from pistage.core import commands as c
from pistage.master.audit.retention import AuditRetention
from pistage.master.state.queries.access import audit_queries
from pistage.master.state.queries.access.audit_queries import AuditFilter
from tests.support import program
from tests.support.master.audit import rows_of, said
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.state.query_plans import Explained
from tests.support.master.users import a_project, a_token, a_user, propose


async def record(api: Api, count: int = 1, **fields: object) -> None:
    entries = tuple(c.AuditEntry(**{"action": "test", "target": str(number)} | fields) for number in range(count))
    await propose(api, c.RecordAudit(entries=entries))


async def test_project_admins_see_only_their_projects_audit_rows(api: Api) -> None:
    await a_project(api, "other")
    for project in ("", "default", "other"):
        await record(api, project=project)
    ada = await a_user(api, "ada", other="admin", default="editor")
    await a_user(api, "olga", is_operator=True)
    narrowed = await a_token(api, "olga", project="other")
    assert [row["project"] for row in await rows_of(api)] == ["", "default", "other"]
    for rows in (await rows_of(api, project="other"), await rows_of(ada, project="other"), await rows_of(narrowed)):
        assert [row["project"] for row in rows] == ["other"]
    await record(api, project="other", action="projects.remove", target="other")
    assert await rows_of(ada, project="other") == []  # the rows belong to an earlier project with the same name
    assert (await ada.call("GET", "/api/v1/audit"))[0] == 403


async def test_audit_rows_are_filtered_and_paginated(api: Api) -> None:
    await record(api, 5, user="ada")
    later = api.master.context.replica.now_ms() + 1
    refused = c.AuditEntry(user="bob", action="login", outcome=c.AuditOutcome.REFUSED)
    await propose(api, c.RecordAudit(at=later, entries=(refused,)))
    *of_ada, of_bob = await rows_of(api, limit=2)
    assert [row["target"] for row in of_ada] == list("01234")
    for wanted in ({"user": "bob"}, {"action": "login"}, {"outcome": "refused"}, {"since": of_bob["at"]}):
        assert await rows_of(api, **wanted) == [of_bob]
    for wanted in ({"user": "ada", "action": "test"}, {"outcome": "done"}, {"until": of_bob["at"]}):
        assert await rows_of(api, limit=3, **wanted) == of_ada
    for wrong in ("cursor=x", "outcome=good", "since=yesterday", "limit=0"):
        status, problem = await api.call("GET", f"/api/v1/audit?{wrong}")
        assert (status, problem["detail"].partition(":")[0]) == (400, wrong.partition("=")[0])


async def test_every_filter_combination_uses_an_index_range() -> None:
    explained = Explained()
    for user, action, project, outcome in product((None, "a"), (None, "b"), (None, "c"), (None, *c.AuditOutcome)):
        wanted = AuditFilter(since=0, before=(1, 1), user=user, action=action, project=project, outcome=outcome)
        await audit_queries.newest_rows(explained, wanted, 50)
    explained.db.close()
    steps = [step for step in explained.steps if "subquery" not in step]  # the subquery has a limit
    assert [step for step in steps if not (step.startswith("SEARCH") and "at>? AND at<?" in step)] == []


async def test_audit_command_prints_rows_without_control_characters(api: Api, tmp_path: Path) -> None:
    async def audit(*arguments: str) -> tuple[str, str]:
        environ = {"HOME": str(tmp_path), "PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN}
        code, printed, note = await program.call(["audit", *arguments], environ)
        assert code == 0, note
        return printed.decode(), note.decode()

    await record(api, 600, user="ada")
    bob = await a_user(api, "bob", default="viewer")
    await bob.call("DELETE", "/api/v1/actions/%1b%5d0;x%07%c2%9b%e2%80%ae%0a")
    await api.master.context.audit.flush()
    as_json, _ = await audit("--since", "7d", "-o", "json")
    assert [row["user"] for row in json.loads(as_json)] == ["bob"] + ["ada"] * 600
    table, note = await audit()
    assert (len(table.splitlines()), "the newest 50 rows" in note) == (51, True)
    assert table.splitlines()[1].split()[2:7] == ["bob", "127.0.0.1", "default", "actions.remove", "refused"]
    for printed in (table, as_json):
        assert ("u202e" in printed, printed.replace("\n", "").isprintable()) == (True, True)

    await api.call("PUT", "/api/v1/members/bob", json={"role": "admin"})
    _, entry, change = (await audit("--limit", "1"))[0].splitlines()
    assert ("members.set" in entry, "before." in entry) == (True, False)
    assert change.strip() == "default.role: viewer -> admin"


async def test_old_rows_are_removed_in_batches(api: Api) -> None:
    replica = api.master.context.replica
    await record(api, 2_500)
    border = replica.now_ms() + 1
    await propose(api, c.RecordAudit(at=border, entries=(c.AuditEntry(action="young"),)))
    retention = AuditRetention(replica, lambda: border + 60_000, kept_s=60)
    removed: list[object] = []
    replica.on_applied(
        lambda outcome: removed.extend(value for key, value in outcome.value.items() if key == "removed")
    )
    for _ in range(2):
        await retention.remove_old_rows()
    assert removed == [1000, 1000, 500]
    assert [said(row, "action") for row in await rows_of(api)] == [("young",)]


async def test_leader_removes_rows_after_the_retention_period(tmp_path: Path) -> None:
    async with a_master(tmp_path, audit_kept="1s") as api, asyncio.timeout(120):
        await record(api)
        while await rows_of(api):  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0.05)
