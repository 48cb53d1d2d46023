"""The projects API of a real master: settings, removal, quotas, and dedicated (fake) agents."""

import asyncio
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.client import Client
from pistage.core import commands as c
from pistage.core.retention import REMOVALS_MAX
from pistage.master.api.access import projects as routes
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state.database import connect_reader
from tests.support.core.plans import a_plan, a_task
from tests.support.master.fakes import HELLO_YAML, TOKEN, Api, a_master, an_agent
from tests.support.master.join_tokens import INVITATIONS, a_line, connected, join, shown
from tests.support.master.users import a_token, a_user, propose

PROJECTS = "/api/v1/projects"
WEB = {"project": "web"}
NO_QUOTA = dict.fromkeys(("runs", "cpus_milli", "memory_bytes", "gpus", "stored_bytes"))
TWO_CORES = HELLO_YAML + "resources: {cpus: 2}\n"


async def put(api: Api, name: str = "web", **body: Any) -> dict[str, Any]:
    status, project = await api.call("PUT", f"{PROJECTS}/{name}", json=body)
    assert status in {200, 201}, project
    return dict(project)


async def listed(api: Api) -> dict[str, Any]:
    return {one["name"]: one for one in (await api.call("GET", PROJECTS))[1]["items"]}


async def until_said(api: Api, run: dict[str, Any], words: str, project: str = "web") -> dict[str, Any]:
    """Wait until the run's `why` response contains `words`, and return the waiting details of its first task."""
    async with asyncio.timeout(60):
        while True:
            _, told = await api.call("GET", f"/api/v1/runs/{run['id']}/why", params={"project": project})
            waiting = told["tasks"][0]["waiting"]
            if waiting is not None and words in waiting["brief"]:
                return dict(waiting)


async def test_project_update_keeps_omitted_settings(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        body = {"is_public": True, "is_strict": True, "uses_shared_agents": False, "quota": {"runs": 2, "gpus": 0}}
        assert (await api.call("PUT", f"{PROJECTS}/web", json=body))[0] == 201
        assert await api.call("PUT", f"{PROJECTS}/web", json={"quota": {"runs": None, "cpus_milli": 500}}) == (
            200,
            body
            | {"name": "web", "role": "admin", "is_configured": False, "used": dict.fromkeys(NO_QUOTA, 0)}
            | {"quota": NO_QUOTA | {"gpus": 0, "cpus_milli": 500}},
        )
        for name in ("Web", "a.b", "a%2Fb", "a:b", "-a", "a%0A", "x" * 51):
            status, problem = await api.call("PUT", f"{PROJECTS}/{name}")
            assert (status, "is not a valid project name" in problem["detail"]) == (422, True), name
        for quota in ({"runs": -1}, {"runs": 1 << 63}, {"runs": "2"}, {"cores": 1}, None):
            assert (await api.call("PUT", f"{PROJECTS}/web", json={"quota": quota}))[0] == 422, quota


async def test_member_has_read_only_access_to_own_projects_and_queues(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        await api.submit(HELLO_YAML + "queue: nights\n")
        await api.submit(params=WEB)
        ada = await a_user(api, "ada", web="admin")
        assert {name: one["role"] for name, one in (await listed(ada)).items()} == {"web": "admin"}
        queues = (await ada.call("GET", "/api/v1/queues"))[1]["items"]
        assert [(one["name"], one["waiting"]) for one in queues] == [("default", 1)]
        assert [(await ada.call(method, f"{PROJECTS}/web"))[0] for method in ("PUT", "DELETE")] == [403, 403]


async def test_configured_project_accepts_a_quota_but_cannot_be_removed(tmp_path: Path) -> None:
    async with a_master(tmp_path, projects=("default", "Old.One")) as api:
        for name in ("default", "Old.One"):
            project = await put(api, name, quota={"runs": 1})
            assert (project["is_configured"], project["quota"]["runs"]) == (True, 1)
            assert (await api.call("DELETE", f"{PROJECTS}/{name}?purge=1"))[0] == 409
        assert (await api.call("DELETE", f"{PROJECTS}/nothing"))[0] == 404


async def test_recreated_project_inherits_nothing_from_a_purged_one(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "master", cluster_key_file=tmp_path / "key") as api, an_agent(api) as (agent, _):
        await put(api, "doomed")
        there = {"project": "doomed"}
        for method, path, given in (
            ("PUT", "actions/Hello", {"data": HELLO_YAML}),
            ("PUT", "schedules/night", {"json": {"action": "Hello", "schedule": {"cron": "@yearly"}}}),
            ("PUT", "webhooks/push", {"json": {"action": "Hello"}}),
            ("PUT", "notices/ops", {"json": {"url": "https://hooks.example/x", "pipelines": []}}),
            ("PUT", "secrets/db", {"json": {"value": "hunter2"}}),
            ("PUT", "retention/Hello", {"json": {"runs_max": 5}}),
            ("POST", "runs", {"data": HELLO_YAML.replace("Hello", "Later") + "after: Build\n"}),
        ):
            assert (await api.call(method, f"/api/v1/{path}", params=there, **given))[0] in {200, 201}, path
        await a_user(api, "ada", doomed="editor")
        await a_token(api, "ada", project="doomed")
        run = await api.submit(params=there, headers={"Idempotency-Key": "k"})
        await agent.finish(await agent.receive(wire.Assign))
        assert (await api.call("POST", f"/api/v1/runs/{run['id']}/pin", params=there))[0] == 200
        status, problem = await api.call("DELETE", f"{PROJECTS}/doomed")
        assert (status, problem["detail"]) == (
            409,
            "project doomed still has 1 run, 1 action, 1 schedule, 1 webhook, 1 `after` trigger, 1 notice receiver,"
            " 1 secret, 1 member, 1 token",
        )
        assert (await api.call("DELETE", f"{PROJECTS}/doomed?purge=1"))[0] == 204
        assert (await api.call("GET", "/api/v1/runs", params=there))[0] == 404
        with closing(connect_reader(api.master.context.replica.reader.path)) as db:
            tables = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
            left = {name for name in tables if "doomed" in str(db.execute(f"SELECT * FROM {name}").fetchall())}
        assert left == {"removed_project", "audit"}
        await put(api, "doomed", quota={"gpus": 0})
        rows = (await api.call("GET", "/api/v1/audit", params={"action": "projects.set"}))[1]["items"]
        assert rows[0]["details"] == {"gpus": 0, "after.gpus": 0, "after.uses_shared_agents": True}
        heir = await a_user(api, "bob", doomed="admin")
        rows = (await heir.call("GET", "/api/v1/audit", params=there))[1]["items"]
        assert "secrets.set" not in {row["action"] for row in rows}
        assert (await api.submit(params=there, headers={"Idempotency-Key": "k"}))["number"] == 1


async def test_the_client_purges_until_no_run_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "_PURGES_MAX", 1)
    async with a_master(tmp_path) as api, Client([api.url], TOKEN) as client:
        await client.put_project("web")
        runs = tuple(c.NewRun(run_id=wire.new_id(), plan=0) for _ in range(REMOVALS_MAX + 1))
        plan = a_plan(a_task(skip_reason="it has nothing to do"))
        await propose(api, c.SubmitRuns(project="web", owner="cluster", plans=(plan,), runs=runs, source=""))
        await client.remove_project("web", is_purged=True)
        assert [one["name"] for one in await client.fetch_projects()] == ["default"]


async def test_cpu_quota_is_enforced_after_a_master_restart(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, "a1") as (agent, _):
        await put(api, quota={"cpus_milli": 3000})
        await api.submit(TWO_CORES, params=WEB)
        first = await agent.receive(wire.Assign)
        await agent.accept(first)
        second = await api.submit(TWO_CORES, params=WEB)
    held = (wire.HeldAttempt(run_id=first.run_id, attempt_id=first.attempt_id, fence=first.fence),)
    async with a_master(tmp_path) as api, an_agent(api, "a1", held=held) as (agent, _):
        other = await api.submit(TWO_CORES)
        assert (await agent.receive(wire.Assign)).run_id == other["id"]
        await until_said(api, second, "project web has reserved 2 of its 3 CPUs, and the task asks for 2")
        assert (await listed(api))["web"]["used"] == dict.fromkeys(NO_QUOTA, 0) | {"runs": 1, "cpus_milli": 2000}
        await agent.finish(first)
        assert (await agent.receive(wire.Assign)).run_id == second["id"]


async def test_runs_wait_while_the_storage_quota_is_exceeded(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await put(api, quota={"stored_bytes": 5})
        first = await api.submit(params=WEB)
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.print(assign, b"hello\n")
        await agent.finish(assign, length=6)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        second = await api.submit(params=WEB)
        await until_said(api, second, "project web stores 6 B of its 5 B")
        assert (await listed(api))["web"]["used"]["stored_bytes"] == 6
        assert (await api.call("DELETE", f"/api/v1/runs/{first['id']}", params=WEB))[0] == 204
        assert (await agent.receive(wire.Assign)).run_id == second["id"]


async def test_project_agent_gets_no_tasks_of_other_projects(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        assert (await api.call("POST", INVITATIONS, json={"projects": ["web"]}))[0] == 404
        await put(api)
        other = await api.submit()
        line = await a_line(api, projects=["web"])
        assert (await api.call("GET", INVITATIONS))[1]["items"][0]["projects"] == ["web"]
        await join(api, line, "a1")
        async with shown(api, "a1") as own, connected(own, "a1", "of-web"):
            waiting = await until_said(api, other, "no agent takes tasks of project default", "default")
            assert "of-web" not in str(waiting)
    async with a_master(tmp_path) as api:
        assert (await api.call("DELETE", "/api/v1/agents/a1"))[0] == 200
        async with shown(api, "a1") as own, connected(own, "a1", "of-web") as (agent, _):
            run = await api.submit(params=WEB)
            assert (await agent.receive(wire.Assign)).run_id == run["id"]
            assert (await api.call("GET", "/api/v1/agents"))[1]["items"][0]["projects"] == ["web"]
            for body, status in (({}, 422), ({"projects": []}, 422), ({"projects": ["no"]}, 404)):
                assert (await api.call("PUT", "/api/v1/agents/a1/projects", json=body))[0] == status
            assert (await own.call("PUT", "/api/v1/agents/a1/projects", json={"projects": None}))[0] == 403
            assert (await api.call("PUT", "/api/v1/agents/a1/projects", json={"projects": None}))[0] == 200
            assert (await agent.receive(wire.Assign)).run_id == other["id"]


async def test_two_users_with_many_runs_get_equal_shares(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        owners = {}
        for name, count in (("ada", 100), ("bob", 20)):
            user = await a_user(api, name, default="editor")
            _, made = await user.call(
                "POST", "/api/v1/runs/batch", json={"definition": HELLO_YAML, "runs": [{}] * count}
            )
            owners |= {run["id"]: name for run in made["items"]}
        async with an_agent(api) as (agent, _):
            running = [await agent.receive(wire.Assign) for _ in range(8)]
            for _ in range(12):
                assert Counter(owners[one.run_id] for one in running) == {"ada": 4, "bob": 4}
                await agent.finish(running.pop(0))
                running.append(await agent.receive(wire.Assign))
