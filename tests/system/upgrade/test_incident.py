"""End-to-end tests of rolling upgrades from 0.5.0 and 0.6.0 during an incident."""

from pathlib import Path

import pytest

from tests.support.e2e.processes import until
from tests.support.e2e.upgrade.deployments import pipeline
from tests.support.e2e.upgrade.releases import RELEASE_0_5, RELEASE_0_6
from tests.support.e2e.upgrade.team import REPOSITORY, an_upgraded_team
from tests.support.executable import directory_for_programs

EXPORT = """\
name: Export
image: none
agent: pool=main
run: |
  while [ -e TARGET/hold-backfill ]; do sleep 0.2; done
  echo {{ .schedule.date }} >>TARGET/export
"""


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


def with_slow_build(environment: str) -> str:
    return pipeline(environment).replace("mkdir out", "while test -e TARGET/hold-build; do sleep 0.2; done; mkdir out")


@pytest.mark.timeout(3600)
@pytest.mark.nightly("tests/unit/core/machine/test_incidents.py")
async def test_an_upgrade_keeps_a_rollback_a_waiting_fix_and_a_backfill(tmp_path: Path) -> None:
    with directory_for_programs() as programs:
        async with an_upgraded_team(tmp_path, RELEASE_0_6.install(programs)) as team:
            await team.add_repository(REPOSITORY, {"README.md": "Prices\n"})
            await team.ends(await team.push(pipeline("production"), "good"))
            await team.ends(bad := await team.push(pipeline("production"), "bad"))
            for name in ("build", "backfill"):
                (team.target / f"hold-{name}").touch()
            early = await team.push(with_slow_build("production"), "early fix")
            await team.ends((await team.root.roll_back("production"))["id"])
            await team.waits_for(fix := await team.push(pipeline("production"), "fix"), "paused by a rollback")
            export = {"definition": EXPORT.replace("TARGET", str(team.target)), "schedule": {"cron": "0 2 1 1 *"}}
            await team.root.put_schedule("export", export)
            await team.root.start_backfill("export", {"from": "2022-01-01", "to": "2024-01-01"})

            for name in ("m1", "m2", "m3"):
                await team.upgrade(name)
                for leader in dict.fromkeys(("m3", name)):
                    await team.elect(leader)
                    await team.ends((await team.root.retry_run(bad))["id"], "cancelled", "superseded")
                    await team.waits_for(fix, "paused by a rollback")
                    await team.compare_tables()
                if name == "m1":  # a new leader decides beside old masters, which would have discarded it
                    (team.target / "hold-build").unlink()
                await team.waits_for(early, "paused by a rollback")
            (team.target / "hold-backfill").unlink()

            async def has_backfilled() -> bool:
                return (await team.root.fetch_schedule("export"))["backfill"]["state"] == "finished"

            await until(has_backfilled, 120)
            assert sorted(team.deployed("export")) == ["2022-01-01", "2023-01-01", "2024-01-01"]
            assert team.deployed("production") == ["good", "bad", "good"]
            await team.old_cli("environment resume production")
            await team.ends(fix)
            await team.ends(early, "cancelled", "superseded")
            assert team.deployed("production")[3:] == ["fix"]
            await team.compare_tables()
