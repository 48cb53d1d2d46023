"""A pipeline at the stated limits of tasks and steps runs to its end."""

from pathlib import Path

import pytest

from tests.support.core.definition.large_pipelines import large_pipeline
from tests.support.e2e.processes import a_cluster, until


@pytest.mark.timeout(3600)
@pytest.mark.nightly("tests/integration/master/planning/test_large_pipelines.py")
async def test_two_thousand_tasks_run_their_ten_thousand_steps(tmp_path: Path) -> None:
    async with a_cluster(tmp_path, "host", ("--allow-host-runtime", "--ignore-images")) as (_, api):

        async def finished_runs() -> list[dict[str, object]]:
            _, runs = await api.call("GET", "/api/v1/runs")
            return [run for run in runs["items"] if run["finished_at"]]

        await api.submit(large_pipeline(script=f"echo >>{tmp_path}/steps", retry=0))
        (run,) = await until(finished_runs, 3000)
    assert run["state"] == "succeeded", run["reason"]
    assert (tmp_path / "steps").read_text() == "\n" * 10_000
