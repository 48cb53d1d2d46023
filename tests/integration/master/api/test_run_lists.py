"""Listing runs: filters, alone and in combination, and pagination without gaps.

Uses an in-memory database and a real master.
"""

import itertools
import sqlite3
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import machine
from pistage.master.api.runs.lists import last_runs, list_runs
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_list_queries
from pistage.master.state.queries.run_list_queries import RunFilter
from tests.support.claims import each
from tests.support.databases import open_database
from tests.support.master.fakes import Api, a_master, an_agent

NAMES = ("Build", "build/api", "Deploy", *(f"job {n}" for n in range(30)))
STATES = ("succeeded", "failed", "cancelled", "running")
STARTERS = ("api", "schedule", "webhook")
RUNS = 400


class Found(Snapshot):
    """A state snapshot backed by an in-memory database."""

    def __init__(self) -> None:
        self.db = open_database()
        self.db.row_factory = sqlite3.Row
        machine.create_tables(self.db)

    async def rows(self, sql: str, parameters: Sequence[object] = ()) -> list[sqlite3.Row]:
        return self.db.execute(sql, parameters).fetchall()  # type: ignore[arg-type]


def a_run(number: int) -> dict[str, Any]:
    """Return the filterable columns of run `number`. Together, the runs cover every combination of values."""
    starter = STARTERS[number // 7 % 3]
    return {
        "id": f"{number:026d}",
        "project": "p" if number % 10 else "other",
        "name": NAMES[number % len(NAMES)],
        "number": number,
        "owner": ("ada", "bob")[number // 3 % 2],
        "state": STATES[number // 5 % 4],
        "started_by": f'{{"depth":0,"kind":"{starter}","name":"\\"kind\\":\\"run\\"","nominal":null,"run_id":""}}',
        "queue": ("default", "slow")[number // 11 % 2],
        "created_at": number,
    }


@pytest.fixture(scope="module")
def state() -> Found:
    """Return an in-memory state with `RUNS` runs."""
    found = Found()
    rest = {"reason": "", "priority": 0, "concurrency_limit": 0, "notes": "[]", "is_pinned": 0}
    rest |= {"output_dropped_reason": "", "plan": "{}", "source": ""}
    for number in range(RUNS):
        row = a_run(number) | rest
        marks = ", ".join("?" * len(row))
        found.db.execute(f"INSERT INTO run ({', '.join(row)}) VALUES ({marks})", tuple(row.values()))
        found.db.execute(
            "INSERT OR IGNORE INTO pipeline (project, name, last_number) VALUES (?, ?, 0)",
            (row["project"], row["name"]),
        )
    return found


def is_wanted(run: Mapping[str, Any], wanted: RunFilter) -> bool:
    return (
        run["project"] == wanted.project
        and (not wanted.states or run["state"] in wanted.states)
        and wanted.name in {None, run["name"]}
        and (wanted.name_part or "").lower() in run["name"].lower()
        and wanted.queue in {None, run["queue"]}
        and wanted.owner in {None, run["owner"]}
        and (not wanted.starters or any(f'"kind":"{one}"' in run["started_by"] for one in wanted.starters))
        and wanted.since <= run["created_at"] < wanted.until
    )


@pytest.mark.parametrize("names_max", [2_000, 25])
async def test_every_filter_combination_returns_the_matching_runs(
    state: Found, monkeypatch: pytest.MonkeyPatch, names_max: int
) -> None:
    monkeypatch.setattr(run_list_queries, "_NAMES_MAX", names_max)  # more than 25 names contain "job"
    choices: dict[str, tuple[Any, ...]] = {
        "states": ((), ("failed",), ("failed", "cancelled"), ("succeeded", "running")),
        "name": (None, "Build", "none"),
        "name_part": (None, "BUILD", "job", "none"),
        "queue": (None, "slow"),
        "owner": (None, "ada"),
        "starters": ((), ("webhook",), ("api", "run")),
    }
    for given in itertools.product(*choices.values()):
        wanted = RunFilter(project="p", **dict(zip(choices, given, strict=True)))
        expected = [f"{number:026d}" for number in reversed(range(RUNS)) if is_wanted(a_run(number), wanted)]
        found: list[str] = []
        cursor = None
        while len(found) < 15:  # the first pages are enough to detect gaps
            page = await list_runs(state, wanted, limit=5, cursor=cursor)
            found += [run["id"] for run in page["items"]]
            if (cursor := page["next"]) is None:
                break
        assert found == expected[: len(found)] and (cursor or len(found) == len(expected)), wanted


async def test_last_runs_follow_the_order_of_the_requested_pipelines(state: Found) -> None:
    found = await last_runs(state, "p", ["Deploy", "none", "Build"], 3)
    assert [(one["name"], len(one["runs"])) for one in found] == [("Deploy", 3), ("none", 0), ("Build", 3)]
    newest = [number for number in reversed(range(RUNS)) if number % 10 and NAMES[number % len(NAMES)] == "Deploy"]
    assert [run["number"] for run in found[0]["runs"]] == newest[:3]
    assert found[0]["runs"][0]["created_at"].startswith("1970-01-01T00:00:00.")


async def test_api_filters_runs_by_state_time_and_trigger(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        ids = []
        for exit_code in (0, 1, 1):
            run = await api.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            await agent.finish(assign, exit_code=exit_code)
            ids.append((await api.ended(run["id"]))["id"])
        second = (await api.run(ids[1]))["created_at"]

        async def listed(query: str) -> list[str]:
            status, page = await api.call("GET", f"/api/v1/runs?{query}")
            assert status == 200, page
            return [run["id"] for run in page["items"]]

        assert await listed("state=failed,lost") == await listed("state=failed&state=lost") == [ids[2], ids[1]]
        assert await listed(f"since={second}") == [ids[2], ids[1]]
        assert await listed(f"until={second}") == [ids[0]]
        assert await listed("started_by=api&name_part=ell&owner=cluster") == ids[::-1]
        assert await listed("started_by=schedule,webhook") == []
        _, pipelines = await api.call("GET", "/api/v1/pipelines?name=Hello&last=2")
        assert [run["state"] for run in pipelines["items"][0]["runs"]] == ["failed", "failed"]


@each("query", ["state=bad", "state=failed,", "started_by=me", "since=yesterday", "limit=0"])
async def test_invalid_filter_returns_400(api: Api, query: str) -> None:
    status, refused = await api.call("GET", f"/api/v1/runs?{query}")
    assert (status, refused["detail"].partition(":")[0]) == (400, query.partition("=")[0])
