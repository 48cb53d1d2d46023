"""Tests of `wait` in the files of a real Git repository."""

from pathlib import Path

import pytest

from pistage import wire
from pistage.core.features import Feature
from tests.support.git.watched import a_watched
from tests.support.master.fakes import an_agent

HEAD = "image: alpine\nschedule: {cron: '30 0 * * *', timezone: Europe/Berlin, enabled: false}\n"
ORDERS = HEAD + "name: Orders\ntasks: {load: {outputs: [rows], run: load}}"
REPORT = """
tasks:
  inputs: {wait: {runs: [shop/prices/Orders, Orders], timeout: 1h}}
  report:
    needs: inputs
    wait: {every: 1m, timeout: 1h}
    env:
      RUN: "{{ .needs.inputs.runs.Orders.run }}"
      ROWS: "{{ .needs.inputs.runs['shop/prices/Orders'].tasks.load.outputs.rows }}"
    run: report
"""


async def test_a_backfill_waits_for_the_first_run_of_another_file_and_reads_its_outputs(tmp_path: Path) -> None:
    async with a_watched(tmp_path, ORDERS) as watched, an_agent(watched.api, features=tuple(Feature)) as (agent, _):
        watched.tree.commit({".pistage/report.yaml": HEAD + REPORT})
        await watched.look()
        for name in ("report", "ci"):
            path = f"/api/v1/schedules/shop%2Fprices%2F{name}/backfill"
            status, answer = await watched.api.call("POST", path, json={"from": "2025-03-30", "to": "2025-03-30"})
            assert status == 201, answer
        load = await agent.receive(wire.Assign)
        await agent.accept(load)
        await agent.finish(load, outputs='{"rows": "{{ 6 * 7 }}"}')
        report = await agent.receive(wire.Assign)
        assert report.task.first_step().env == {"RUN": load.run_id, "ROWS": "{{ 6 * 7 }}"}
        assert report.task.wait is None  # released agents reject the field


@pytest.mark.parametrize("has_run", [False, True])
async def test_a_name_of_both_the_project_and_the_repository_is_refused(tmp_path: Path, has_run: bool) -> None:
    async with a_watched(tmp_path, ORDERS) as watched:
        watched.tree.commit({".pistage/report.yaml": HEAD + REPORT})
        await watched.look()
        assert (await watched.api.call("POST", "/api/v1/runs", json={"definition": ORDERS}))[0] == 201
        for name in ["ci"] * has_run + ["report"]:
            _, run = await watched.api.call("POST", f"/api/v1/schedules/shop%2Fprices%2F{name}/run", json={})
        ended = await watched.api.ended(run["id"])
        assert ended["state"] == "failed" and "write 'shop/prices/Orders'" in ended["reason"]
