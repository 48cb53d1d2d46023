"""End-to-end test of artifacts and caches before, during and after a rolling upgrade from the last release."""

import asyncio
import json
from pathlib import Path

import pytest

from tests.support.e2e.last_release import install_release
from tests.support.e2e.upgraded_team import UpgradedTeam, an_upgraded_team
from tests.support.executable import directory_for_programs

# Each run checks all that earlier runs have cached, adds files, and passes the result to the other agent.
PIPELINE = """\
name: Files
retry: 0
tasks:
  fill:
    agent: age={first}
    cache: {{paths: [deps], key: deps}}
    artifacts: {{all: deps}}
    run: |
      if [ {number} -gt 0 ]; then grep -q ' deps/{last}-' deps/sums; sha256sum -c --quiet deps/sums; fi
      mkdir -p deps
      seq {number}000000 {number}150000 | split -l 5000 - deps/{number}-
      sha256sum deps/*-* >deps/sums
  check:
    agent: age={second}
    needs: fill
    files: {{deps/: fill.all}}
    run: sha256sum -c --quiet deps/sums
"""
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"


@pytest.mark.timeout(1800)
@pytest.mark.nightly("tests/integration/master/files/test_block_routes.py")
async def test_old_and_new_agents_share_files_throughout_a_rolling_upgrade(tmp_path: Path) -> None:
    with directory_for_programs() as programs:
        async with an_upgraded_team(tmp_path, install_release(programs / "release")) as team:
            start_agent(team, "old", team.old)
            start_agent(team, "new", team.new)
            for stage, name in enumerate(team.masters.founders):
                await exchange(team, 2 * stage)
                assert not compressed_blocks(team)
                await asyncio.to_thread(team.masters.stop, name)
                team.serve(name, team.new)
                await team.agree()
                # After a rejection, an agent sends plain blocks for a while. A new process tries compression again.
                await asyncio.to_thread(team.masters.stop, "new")
                start_agent(team, "new", team.new)
            for number in (6, 8):
                run_id = await exchange(team, number)
            assert compressed_blocks(team)
            await team.old_cli(f"artifact get {run_id} fill/all -o got")
            assert (tmp_path / "got/9-aa").read_text().split() == [str(9_000_000 + at) for at in range(5_000)]
            await team.old_cli("cluster backup backups")


def start_agent(team: UpgradedTeam, age: str, command: tuple[str, ...]) -> None:
    how = ("--runtime", "host", "--allow-host-runtime", "--masters", ",".join(team.masters.urls.values()))
    team.masters.program = command
    team.masters._start(age, "serve", "--role", "agent", "--name", age, "--labels", f"age={age}", *how)


async def exchange(team: UpgradedTeam, number: int) -> str:
    """Let each agent extend the cache and pass an artifact to the other one. Return the id of the last run."""
    for own, (first, second) in enumerate((("old", "new"), ("new", "old")), number):
        text = PIPELINE.format(first=first, second=second, number=own, last=own - 1)
        run_id = (await team.root.submit_run({"definition": text}))["id"]
        await team.ends(run_id)
        assert "was not" not in json.dumps(await team.root.fetch_run(run_id))
    return run_id


def compressed_blocks(team: UpgradedTeam) -> list[Path]:
    blocks = [path for name in team.masters.founders for path in team.masters.data(name).glob("files/??/*")]
    return [path for path in blocks if path.read_bytes().startswith(ZSTD_MAGIC)]
