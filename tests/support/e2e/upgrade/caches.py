"""Checks of artifacts and caches before, during and after a rolling upgrade from 0.4.0."""

import json
from pathlib import Path

from tests.support.e2e.upgrade.team import EARLY_AGENT, MAIN_AGENT, UpgradedTeam

# Each run checks all that earlier runs have cached, adds files, and passes the result to the other agent.
# It has no pipe and requires no artifact, because such tasks wait for an agent of 0.8.0.
PIPELINE = """\
name: Files
retry: 0
tasks:
  fill:
    agent: pool={first}
    cache: {{paths: [deps], key: deps}}
    artifacts: {{all: {{paths: deps, missing: ignore}}}}
    run: |
      if [ {number} -gt 0 ]; then grep -q ' deps/{last}-' deps/sums; sha256sum -c --quiet deps/sums; fi
      mkdir -p deps
      seq {number}000000 {number}150000 >numbers
      split -l 5000 numbers deps/{number}-
      sha256sum deps/*-* >deps/sums
  check:
    agent: pool={second}
    needs: fill
    files: {{deps/: fill.all}}
    run: sha256sum -c --quiet deps/sums
"""
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"


async def share_plain_blocks(team: UpgradedTeam, *, upgraded_masters: int) -> None:
    await exchange(team, 2 * upgraded_masters)
    assert not compressed_blocks(team)


async def share_compressed_blocks(team: UpgradedTeam) -> None:
    for number in (6, 8):
        run_id = await exchange(team, number)
    assert compressed_blocks(team)
    await team.old_cli(f"artifact get {run_id} fill/all -o got")
    assert (team.masters.directory / "got/9-aa").read_text().split() == [str(9_000_000 + at) for at in range(5_000)]
    await team.old_cli("cluster backup compressed-backups")


async def exchange(team: UpgradedTeam, number: int) -> str:
    """Let each agent extend the cache and pass an artifact to the other one. Return the id of the last run."""
    for own, (first, second) in enumerate(((MAIN_AGENT, EARLY_AGENT), (EARLY_AGENT, MAIN_AGENT)), number):
        text = PIPELINE.format(first=first, second=second, number=own, last=own - 1)
        run_id = (await team.root.submit_run({"definition": text}))["id"]
        await team.ends(run_id)
        assert "was not" not in json.dumps(await team.root.fetch_run(run_id))
    return run_id


def compressed_blocks(team: UpgradedTeam) -> list[Path]:
    blocks = [path for name in team.masters.founders for path in team.masters.data(name).glob("files/??/*")]
    return [path for path in blocks if path.read_bytes().startswith(ZSTD_MAGIC)]
