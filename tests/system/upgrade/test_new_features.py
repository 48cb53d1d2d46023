"""End-to-end test of a rolling upgrade from 0.4.0, whose servers must hold back the features that they lack.

One cluster serves all subjects. The order is: one agent, the three masters, the other agent, and two restores.
"""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.e2e.processes import until
from tests.support.e2e.upgrade import caches, deployments, results, reuse
from tests.support.e2e.upgrade.releases import RELEASE_0_4
from tests.support.e2e.upgrade.team import EARLY_AGENT, UpgradedTeam, an_upgraded_team
from tests.support.executable import directory_for_programs


@pytest.fixture
async def team(tmp_path: Path) -> AsyncIterator[UpgradedTeam]:
    with directory_for_programs() as programs:
        async with an_upgraded_team(tmp_path, RELEASE_0_4.install(programs)) as started:
            yield started


@pytest.mark.timeout(3600)
@pytest.mark.nightly("tests/released/test_data.py")
async def test_cluster_works_throughout_a_rolling_upgrade_and_after_restores(team: UpgradedTeam) -> None:
    failed_run, passed_run = await results.begin(team), await reuse.begin(team)
    await upgrade_early_agent(team)
    earlier = await deployments.begin(team)
    await upgrade_two_masters(team)
    # No older master leads from here on: it would reject the files of the waiting commits.
    waiting_commits = await reuse.work_beside_older_masters(team)
    mixed = await deployments.records(team)
    await upgrade_last_master(team)

    await team.remove_agent(EARLY_AGENT)
    await deployments.work_with_the_older_agent(team, earlier, mixed)
    await reuse.work_with_the_older_agent(team, passed_run)
    split = await reuse.split_on_a_newer_agent(team)
    for commit in waiting_commits:
        await team.ends(await team.run_of(commit))
    preview = await results.comment_and_deploy(team, failed_run)
    unmerged = await reuse.pass_on_branch(team, "forgotten", "tests/forgotten")
    await team.compare_tables()

    await team.new_cli("cluster backup new-backups")
    await team.restore("new-backups")
    await reuse.assert_phases_are_restored(team, split)
    await team.old_cli("cluster confirm")
    await reuse.work_after_a_restore(team, unmerged)
    await results.retire_after_a_restore(team, preview)

    await deployments.restore(team, earlier.records)


async def upgrade_early_agent(team: UpgradedTeam) -> None:
    await team.upgrade_agent(EARLY_AGENT)
    await results.fail(team, "2")
    await caches.share_plain_blocks(team, upgraded_masters=0)


async def upgrade_two_masters(team: UpgradedTeam) -> None:
    """After each upgrade, work under an older leader and then under a newer one."""
    for count, name in enumerate(("m1", "m2"), 1):
        await upgrade_master(team, name)
        await caches.share_plain_blocks(team, upgraded_masters=count)
        for leader in ("m3", name):
            await team.elect(leader)
            if count == 1:
                await results.fail(team, leader)
            await deployments.work_beside_older_masters(team, f"{name}-{leader}")
        await team.assert_needs_upgrade(results.COMMENTS)


async def upgrade_last_master(team: UpgradedTeam) -> None:
    await upgrade_master(team, "m3")
    await until(lambda: deployments.accepts_new_options(team))
    await caches.share_compressed_blocks(team)


async def upgrade_master(team: UpgradedTeam, name: str) -> None:
    await team.upgrade(name)
    # After a rejection, an agent sends plain blocks for a while. A new process tries compression again.
    await team.upgrade_agent(EARLY_AGENT)
