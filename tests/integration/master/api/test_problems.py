"""The problems of a run in the HTTP API: their order, their limit, and the attempt that they come from."""

import json
from pathlib import Path
from typing import Any

from pistage import wire
from pistage.core import limits
from pistage.core.definition.templates.notice_summaries import message_of
from pistage.master.state.queries import notice_queries
from tests.support.master.fakes import a_master, an_agent

TEXT = """
name: Checked
image: i
retry: 1
uses: {main: {steps: [{run: x}]}}
"""
NOTHING = {"step": None, "title": "", "file": None, "line": None, "test": None, "url": None}


def annotated(*severities: str, count: int = 0) -> dict[str, Any]:
    items = [{"step": "1", "severity": one, "message": f"m{at}"} for at, one in enumerate(severities)]
    return {"annotations": {"items": items, "count": count or len(items)}}


async def answers_after(tmp_path: Path, *reports: dict[str, Any]) -> tuple[Any, Any]:
    """Run one attempt for each report, of which only the last succeeds. Return the run's problems and test reports."""
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit(TEXT)
        for number, report in enumerate(reports, start=1):
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            await agent.finish(assign, exit_code=len(reports) - number, reports=json.dumps(report) if report else "")
        await api.ended(run["id"])
        problems, tests = [await api.call("GET", f"/api/v1/runs/{run['id']}/{one}") for one in ("problems", "tests")]
        return problems[1], tests[1]["items"]


async def test_failed_tests_and_errors_come_before_warnings_and_notices(tmp_path: Path) -> None:
    failure = {"name": "adds", "message": "1 != 2", "text": "long", "file": "a.py", "line": 3}
    tests = {"tests": {"passed": 0, "failed": 2, "skipped": 0, "time_s": 0}, "failures": [failure]}
    problems, reports = await answers_after(tmp_path, tests | annotated("notice", "warning", "error", count=5))
    common = NOTHING | {"task": "main"}
    assert problems == {
        "items": [
            common | {"severity": "error", "message": "1 != 2", "test": "adds", "file": "a.py", "line": 3},
            common | {"severity": "error", "message": "m2", "step": "1"},
            common | {"severity": "warning", "message": "m1", "step": "1"},
            common | {"severity": "notice", "message": "m0", "step": "1"},
        ],
        "omitted": 3,
        "failed_tests": 2,
        "tasks": [],
        "failed_tasks": 0,
    }
    assert [one["summary"] for one in reports] == [tests]


async def test_a_retry_without_problems_hides_those_of_the_earlier_attempt(tmp_path: Path) -> None:
    problems, reports = await answers_after(tmp_path, annotated("error"), {})
    assert (problems["items"], problems["omitted"], reports) == ([], 0, [])


async def test_the_limit_drops_warnings_before_errors(tmp_path: Path) -> None:
    problems, _ = await answers_after(tmp_path, annotated(*["warning"] * limits.RUN_PROBLEMS_MAX, "error"))
    assert (len(problems["items"]), problems["omitted"]) == (limits.RUN_PROBLEMS_MAX, 1)
    assert problems["items"][0]["severity"] == "error"


async def test_a_failed_test_without_a_message_shows_its_output_without_the_stack(tmp_path: Path) -> None:
    failure = {"name": "adds", "message": "", "text": "Error: 1 != 2\nExpected: 1\n    at f (a.test.js:3:1)"}
    problems, _ = await answers_after(tmp_path, {"tests": {"failed": 1}, "failures": [failure]})
    assert problems["items"][0]["message"] == "Error: 1 != 2\nExpected: 1"


async def test_a_notification_names_the_failed_tests(tmp_path: Path) -> None:
    report = {"tests": {"failed": 2}, "failures": [{"name": "adds"}]}
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit(TEXT.replace("retry: 1", "retry: 0"))
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.finish(assign, exit_code=1, reports=json.dumps(report))
        async with api.master.context.replica.reader.snapshot() as snapshot:
            content = await notice_queries._told(snapshot, run["id"], {"is_fixed": False})
    assert "failed: 2 tests (adds, …)" in message_of({"run": {**content.run, "url": ""}}).lines
