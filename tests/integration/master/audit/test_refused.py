"""Rejected requests in the audit log of a real master, including floods and periods when the master cannot write."""

import asyncio
import json
import logging
import re
from pathlib import Path

import pytest

from pistage.core import commands as c
from pistage.errors import Code, PistageError
from pistage.master.api.routes import declared_routes
from pistage.master.audit.refusals import KINDS_OF_SENDER_MAX
from pistage.master.consensus.replica import Replica
from pistage.master.web.permissions import OPEN
from tests.support.master.audit import rows_of, said, until_refusals
from tests.support.master.fakes import HELLO_YAML, Api, a_master
from tests.support.master.people import a_project, a_user, propose
from tests.support.master.triggers import deliveries

STRANGER = {"Authorization": "Bearer hunter2"}


async def test_rejections_are_recorded_without_the_submitted_values(api: Api) -> None:
    await a_project(api, "other")
    ada, bob = await a_user(api, "ada", default="viewer"), await a_user(api, "bob")
    await propose(api, c.RevokeToken(id=bob.token_id))
    await deliveries.put(api)
    assert (await ada.call("PUT", "/api/v1/secrets/db", json={"value": "hunter2"}))[0] == 403
    assert (await ada.call("DELETE", f"/api/v1/queues/{ada.token}%1b[2J"))[0] == 403
    assert (await ada.call("GET", "/api/v1/runs?project=other"))[0] == 404
    assert (await ada.call("GET", "/api/v1/runs/nothing"))[0] == 404  # not an access rejection
    assert (await bob.call("GET", "/api/v1/runs"))[0] == 401
    assert (await api.call("GET", "/api/v1/runs/hunter2?project=hunter2", headers=STRANGER))[0] == 401
    assert (await api.call("GET", "/api/v1/hunter2", headers=STRANGER))[0] == 401
    assert (await api.call("POST", "/api/v1/session", json={"code": "hunter2"}, headers=STRANGER))[0] == 401
    assert (await deliveries.send(api, headers=deliveries.signed(b"other")))[0] == 403
    rows = await until_refusals(api, 8)
    assert [(*said(row, "user", "project", "action", "target"), row["details"]["status"]) for row in rows] == [
        ("ada", "default", "secrets.set", "db", 403),
        ("ada", "", "queues.remove", f"pst_{ada.token_id}_*\\x1b[2J", 403),
        ("ada", "other", "runs.read", "", 404),
        ("", "default", "runs.read", "", 401),
        ("", "", "runs.read", "", 401),
        ("", "", "unknown", "", 401),
        ("", "", "login", "", 401),
        ("", "default", "webhooks.deliver", "build", 403),
    ]
    assert rows[3]["credential"] == f"token {bob.token_id}"
    assert "hunter2" not in json.dumps(rows)


async def test_flood_of_rejections_is_aggregated_without_hiding_others(
    api: Api, caplog: pytest.LogCaptureFixture
) -> None:
    ada = await a_user(api, "ada", default="viewer")
    routes = [route for route in declared_routes() if route.permission not in OPEN] * 3
    caplog.set_level(logging.INFO)
    caplog.clear()
    for route in routes:
        assert (await api.call(route.method, re.sub(r"{\w+}", "x", route.template), headers=STRANGER))[0] == 401
    await api.submit()
    assert (await ada.call("POST", "/api/v1/runs", data=HELLO_YAML))[0] == 403
    await api.master.context.audit.flush()
    rows = await rows_of(api)
    assert [said(row, "user", "outcome") for row in rows if row["user"]] == [("cluster", "done"), ("ada", "refused")]
    of_flood = [row for row in rows if not row["user"]]
    assert sum(row["count"] for row in of_flood) == len(routes)
    assert len({said(row) for row in of_flood}) == KINDS_OF_SENDER_MAX + 1
    assert len(of_flood) < len(routes) / 5
    assert [one for one in caplog.records if not one.name.startswith(("pistage.master.consensus", "asyncio"))] == []


async def test_rows_are_buffered_while_the_disk_is_full(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    tried = asyncio.Event()

    async def without_space(_replica: Replica, _command: c.Command) -> None:
        tried.set()
        raise PistageError(Code.STORAGE, "the disk is full")

    with monkeypatch.context() as full:
        full.setattr(Replica, "propose", without_space)
        assert (await api.call("GET", "/api/v1/runs", headers=STRANGER))[0] == 401
        await tried.wait()
        async with api.session.get(f"{api.url}/api/v1/cluster/snapshot") as backup:
            assert (backup.status, (await backup.read())[:6]) == (200, b"SQLite")
        assert await rows_of(api) == []
    await until_refusals(api, 1)
    assert [said(row, "action", "count") for row in await rows_of(api)] == [("backup", 1), ("runs.read", 1)]


async def test_stopping_master_flushes_its_rejection_counts(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for _ in range(5):
            await api.call("GET", "/api/v1/runs", headers=STRANGER)
    async with a_master(tmp_path) as api:
        assert sum(row["count"] for row in await rows_of(api)) == 5
