"""Checks of summaries, problems, comments and previews through a rolling upgrade and a restore."""

from typing import Any, NamedTuple

from tests.support.e2e.processes import until
from tests.support.e2e.upgrade.team import EARLY_AGENT, UpgradedTeam

REPOSITORY = "shop/results"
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


class OpenPreview(NamedTuple):
    """A pull request with a preview, and a run of the default branch with its `results_of`."""

    number: int
    run_id: str
    results: tuple[str, str]


async def begin(team: UpgradedTeam) -> str:
    """Add the repository, and return the id of a run that has failed on the early agent."""
    await team.add_repository(REPOSITORY, {"version": "0"})
    return await fail(team, "1")


async def fail(team: UpgradedTeam, version: str) -> str:
    """Push a failing commit, check that both versions of the CLI explain its run, and return the run's id."""
    await team.ends(
        run_id := await team.push(f"{FAILING}agent: pool={EARLY_AGENT}\n", version, repository=REPOSITORY), "failed"
    )
    for command in (team.old, team.new):
        for name, expected in (("show", "adds"), ("why", "exit code 1")):
            code, output = await team.call(command, f"{name} {run_id}")
            assert (code, expected in output) == (0, True), output
    return run_id


async def comment_and_deploy(team: UpgradedTeam, first: str) -> OpenPreview:
    """Use summaries, comments and previews on the upgraded cluster. `first` is the run that failed on 0.4.0."""
    await team.new_cli(COMMENTS)
    assert "also failed in" in (await team.call(team.new, f"why {first}"))[1]
    preview = {".pistage/preview.yaml": PREVIEW.replace("TARGET", str(team.target))}
    run_id = await team.run_of(await team.forge.push(REPOSITORY, preview | {FILE: SUMMARIZED, "version": "3"}))
    await team.ends(run_id, "failed")
    number, _ = await team.forge.open_pull_request(REPOSITORY, "topic")
    await comment_with(team, "version 3", "adds", "old syntax")
    await until_deployed(team, ["up"])
    before = await results_of(team, run_id)
    assert "version 3" in before[0] and "version:1: warning: old syntax" in before[1]
    return OpenPreview(number, run_id, before)


async def retire_after_a_restore(team: UpgradedTeam, preview: OpenPreview) -> None:
    number, run_id, before = preview
    await team.old_cli(f"repo add git/{REPOSITORY}")  # a client without the option must not turn comments off
    assert await results_of(team, run_id) == before
    await team.forge.update_pull_request(REPOSITORY, number, {"version": "4"})
    await comment_with(team, "version 4")
    await team.forge.set_open(REPOSITORY, number, is_open=False)

    async def waiting() -> list[Any]:
        return list((await team.root.fetch_runs(git={"event": "pull_request_closed"}, awaits_person=True))["items"])

    [closed] = await until(waiting, 120)
    assert team.deployed("site") == ["up"]
    await team.clients["lead"].approve_task(closed["id"], "down")  # the first deployment after a restore needs an admin
    await until_deployed(team, [])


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
