"""Tests that reusing a task's cached result (`reuse`) is equivalent to running the task again.

They run on a real cluster, and cover the file times of artifacts, results that a later failure invalidates, and the
dates of scheduled runs.
"""

import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.chaos.cluster import until
from tests.support.master.fakes import Api
from tests.support.master.reuse import Ended, a_cluster, results, run


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_cluster(tmp_path) as api:
        yield api


async def test_artifacts_arrive_with_the_current_time(api: Api) -> None:
    text = """\
name: Times
tasks:
  generate: {reuse: true, artifacts: {code: gen/}, run: mkdir gen; touch -d 2001-01-01 gen/code}
  compile: {needs: generate, files: {gen/: generate.code}, run: stat -c %Y gen/code}
"""
    for hits in ([], ["generate"]):
        before = int(time.time())
        ended = await run(api, text)
        assert (ended.hits, int(await ended.get("logs?task=compile")) >= before) == (hits, True)


@pytest.mark.parametrize(
    ("keys", "state"),
    [
        ("retry: 0, run: SCRIPT", "failed"),
        ("retry: {limit: 1, backoff: {initial: 10ms}}, run: SCRIPT", "succeeded"),
        ("steps: [{run: SCRIPT, retry: 1}]", "succeeded"),
        ("steps: [{run: SCRIPT, may_fail: true}]", "succeeded"),
    ],
)
async def test_failed_attempt_also_invalidates_results_stored_for_other_parameters(
    api: Api, tmp_path: Path, keys: str, state: str
) -> None:
    keys = keys.replace("SCRIPT", f"'! rm {tmp_path}/fail-once # $PISTAGE_PARAM_DEPTH'")
    text = f"name: Flaky\nwith: {{depth: quick}}\ntasks:\n  main: {{reuse: true, {keys}}}\n"
    text += "  other: {reuse: true, run: 'echo {{ .depth }}'}"
    await run(api, text)
    (tmp_path / "fail-once").touch()
    assert (await run(api, text, **{"with": {"depth": "full"}})).shown["state"] == state
    assert {task for task, _ in await results(api)} == {"other"}
    assert (await run(api, text)).hits == ["other"]
    assert (await run(api, text)).hits == ["main", "other"]


async def test_backfill_and_downstream_runs_get_their_own_dates(api: Api, tmp_path: Path) -> None:
    (script := tmp_path / "load.sh").write_text('echo "$PISTAGE_SCHEDULE_DATE"')
    for text in ("name: Load\nschedule: '0 3 1 1 *'", "name: Report\nafter: Load"):
        status, said = await api.call("POST", "/api/v1/runs", data=f"{text}\nreuse: true\nrun: sh {script}")
        assert status < 300, said
    days = {"from": "2024-01-01", "to": "2025-01-01"}
    assert (await api.call("POST", "/api/v1/schedules/Load/backfill", json=days))[0] < 300

    async def runs() -> list[dict]:
        return list((await api.call("GET", "/api/v1/runs"))[1]["items"])

    found = await until(runs, 60, is_there=lambda items: len(items) == 4)
    ended = [Ended(api, await api.ended(one["id"])) for one in found]
    assert sorted([(one.shown["name"], await one.get("logs")) for one in ended]) == [
        (name, f"{year}-01-01\n") for name in ("Load", "Report") for year in (2024, 2025)
    ]
