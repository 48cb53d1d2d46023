"""Tests of the phases and the critical path in the API, from real and fake agents to `show` and statistics."""

from collections import Counter
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.cli.screen import phases
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass
from pistage.master.api import anonymous_fields
from tests.support.chaos.cluster import until
from tests.support.master.fakes import Api, an_agent
from tests.support.master.holds import key_of
from tests.support.master.reuse import a_real_agent, run

PIPELINE = """
name: Timed
image: busybox
uses:
  build:
    artifacts: {app: app}
    steps: [{run: 'mkdir -p deps; seq 50 | (cd deps; xargs touch); touch app', cache: {paths: [deps], key: k}}]
  skipped: {needs: build, when: failure, run: 'true'}
  test: {needs: build, files: [build.app], matrix: {n: [1, 2]}, run: test -e app}
  last: {needs: [test, skipped], when: always, run: '[ $PISTAGE_ATTEMPT = 2 ]'}
"""


def ms_of(text: str) -> int:
    return round(1000 * datetime.fromisoformat(text).timestamp())


def totals_of(task: dict[str, Any]) -> Counter[str]:
    totals = Counter[str]()
    for phase in task["phases"]:
        totals[phase["name"]] += round(1000 * phase["duration_s"])
    return totals


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_phases_of_the_critical_path_add_up_to_the_run(api: Api, tmp_path: Path) -> None:
    async with a_real_agent([api.url], tmp_path):
        ended = await run(api, PIPELINE)
    shown, tasks = ended.shown, ended.tasks
    assert shown["state"] == "succeeded", shown["reason"]
    first, job, last = path = shown["critical_path"]
    assert (first, tasks[job]["leg_of"], last) == ("build", "test", "last")
    took_ms = ms_of(shown["finished_at"]) - ms_of(shown["created_at"])
    assert sum(totals_of(tasks[name]).total() for name in path) == took_ms
    assert {"step", "cache_save", "uploads"} <= set(totals_of(tasks["build"])) and totals_of(tasks[job])["downloads"]
    assert tasks["test"]["phases"] == tasks["skipped"]["phases"] == []
    for name in path:
        steps = [step for attempt in tasks[name]["attempts"] for step in attempt["steps"]]
        assert totals_of(tasks[name])["step"] == sum(ms_of(s["finished_at"]) - ms_of(s["started_at"]) for s in steps)
    _, alone = await api.call("GET", f"{ended.path}?task=last")
    assert alone["tasks"][0]["phases"] == tasks["last"]["phases"]
    seen = anonymous_fields.RUN(shown)
    assert (seen["critical_path"], seen["tasks"][0]["phases"]) == (path, tasks["build"]["phases"])
    _, figures = await api.call("GET", "/api/v1/statistics/Timed")
    for task in figures["tasks"]:
        assert task["phases_s"] == {name: ms / 1000 for name, ms in totals_of(tasks[task["name"]]).items()}
    [line] = phases.critical_path_lines(shown)  # type: ignore[arg-type]
    assert [word for word in line.split() if word in tasks] == path


@pytest.mark.parametrize("has_older_master", [False, True])
async def test_phases_reported_with_a_step_are_stored_unless_a_master_is_too_old(
    api: Api, monkeypatch: pytest.MonkeyPatch, has_older_master: bool
) -> None:
    if has_older_master:
        monkeypatch.setattr(versions, "PHASES_SINCE", versions.NEWEST + 1)
    async with an_agent(api) as (agent, _):
        await api.submit()
        key, at = key_of(assign := await agent.receive(wire.Assign)), wire.now_ms()

        async def now_ms() -> int:
            return wire.now_ms()

        await until(now_ms, 10, is_there=lambda now: now > at + 30)
        started = c.StepStarted(**key | {"at": at + 20}, step="1", phases=(("pull", 0, 12), ("future", 12, 8)))
        await agent.report(c.Accepted(**key | {"at": at}), started, started)
        await agent.report(
            c.Finished(**key | {"at": at + 30}, result=Result(state=State.FAILED, failure=FailureClass.FAILURE))
        )
    totals = totals_of((await api.ended(assign.run_id))["tasks"][0])
    assert (totals["pull"], totals["step"]) == (0 if has_older_master else 12, 10)


def test_show_counts_trivial_phases_as_other() -> None:
    seconds = {"waiting": 0.02, "cache_restore": 2.0, "step": 0.05, "uploads": 0.03, "other": 0.2}
    assert phases.format_phases(seconds) == "2.30s: cache restore 2.00s, steps 0.05s, other 0.25s"
