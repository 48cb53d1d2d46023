"""Masters and agents of 0.6.0 work with the plans and assignments of an upgraded leader."""

from pathlib import Path

import pytest

from tests.support.core.definition.job_directories import DOTTED_JOBS
from tests.support.core.definition.large_pipelines import large_pipeline
from tests.support.e2e.upgrade.releases import RELEASE_0_6
from tests.support.e2e.upgrade.team import EARLY_AGENT, MAIN_AGENT, an_upgraded_team
from tests.support.executable import directory_for_programs


@pytest.mark.timeout(3600)
@pytest.mark.nightly("tests/unit/core/test_sparse.py")
async def test_a_pipeline_that_the_release_refuses_survives_an_upgrade_and_a_restore(tmp_path: Path) -> None:
    with directory_for_programs() as programs:
        async with an_upgraded_team(tmp_path, RELEASE_0_6.install(programs)) as team:

            async def failed_dotted_jobs() -> list[str]:
                run_id = (await team.root.submit_run({"definition": DOTTED_JOBS}))["id"]
                run = await team.wait(run_id, lambda run: run["finished_at"])
                return [task["name"] for task in run["tasks"] if task["state"] != "succeeded"]

            await team.upgrade("m1")
            await team.elect("m1")
            assert await failed_dotted_jobs() == ["linked"]  # older agents get copies

            large_id = (await team.root.submit_run({"definition": large_pipeline(agent="pool=none")}))["id"]
            await team.compare_tables()
            await team.elect("m3")
            assert len((await team.root.fetch_run(large_id))["tasks"]) == 2_000

            for name in ("m2", "m3"):
                await team.upgrade(name)
            for name in (MAIN_AGENT, EARLY_AGENT):
                await team.upgrade_agent(name)
            assert await failed_dotted_jobs() == []

            await team.new_cli("cluster backup backups")
            await team.restore("backups")
            assert len((await team.root.fetch_run(large_id))["tasks"]) == 2_000
