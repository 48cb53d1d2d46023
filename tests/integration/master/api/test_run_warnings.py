"""Tests of the lint warnings about a pipeline file that a real master stores with each run."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.model import State
from pistage.core.repositories.statuses import RunStatusInputs, state_and_description
from pistage.master.api import anonymous_fields
from tests.support.chaos.cluster import until
from tests.support.git.watched import FILE, a_watched
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.triggers.deliveries import put, send
from tests.support.master.triggers.outcomes import run_one

NOTED = "name: Noted\ndescription: {{ gate }}\nimage: alpine\nrun: make\n"  # the missing quotes are repaired
UNKNOWN = "name: Noted\ngate: release\nimage: alpine\nrun: make\n"


async def wait_for_runs(api: Api, count: int) -> list[dict[str, Any]]:
    """Wait for `count` runs of the pipeline, and return them in full."""
    async with asyncio.timeout(60):
        while len(items := (await api.call("GET", "/api/v1/runs?name=Noted"))[1]["items"]) < count:  # noqa: ASYNC110 - polls
            await asyncio.sleep(0.02)
    return [await api.run(one["id"]) for one in items]


def places(run: dict[str, Any]) -> list[tuple[str, int]]:
    return [(one["code"], one["line"]) for one in run["warnings"]]


async def test_warnings_are_stored_however_the_run_is_started(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.call("POST", "/api/v1/runs", json={"definition": f"{NOTED}after: Build\n"})
        async with an_agent(api) as (agent, _):
            await run_one(api, agent)
        _, run = await api.call("POST", "/api/v1/runs", json={"definition": NOTED})
        await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
        await api.ended(run["id"])
        await api.call("POST", f"/api/v1/runs/{run['id']}/retry")
        await api.call("POST", "/api/v1/runs/batch", json={"definition": NOTED, "runs": [{}]})
        await put(api, definition=NOTED, inputs={})
        await send(api)
        schedule = {"cron": "* * * * * *", "once": True}
        await api.call("PUT", "/api/v1/schedules/once", json={"definition": NOTED, "schedule": schedule})
        runs = await wait_for_runs(api, 6)
        assert len({one["started_by"]["kind"] for one in runs}) == 5
        assert [places(one) for one in runs] == [[("unquoted-template", 2)]] * 6
        assert places((await api.call("GET", f"/api/v1/runs/{run['id']}/why"))[1]) == [("unquoted-template", 2)]
        assert "gate" not in str(anonymous_fields.RUN(runs[0]))


async def test_stored_warnings_are_bounded(tmp_path: Path) -> None:
    text = NOTED + "".join(f"x-{n}: {{{{ {'k' * 900} }}}}\n" for n in range(50))
    async with a_master(tmp_path) as api:
        await api.call("POST", "/api/v1/runs", json={"definition": text})
        (run,) = await wait_for_runs(api, 1)
    assert [one["code"] for one in run["warnings"]] == ["unquoted-template"] * limits.RUN_WARNINGS_MAX + [
        "more-warnings"
    ]
    assert max(len(str(value)) for one in run["warnings"] for value in one.values()) <= limits.WARNING_CHARS_MAX
    assert run["warnings"][0]["hint"] == "put it in quotes: '{{ gate }}'"
    standing = RunStatusInputs(
        number=1, state=State.FAILED, reason="task 'a': exit code 1", warnings=len(run["warnings"])
    )
    assert state_and_description(standing)[1] == "#1 failed (over 20 warnings): task 'a': exit code 1"


async def test_a_run_with_warnings_is_accepted_during_an_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "NEWEST", versions.WARNINGS_SINCE - 1)
    async with a_master(tmp_path) as api:
        status, run = await api.call("POST", "/api/v1/runs", json={"definition": NOTED})
        assert (status, places(run), places(await api.run(run["id"]))) == (201, [("unquoted-template", 2)], [])


async def test_unknown_key_is_rejected_wherever_a_file_enters(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for method, path, body in (
            ("POST", "runs", {"json": {"definition": UNKNOWN}}),
            ("POST", "runs", {"json": {"definition": f"{UNKNOWN}after: Build\n"}}),
            ("POST", "runs/batch", {"json": {"definition": UNKNOWN, "runs": [{}]}}),
            ("PUT", "actions/Noted", {"data": UNKNOWN.encode()}),
            ("PUT", "schedules/daily", {"json": {"definition": UNKNOWN, "schedule": {"cron": "0 0 * * *"}}}),
            ("PUT", "webhooks/hook", {"json": {"definition": UNKNOWN}}),
        ):
            status, answer = await api.call(method, f"/api/v1/{path}", **body)
            assert status >= 400 and "'gate' is not recognized" in str(answer), (path, answer)


async def test_the_commit_status_counts_warnings_and_reports_rejected_files(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        statuses = watched.forge.statuses

        async def push(text: str, description: str) -> None:
            watched.tree.commit({FILE: text})
            await watched.look()
            await until(lambda: any(one.description.startswith(description) for one in statuses), 60)

        await push(f"on: push\n{NOTED}", "#1 is queued (1 warning)")
        await push("no: push\nname: Noted\nrun: make\n", f"#2 failed: {FILE}:1: the key 'no'")
        await push("name: Noted\nrun: make\nenv:\n  A: b\n  on: push\n", f"#3 failed: {FILE}:5: 'on' is inside 'env'")
        await push(f"on: push\n{UNKNOWN}", f"#4 failed: {FILE}:3: the key 'gate'")
