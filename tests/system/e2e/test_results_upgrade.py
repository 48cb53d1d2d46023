"""End-to-end test of summaries, problems, comments and previews through a rolling upgrade and a restore."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.support.e2e.last_release import install_release
from tests.support.e2e.processes import until
from tests.support.e2e.upgraded_team import REPOSITORY, UpgradedTeam, an_upgraded_team
from tests.support.executable import directory_for_programs

FILE = ".pistage/ci.yaml"
FAILING = """\
name: CI
on: {push: main, pull_request: true}
image: none
retry: 0
reports: {junit: junit.xml}
run: |
  echo '<testsuite><testcase name="adds"><failure message="1 != 2"/></testcase></testsuite>' >junit.xml
  echo "::warning file=version,line=1::old syntax"
  exit 1
"""
SUMMARIZED = FAILING.replace("exit 1", """echo "version $(cat version)" >>"$PISTAGE_SUMMARY"; exit 1""")
PREVIEW = """\
name: Preview
on: {pull_request: true, pull_request_closed: true}
image: none
tasks:
  up: {when: .git.event == 'pull_request', deploys: 'review/{{ .git.pull_request.number }}', run: echo up >TARGET/site}
  down: {when: .git.event != 'pull_request', retires: 'review/{{ .git.pull_request.number }}', run: rm TARGET/site}
"""
COMMENTS = f"repo add git/{REPOSITORY} --comments"


@pytest.mark.timeout(1800)
@pytest.mark.nightly("tests/integration/master/repositories/test_comment_poster.py")
async def test_results_and_previews_survive_a_rolling_upgrade_and_a_restore(tmp_path: Path) -> None:
    with directory_for_programs() as programs:
        async with an_upgraded_team(tmp_path, install_release(programs / "release")) as team:
            await team.forge.add_repository(REPOSITORY)
            await team.forge.push(REPOSITORY, {"version": "0"})
            await team.root.put_forge("git", team.forge.body)
            await team.root.put_repository(REPOSITORY, {"forge": "git", "path": REPOSITORY})
            first = await fail(team, "1")
            await asyncio.to_thread(team.masters.stop, "agent")
            team.start_agent(team.new)
            await fail(team, "2")
            await team.upgrade("m1")
            for leader in ("m2", "m1"):
                await team.elect(leader)
                await fail(team, leader)
            code, output = await team.call(team.new, COMMENTS)
            assert (code != 0, "upgrade" in output) == (True, True), output
            await team.compare_tables()
            for name in ("m2", "m3"):
                await team.upgrade(name)

            async def accepts_comments() -> bool:
                return (await team.call(team.new, COMMENTS))[0] == 0

            await until(accepts_comments)
            assert "also failed in" in (await team.call(team.new, f"why {first}"))[1]
            await comment_and_retire_across_a_restore(team)


async def fail(team: UpgradedTeam, version: str) -> str:
    """Push a failing commit, check that both versions of the CLI explain its run, and return the run's id."""
    await team.ends(run_id := await team.push(FAILING, version), "failed")
    for command in (team.old, team.new):
        for name, expected in (("show", "adds"), ("why", "exit code 1")):
            code, output = await team.call(command, f"{name} {run_id}")
            assert (code, expected in output) == (0, True), output
    return run_id


async def comment_and_retire_across_a_restore(team: UpgradedTeam) -> None:
    preview = {".pistage/preview.yaml": PREVIEW.replace("TARGET", str(team.target))}
    run_id = await team.run_of(await team.forge.push(REPOSITORY, preview | {FILE: SUMMARIZED, "version": "3"}))
    await team.ends(run_id, "failed")
    number, _ = await team.forge.open_pull_request(REPOSITORY, "topic")
    await comment_with(team, "version 3", "adds", "old syntax")
    await until_deployed(team, ["up"])
    before = await results_of(team, run_id)
    assert "version 3" in before[0] and "version:1: warning: old syntax" in before[1]
    await team.compare_tables()

    await restore(team)
    assert await results_of(team, run_id) == before
    await team.forge.update_pull_request(REPOSITORY, number, {"version": "4"})
    await comment_with(team, "version 4")
    await team.forge.set_open(REPOSITORY, number, is_open=False)

    async def waiting() -> list[Any]:
        return list((await team.root.fetch_runs(git={"event": "pull_request_closed"}, awaits_person=True))["items"])

    [closed] = await until(waiting, 120)
    assert team.deployed("site") == ["up"]
    await team.root.approve_task(closed["id"], "down")  # the first deployment after a restore needs an admin
    await until_deployed(team, [])


async def restore(team: UpgradedTeam) -> None:
    code, output = await team.call(team.new, "cluster backup backups")
    assert code == 0, output
    for name in team.masters.founders:
        team.masters.kill(name)
    url, flags = team.masters.urls["m1"], ("backups", "--replace", "--cluster-key-file", str(team.key))
    code, output = await team.masters.offline("restore", "m1", *flags, peers=url)
    assert code == 0, output
    team.serve("m1", team.new, peers=url)
    await team.root.fetch_runs()
    await team.old_cli("cluster confirm")
    await team.old_cli(f"repo add git/{REPOSITORY}")  # a client without the option must not turn comments off


async def results_of(team: UpgradedTeam, run_id: str) -> tuple[str, str]:
    """Return the summary that `show` prints, and the annotations that `why` prints."""
    shown, why = [(await team.call(team.new, f"{name} {run_id}"))[1].splitlines() for name in ("show", "why")]
    return "".join(line for line in shown if "version 3" in line), "".join(line for line in why if "warning" in line)


async def comment_with(team: UpgradedTeam, *texts: str) -> None:
    """Wait until a comment has all `texts`, and assert that it is the only one."""
    comments = team.forge.repositories[REPOSITORY].comments

    async def matching() -> list[Any]:
        return [one for one in comments.values() if all(text in one["body"] for text in texts)]

    assert await until(matching, 120) == list(comments.values())


async def until_deployed(team: UpgradedTeam, lines: list[str]) -> None:
    async def is_deployed() -> bool:
        return team.deployed("site") == lines

    await until(is_deployed, 120)
