"""Test reports (JUnit) in the HTTP API: the test counts of a run, and flaky tests that passed only on a retry."""

import json
from pathlib import Path

from pistage import wire
from tests.support.master.fakes import a_master, an_agent

TEXT = """
name: Tested
image: i
retry: 1
uses: {main: {reports: {junit: a.xml}, steps: [{run: x}]}}
"""


def summary(*failed: str) -> str:
    tests = {"passed": 5 - len(failed), "failed": len(failed), "skipped": 0, "time_s": 1.5}
    return json.dumps({"tests": tests, "failures": [{"name": name} for name in failed], "flaky": []})


async def test_tests_that_pass_on_a_retry_are_reported_as_flaky(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, features=("workspace", "files", "release_0_8")) as (agent, _):
        run = await api.submit(TEXT)
        for exit_code, failed in ((1, ("a", "b")), (0, ())):
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            await agent.finish(assign, exit_code=exit_code, reports=summary(*failed))
        ended = await api.ended(run["id"])
        assert ended["tasks"][0]["tests"] == {"passed": 5, "failed": 0, "skipped": 0, "time_s": 1.5}
        _, page = await api.call("GET", f"/api/v1/runs/{run['id']}/tests")
        assert [(one["attempt"], one["summary"]["flaky"]) for one in page["items"]] == [(1, []), (2, ["a", "b"])]
