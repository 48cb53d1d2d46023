"""Tests of the pipeline statistics API: which runs are counted, the computed figures, and the cost of the queries.

A reuse hit is a task that reused an earlier result instead of running. A hold is the pause of a failed step for
debugging.
"""

import json
import sqlite3
from collections.abc import Sequence
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.core import machine
from pistage.core.features import Feature
from pistage.core.model import HoldOutcome, Result, State
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.reuse import ObservedInputs
from pistage.core.usage import StepUsage
from pistage.master.api import anonymous_fields
from pistage.master.state.queries import statistics_queries as queries
from tests.support.core.machine.cluster import FAILED
from tests.support.databases import open_database
from tests.support.master.fakes import HELLO_YAML, Api, FakeAgent, an_agent
from tests.support.master.holds import key_of, mark_debugged
from tests.support.master.repositories import NAME, a_pull_request, a_push, a_repository, a_run_of

BUILD = "name: Build\nimage: busybox\nretry: 0\nresources: {memory: 4g}\nuses: {main: [{name: compile, run: make}]}\n"


async def read(api: Api, path: str) -> Any:
    status, said = await api.call("GET", f"/api/v1/statistics{path}")
    assert status == 200, said
    return said


async def ended(
    api: Api, agent: FakeAgent, took_s: int, *, failing: Sequence[str] = (), is_debugged: bool = False
) -> dict[str, Any]:
    """Complete the next assignment with a step that took `took_s` seconds and ran two tests. Return the finished
    run.
    """
    assign = await agent.receive(wire.Assign)
    key, at = {"attempt_id": assign.attempt_id, "fence": assign.fence}, wire.now_ms()
    result = Result(state=State.FAILED, failure=FailureClass.FAILURE) if failing else Result(state=State.SUCCEEDED)
    counts = {"passed": 2 - len(failing), "failed": len(failing), "skipped": 0, "time_s": 1}
    report = {"tests": counts, "failures": [{"name": name} for name in failing], "flaky": []}
    usage = StepUsage(cpu_ms=took_s * 500, memory_bytes=took_s << 20)
    await agent.report(c.Accepted(**key, at=at - took_s * 1000))
    if is_debugged:
        await mark_debugged(api, agent, assign)
    await agent.report(
        c.StepStarted(**key, at=at - took_s * 1000, step="1"),
        c.StepFinished(**key, at=at, step="1", result=result, usage=usage),
        c.Finished(**key, at=at, result=result, reports=json.dumps(report), observed=ObservedInputs()),
    )
    return await api.ended(assign.run_id)


async def test_statistics_show_success_rate_slowest_step_and_flaky_tests(api: Api) -> None:
    async with an_agent(api) as (agent, _):
        for took_s in (10, 20, 60):
            await api.submit(BUILD)
            run = await ended(api, agent, took_s)
        await api.submit(BUILD)
        failed = await ended(api, agent, 1, failing=["test_clock"])
        await api.call("POST", f"/api/v1/runs/{failed['id']}/retry")
        again = await ended(api, agent, 20)
        await api.submit(BUILD)
        await ended(api, agent, 1, failing=["test_mended"])
        await api.submit(BUILD)
        await ended(api, agent, 30)
    await api.call("POST", f"/api/v1/runs/{(await api.submit(BUILD))['id']}/cancel")
    shown = await read(api, "/Build")
    assert [run["number"] for run in shown["runs"]] == [8, 7, 6, 5, 4, 3, 2, 1]
    assert shown["success_rate"] == shown["tasks"][0]["success_rate"] == 5 / 7
    [step] = shown["slowest_steps"]
    assert (step["name"], step["usual_s"], step["cpu_s"], step["memory_bytes"]) == ("compile", 20, 10, 60 << 20)
    assert shown["flaky_tests"] == [{"name": "test_clock", "runs": 1, "last_run": {"id": again["id"], "number": 5}}]
    assert (await read(api, "/Build?last=2"))["success_rate"] == 1
    [listed] = (await read(api, ""))["items"]
    assert listed == {key: shown[key] for key in listed}
    assert shown["reuse"] is shown["tasks"][0]["reuse"] is shown["usual_with_hits_s"] is None
    assert run["tasks"][0]["attempts"][0]["steps"][0]["usage"] == {
        "cpu_s": 30,
        "memory_bytes": 60 << 20,
        "cpus_reserved": None,
        "memory_reserved_bytes": 4 << 30,
        "hint": "it used little of the 4.0 GiB that it reserves: lower resources.memory",
    }


async def test_reuse_hits_are_counted_separately_with_the_time_saved(api: Api) -> None:
    reusing = "name: Build\nimage: busybox\nuses: {main: {reuse: true, run: make}}\n"
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        await api.submit(reusing)
        await ended(api, agent, 10)
    before = await read(api, "/Build")
    hits = [await api.ended((await api.submit(reusing))["id"]) for _ in range(2)]
    saved_s = hits[0]["tasks"][0]["reuse"]["saved_s"]
    assert saved_s > 0
    shown = await read(api, "/Build")
    [task] = shown["tasks"]
    assert shown["reuse"] == task["reuse"] == {"hits": 2, "misses": 1, "saved_s": 2 * saved_s}
    assert [run["has_hits"] for run in shown["runs"]] == [run["is_hit"] for run in task["runs"]] == [True, True, False]
    assert (shown["usual_s"], shown["usual_with_hits_s"]) == (before["usual_s"], 0)
    assert (task["usual_s"], shown["slowest_steps"]) == (before["tasks"][0]["usual_s"], before["slowest_steps"])

    only_hits = await read(api, "/Build?last=2")
    [task] = only_hits["tasks"]
    assert (task["reuse"]["hits"], task["usual_s"], task["success_rate"]) == (2, None, None)
    assert (only_hits["success_rate"], only_hits["usual_s"], only_hits["slowest_steps"]) == (1, None, [])
    assert anonymous_fields._PIPELINE(only_hits) == only_hits


async def test_debugged_run_counts_as_neither_success_nor_flaky(api: Api) -> None:
    async with an_agent(api) as (agent, _):
        await api.submit(BUILD)
        failed = await ended(api, agent, 1, failing=["test_broken"])
        await api.call("POST", f"/api/v1/runs/{failed['id']}/retry")
        await ended(api, agent, 1, is_debugged=True)
    shown = await read(api, "/Build")
    assert (shown["success_rate"], shown["tasks"][0]["success_rate"], shown["flaky_tests"]) == (0, 0, [])
    assert [run["is_debugged"] for run in shown["runs"]] == [True, False]


async def test_time_on_hold_does_not_cause_a_hint_to_reserve_fewer_cpus(api: Api) -> None:
    async with an_agent(api) as (agent, _):
        await api.submit(BUILD.replace("memory: 4g", "cpus: 2"))
        key = key_of(assign := await agent.receive(wire.Assign))
        at, succeeded = key.pop("at") - 600_000, Result(state=State.SUCCEEDED)
        usage = StepUsage(cpu_ms=20_000, memory_bytes=1)
        await agent.report(
            c.Accepted(**key, at=at),
            c.StepStarted(**key, at=at, step="1"),
            c.StepHeld(**key, at=at + 10_000, number=1, step="1", step_name="", until=at + 900_000, result=FAILED),
            c.HoldEnded(**key, at=at + 590_000, number=1, outcome=HoldOutcome.RESUMED),
            c.StepFinished(**key, at=at + 600_000, step="1", result=succeeded, usage=usage),
            c.Finished(**key, at=at + 600_000, result=succeeded),
        )
    assert (await api.ended(assign.run_id))["tasks"][0]["attempts"][0]["steps"][0]["usage"]["hint"] == ""


async def test_repository_statistics_prefer_the_default_branch(api: Api) -> None:
    await a_repository(api)
    path = f"/{NAME}/Hello".replace("/", "%2F").replace("%2F", "/", 1)
    fork = await a_run_of(api, a_pull_request(is_fork=True, branch="main"), HELLO_YAML)
    assert [run["id"] for run in (await read(api, path))["runs"]] == [fork]
    main, topic = [await a_run_of(api, a_push(branch), HELLO_YAML) for branch in ("main", "topic")]
    await api.submit(HELLO_YAML.replace("Hello", f"{NAME}/Hello"))
    [listed] = (await read(api, ""))["items"]
    assert (listed["branch"], [run["id"] for run in listed["runs"]]) == ("main", [main])
    assert [run["id"] for run in (await read(api, f"{path}?branch=topic"))["runs"]] == [topic]
    status, refused = await api.call("GET", f"/api/v1/statistics{path}?branch=other")
    assert (status, refused["detail"]) == (404, f"no pipeline '{NAME}/Hello' has runs on the branch 'other'")


async def test_pipelines_are_paginated_by_name_with_next_scheduled_time(api: Api) -> None:
    for name in ("b", "Hello", "a"):
        await api.submit(HELLO_YAML.replace("Hello", name))
    await api.submit(HELLO_YAML + "schedule: {cron: '0 0 29 2 *', timezone: UTC}\n")
    await api.call("PUT", "/api/v1/actions/a", data=HELLO_YAML.replace("Hello", "a"))
    for name, cron in (("leap", "0 0 29 2 *"), ("hourly", "7 * * * *")):
        await api.call("PUT", f"/api/v1/schedules/{name}", json={"action": "a", "schedule": {"cron": cron}})
    first = await read(api, "?limit=2")
    hello, a, b = (*first["items"], *(await read(api, f"?cursor={first['next']}"))["items"])
    assert (hello["next_at"][4:16], a["next_at"][13:16], b["next_at"]) == ("-02-29T00:00", ":07", None)
    assert [one["name"] for one in (await read(api, "?name_part=ELL"))["items"]] == ["Hello"]


class Counted:
    """An in-memory state with `runs` runs of one pipeline, which counts SQLite VM instructions."""

    def __init__(self, runs: int) -> None:
        self.db, self.steps = open_database(), 0
        self.db.row_factory = sqlite3.Row
        machine.create_tables(self.db)
        self.db.execute("INSERT INTO pipeline (project, name, last_number) VALUES ('p', 'r/CI', 0)")
        self._fill("repository", 1, id="'r'", project="'p'", name="'r'", default_branch="'main'")
        self._fill("schedule", 1, project="'p'", is_enabled="1", repository_id="'r'", file="'f'")
        one = "printf('%09d', n)"
        git = {"repository_id": "'r'", "repository": "'r'", "git_file": "'f'"}
        ref = "CASE WHEN n <= 50 THEN 'refs/heads/main' ELSE 'refs/pull/1' END"
        self._fill("run", runs, id=one, project="'p'", name="'r/CI'", number="n", git_ref=ref, **git)
        self._fill("task", runs, run_id=one, attempt_id=one, finished_at="1")
        self._fill("attempt", runs, id=one, run_id=one)
        self._fill("step", runs, attempt_id=one, started_at="1")
        self._fill("test_report", runs, attempt_id=one, run_id=one)
        self.db.set_progress_handler(self._count, 1)

    def _fill(self, table: str, count: int, **given: str) -> None:
        needed = self.db.execute(f"SELECT name FROM pragma_table_info('{table}') WHERE \"notnull\" OR pk").fetchall()
        values = {name: "0" for (name,) in needed} | given
        numbers = f"WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT {count})"
        self.db.execute(
            f"{numbers} INSERT INTO {table} ({', '.join(values)}) SELECT {', '.join(values.values())} FROM numbers"
        )

    def _count(self) -> None:
        self.steps += 1

    async def of_runs(self, run_ids):
        return self

    async def rows(self, sql: str, parameters: Sequence[object] = ()) -> list[sqlite3.Row]:
        found = self.db.execute(sql, parameters).fetchall()
        assert found, sql
        return found

    async def value(self, sql: str, parameters: Sequence[object] = ()) -> Any:
        return (await self.rows(sql, parameters))[0][0]


async def test_the_queries_cost_the_same_with_a_hundred_times_the_runs() -> None:
    costs = []
    for state in (Counted(100), Counted(10_000)):
        await queries.pipelines(state, "p", "", 50, name_part="")
        await queries.pipelines(state, "p", "", 50, name_part="", is_by_activity=True)
        await queries.schedules_of(state, "p", ["r/CI"])
        for branch in (await queries.default_branch(state, "p", "r/CI"), None):
            run_ids = [run["id"] for run in await queries.last_runs(state, "p", "r/CI", branch, 30)]
            for load in (queries.tasks_of, queries.specs_of, queries.steps_of, queries.reports_of):
                await load(state, run_ids)
        costs.append(state.steps)
    assert costs[1] <= 1.01 * costs[0]


async def test_pipelines_are_paged_by_their_latest_run_on_any_branch(api: Api) -> None:
    await a_repository(api)
    await a_run_of(api, a_push(), BUILD)
    for name in ("B", "C", "A", "C"):
        await api.call("POST", "/api/v1/runs", data=BUILD.replace("Build", name))
    _, latest = await api.call("GET", f"/api/v1/runs/{await a_run_of(api, a_push('topic'), BUILD)}")
    first = await read(api, "?by_activity=1&limit=2")
    rest = await read(api, f"?by_activity=1&limit=2&cursor={first['next']}")
    listed = [(one["name"], one["repository"]) for one in first["items"] + rest["items"]]
    assert (listed, rest["next"]) == ([(f"{NAME}/Build", NAME), ("C", None), ("A", None), ("B", None)], None)
    assert first["items"][0]["active_at"] == latest["created_at"]
    assert [one["name"] for one in (await read(api, "?name=C&name=B&name=None"))["items"]] == ["B", "C"]
