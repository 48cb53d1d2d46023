"""End-to-end test of a rolling upgrade from 0.5.0 during an incident."""

from pathlib import Path

import pytest

from tests.support.e2e.upgrade.deployments import pipeline
from tests.support.e2e.upgrade.releases import RELEASE_0_5
from tests.support.e2e.upgrade.team import REPOSITORY, an_upgraded_team
from tests.support.executable import directory_for_programs


@pytest.mark.timeout(3600)
@pytest.mark.nightly("tests/unit/core/machine/test_pauses.py")
async def test_an_upgrade_deploys_nothing_that_was_held_back(tmp_path: Path) -> None:
    with directory_for_programs() as programs:
        async with an_upgraded_team(tmp_path, RELEASE_0_5.install(programs)) as team:
            await team.add_repository(REPOSITORY, {"README.md": "Prices\n"})
            for name, version in (("production", "good"), ("production", "bad"), ("staging", "first")):
                await team.ends(await team.push(pipeline(name), version))
            await team.ends((await team.root.roll_back("production"))["id"])
            await team.old_cli("environment freeze staging --reason Incident")
            await team.waits_for(frozen := await team.push(pipeline("staging"), "frozen"), "Incident")
            await team.waits_for(asking := await team.push(pipeline("canary", "approve: true"), "asking"), "approv")
            await team.ends(old := await team.push(pipeline("production"), "bad"), "cancelled", "by the rollback")
            reason = (await team.root.fetch_run(old))["reason"]

            for name in ("m1", "m2"):
                await team.upgrade(name)
                for leader in ("m3", name):
                    await team.elect(leader)
                    again = await team.push(pipeline("production", top=f"# {name} {leader}"), "bad")
                    await team.wait(again, lambda run: run["finished_at"] or run["awaits_approval"])
                    await team.ends(
                        await team.push(pipeline("demo").replace("mkdir", "false"), name + leader), "failed"
                    )
                    await team.compare_tables()
            await team.upgrade("m3")
            await team.waits_for(again, "paused by a rollback")

            assert [team.deployed(one) for one in ("production", "staging", "canary")] == [
                ["good", "bad", "good"],
                ["first"],
                [],
            ]
            assert (await team.root.fetch_run(old))["reason"] == reason
            await team.old_cli("environment unfreeze staging")
            await team.ends(frozen)
            await team.waits_for(asking, "approv")
            await team.waits_for(fix := await team.push(pipeline("production"), "fixed"), "paused by a rollback")
            await team.new_cli("environment resume production")
            await team.ends(fix)
            assert team.deployed("production")[3:] == ["fixed"]
