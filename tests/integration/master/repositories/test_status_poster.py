"""Commit statuses: the master reports the state of the newest run of each pipeline file to a (fake) Git provider."""

import asyncio
import json
from collections import Counter
from pathlib import Path

from pistage.core import commands as c
from pistage.core.features import Feature
from pistage.core.model import State
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.core.repositories.statuses import CommitStatus, RunStatusInputs, state_and_description
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.http import ForgeRefusalError
from pistage.master.repositories.forges.interface import RateLimitedError
from pistage.wire import Assign
from tests.support.chaos.cluster import until
from tests.support.git.watched import FILE, Watched, a_file, a_watched
from tests.support.master.fakes import an_agent
from tests.support.master.repositories import a_repository
from tests.support.master.users import propose


async def says(watched: Watched, beginning: str) -> None:
    """Wait until the state and description of the last status start with `beginning`."""
    statuses = watched.forge.statuses
    await until(lambda: statuses and f"{statuses[-1].state} {statuses[-1].description}".startswith(beginning), 60)


async def a_push(watched: Watched) -> tuple[str, str]:
    commit = watched.tree.commit()
    await watched.look()
    return commit, (await watched.rows("SELECT id FROM run ORDER BY rowid DESC LIMIT 1"))[0][0]


async def test_status_follows_the_run_through_cancel_and_retry(tmp_path: Path) -> None:
    async with a_watched(tmp_path, public_url="https://ci.example.org") as watched:
        api = watched.api
        commit, run_id = await a_push(watched)
        await says(watched, "pending #1 is queued")
        await api.call("POST", f"/api/v1/runs/{run_id}/cancel")
        await says(watched, "cancelled #1 was cancelled")
        _, again = await api.call("POST", f"/api/v1/runs/{run_id}/retry")
        await says(watched, "pending #2 is queued")
        async with an_agent(api, features=tuple(Feature)) as (agent, _):
            assign = await agent.receive(Assign)
            await agent.accept(assign)
            await says(watched, "running #2 is running")
            await agent.finish(assign)
            await says(watched, "success #2 succeeded in")
        statuses = watched.forge.statuses
        assert {(one.commit, one.context) for one in statuses} == {(commit, "Pistage/ci")}
        assert (len(statuses), statuses[-1].url) == (5, f"https://ci.example.org/runs/{again['id']}")


async def test_status_reports_that_the_run_was_debugged_in_a_shell(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched, an_agent(watched.api, features=tuple(Feature)) as (agent, _):
        _, run_id = await a_push(watched)
        assign = await agent.receive(Assign)
        await agent.accept(assign)
        await watched.api.call("POST", f"/api/v1/runs/{run_id}/shells", json={"task": assign.task.name})
        await says(watched, "running Debugged in a shell: #1 is running")
        await agent.finish(assign)
        await says(watched, "failure Debugged in a shell: #1 does not count as passed")


async def test_provider_gets_only_the_latest_status_after_an_outage(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        _, run_id = await a_push(watched)
        await says(watched, "pending")
        forge = watched.forge
        forge.error = RateLimitedError("too many requests", 0.1)
        await watched.api.call("POST", f"/api/v1/runs/{run_id}/cancel")
        await until(lambda: watched.rows("SELECT 1 FROM commit_status WHERE problem = 'too many requests'"), 60)
        forge.error = PistageError(Code.FORBIDDEN, "the token has expired")
        _, again = await watched.api.call("POST", f"/api/v1/runs/{run_id}/retry")
        await watched.api.call("POST", f"/api/v1/runs/{again['id']}/cancel")
        await until(lambda: watched.rows("SELECT 1 FROM commit_status WHERE problem LIKE '%expired'"), 60)
        forge.error = None
        await until(lambda: watched.rows("SELECT 1 FROM commit_status WHERE is_final AND problem = ''"), 120)
        assert [one.description[:7] for one in forge.statuses] == ["#1 is q", "#2 was "]


async def test_tag_or_pull_request_does_not_hide_the_default_branch_status(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        commit, run_id = await a_push(watched)
        watched.tree.git("tag", "v1")
        watched.tree.git("update-ref", "refs/pull/2/head", commit)
        watched.forge.open(1, "main", commit)
        watched.forge.open(2, "main", commit, is_fork=True)
        assert len(await watched.look()) == 3
        await watched.api.call("POST", f"/api/v1/runs/{run_id}/cancel")
        await until(lambda: watched.rows(f"SELECT 1 FROM commit_status WHERE run_id = '{run_id}' AND is_final"), 60)
        told = {one.context: f"{one.state} {one.description}"[:32] for one in watched.forge.statuses}
        assert told == {"Pistage/ci": "cancelled On branch main: #1 was", "Pistage/ci (tag)": "pending #3 is queued"}


async def test_files_with_the_same_status_name_do_not_hide_a_failure(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        watched.tree.commit({FILE: "on: push\nrun: [", ".pistage/ci.yml": a_file()})
        await watched.look()
        (status,) = await until(lambda: watched.forge.statuses, 60)
        assert (status.state, "rename one" in status.description) == ("failure", True)


async def test_fully_skipped_run_posts_a_success_status_with_an_explanation(tmp_path: Path) -> None:
    async with a_watched(tmp_path, "on: push\nuses: {test: {when: false, image: alpine, run: x}}") as watched:
        await a_push(watched)
        (status,) = await until(lambda: watched.forge.statuses, 60)
        assert (status.state, status.description) == ("success", "#1 had nothing to do")


async def test_permanently_failing_status_does_not_block_others(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        forge, tries = watched.forge, Counter[str]()
        gone = watched.tree.commit()

        async def post_status(status: CommitStatus) -> None:
            tries[status.commit] += 1
            if status.commit == gone or tries[status.commit] == 1:
                raise ForgeRefusalError(forge.url, "POST", 500, "")
            forge.statuses.append(status)

        forge.post_status = post_status
        await watched.look()
        await a_push(watched)
        await says(watched, "pending #2 is queued")


async def test_a_refusing_repository_gets_one_probe_a_round_until_it_has_new_credentials(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        forge, tries = watched.forge, Counter[str]()
        accept = forge.post_status

        async def refuse(status: CommitStatus) -> None:
            tries[status.commit] += 1
            raise ForgeRefusalError(forge.url, "POST", 403, "")

        forge.post_status = refuse
        watched.tree.git("switch", "--detach")
        for number in range(5):
            commit = watched.tree.commit({".pistage/other.yaml": a_file(name="Other")})
            watched.tree.git("branch", f"topic-{number}", commit)
        await watched.look()
        await asyncio.sleep(7)  # the rounds are after one and five seconds
        assert sorted(tries.values()) == [1, 1, 1, 2, 2]

        forge.post_status = accept
        settings = Forge(kind=ForgeKind.GITEA, url=watched.server.url)
        await propose(watched.api, c.PutForge(project="default", owner="cluster", name="git", forge=settings))
        await until(lambda: len(forge.statuses) == 10, 1)


async def test_run_cannot_be_removed_until_its_final_status_is_posted(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        api, (_, run_id) = watched.api, await a_push(watched)
        watched.forge.error = RateLimitedError("too many requests", 0.1)
        await api.call("POST", f"/api/v1/runs/{run_id}/cancel")
        assert (await api.call("DELETE", f"/api/v1/runs/{run_id}"))[0] == 409
        watched.forge.error = None
        await until(lambda: watched.rows("SELECT 1 FROM commit_status WHERE is_final"), 60)
        assert (await api.call("DELETE", f"/api/v1/runs/{run_id}"))[0] == 204


async def test_retry_posts_no_status_to_a_recreated_repository(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        api, (_, run_id) = watched.api, await a_push(watched)
        await api.call("POST", f"/api/v1/runs/{run_id}/cancel")
        await propose(api, c.DeleteRepository(project="default", name="shop/prices"))
        await a_repository(api, forge="git", path="other/prices")
        assert (await api.call("POST", f"/api/v1/runs/{run_id}/retry"))[0] == 201
        assert await watched.rows("SELECT run_id FROM commit_status") == []


async def test_a_status_names_the_first_failed_tests(tmp_path: Path) -> None:
    failures = [{"name": name, "message": "", "text": ""} for name in ("a\n\x1b[0m", "b" * 500, "c", "d")]
    report = json.dumps({"tests": {"passed": 1, "failed": 7, "skipped": 0}, "failures": failures})
    async with a_watched(tmp_path) as watched, an_agent(watched.api, features=tuple(Feature)) as (agent, _):
        await a_push(watched)
        assign = await agent.receive(Assign)
        await agent.accept(assign)
        await agent.finish(assign, exit_code=1, reports=report)
        await says(watched, f"failure #1 failed: 7 tests (a [0m, {'b' * 59}…, c, …); task ")


def test_status_of_an_untrusted_run_hides_test_names() -> None:
    run = RunStatusInputs(
        number=1, state=State.FAILED, is_untrusted=True, failed_tests=1, failed_test_names=("visit me",)
    )
    assert state_and_description(run)[1] == "#1 failed: members of the project can see why"
