"""End-to-end test of returning an upgraded follower to the last release, as the upgrade guide describes."""

import asyncio
from pathlib import Path

import pytest

from pistage import __version__
from tests.support.e2e.upgrade.deployments import pipeline
from tests.support.e2e.upgrade.releases import LAST_RELEASE
from tests.support.e2e.upgrade.team import REPOSITORY, an_upgraded_team
from tests.support.executable import directory_for_programs


@pytest.mark.timeout(3600)
@pytest.mark.nightly("tests/integration/cli/commands/test_cluster.py")
async def test_an_upgraded_follower_returns_to_the_old_version_and_can_be_upgraded_again(tmp_path: Path) -> None:
    with directory_for_programs() as programs:
        async with an_upgraded_team(tmp_path, LAST_RELEASE.install(programs)) as team:
            await team.add_repository(REPOSITORY, {"README.md": "Prices\n"})
            await team.elect("m3")
            await team.upgrade("m1")
            await team.elect("m1")
            await team.ends(first := await team.push(pipeline("production"), "new leader"))
            logs = await team.old_cli(f"logs {first}")

            await team.elect("m3")
            await asyncio.to_thread(team.masters.stop, "m1")
            team.masters.program = team.old
            code, output = await team.masters.offline("join", "m1", "--replace")
            assert code == 0, output
            team.serve("m1", team.old)
            await team.ask.voting(3)
            await team.agree()
            assert (await team.ask.cluster("m1"))["version"] == LAST_RELEASE.version

            await team.elect("m1")
            await team.ends(await team.push(pipeline("production"), "returned leader"))
            assert await team.old_cli(f"logs {first}") == logs

            for name in ("m1", "m2", "m3"):
                await team.upgrade(name)
            assert (await team.ask.cluster("m1"))["version"] == __version__
            await team.ends(await team.push(pipeline("production"), "upgraded"))
            assert team.deployed("production") == ["new leader", "returned leader", "upgraded"]
            await team.compare_tables()
