"""Tests of the commit status shown on a (fake) Git provider when one commit has several runs.

For example, a commit can have runs for a push and for a pull request. A failure is replaced only by a later run that
shows that the failed steps pass. Each provider gets the statuses in a form that it evaluates correctly.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.definition import build_plan
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.settings import Forge, ForgeKind, ForkRule, Repository
from pistage.core.repositories.statuses import CommitStatus, StatusState
from pistage.master.planning.planner import predefined_action
from pistage.master.repositories.forges.http import ForgeRefusalError
from tests.support.chaos.cluster import until
from tests.support.git.commit_statuses import Checked, a_checked
from tests.support.git.watched import a_file, a_watched
from tests.support.master.repositories import a_push
from tests.support.master.users import a_project, propose

BY_EVENT = """\
on: {push: 'preview/*', pull_request: true}
image: alpine
uses:
  test: {when: .git.event == 'pull_request', run: test}
  preview: {when: .git.event == 'push', run: preview}
"""
BY_BASE = """\
on: pull_request
image: alpine
uses:
  quick: {run: quick}
  full: {when: .git.pull_request.base == 'main', run: full}
"""
QUEUE = "gh-readonly-queue/main/pr-"


def a_pull_request(ci: Checked, number: int = 1, *, is_fork: bool = False, base: str = "main") -> str:
    """Open a pull request with one commit on top of `main`, and return that commit.

    The working tree stays at the commit.
    """
    tree = ci.watched.tree
    tree.git("switch", "--detach", "main")
    commit = tree.commit({f"change-{number}": "1"})
    tree.git("update-ref", f"refs/pull/{number}/head" if is_fork else f"refs/heads/topic-{number}", commit)
    ci.watched.forge.open(number, f"topic-{number}", commit, is_fork=is_fork, base=base)
    return commit


async def set_forks(ci: Checked, forks: ForkRule) -> None:
    settings = Repository(url=ci.watched.forge.remote.url, forge="git", path="shop/prices", forks=forks)
    put = c.PutRepository(id="", project="default", owner="cluster", name="shop/prices", repository=settings)
    await propose(ci.watched.api, put)


async def test_failure_is_replaced_only_by_a_run_of_the_same_ref(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BY_EVENT) as ci:
        commit = a_pull_request(ci)
        await ci.work(fails=["test"])
        ci.watched.tree.git("branch", "preview/a")
        assert await ci.work() == ["preview"]
        assert (await ci.status()).startswith("failure On pull request 1: #1 failed")
        del ci.watched.forge.pull_requests[1]
        await ci.work()
        assert (await ci.status()).startswith("failure")
        ci.watched.forge.open(1, "topic-1", commit)
        await ci.work(fails=["test"])
        await ci.status()
        await ci.on_run("DELETE", 3)
        await ci.on_run("POST", 2, "/retry")
        await ci.work()
        assert await ci.status() == "failure On pull request 1: its run has not passed, and was removed"
        await ci.on_run("POST", 1, "/retry")
        await ci.work()
        assert (await ci.status()).startswith("success #5")


async def test_cancelled_run_affects_the_status_while_its_ref_points_to_the_commit(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BY_EVENT.replace("run: test", "agent: {is: missing}, run: test")) as ci:
        a_pull_request(ci)
        await ci.watched.look()
        await ci.on_run("POST", 1, "/cancel")
        ci.watched.tree.git("branch", "preview/a")
        await ci.work()
        assert (await ci.status()).startswith("cancelled On pull request 1")
        del ci.watched.forge.pull_requests[1]
        await ci.work()
        assert (await ci.status()).startswith("success #2")


async def test_fork_failure_is_cleared_only_by_a_trusted_run_of_the_same_steps(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BY_EVENT) as ci:
        await set_forks(ci, ForkRule.RUN)
        commit = a_pull_request(ci, is_fork=True)
        await ci.work(fails=["test"])
        ci.watched.tree.git("branch", "preview/a")
        await ci.work()
        assert (await ci.status()).startswith("failure On pull request 1")
        ci.watched.forge.open(2, "preview/a", commit)
        await ci.work()
        assert (await ci.status()).startswith("success #3")


async def test_debugged_run_fails_the_check_until_a_clean_retry(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BY_BASE) as ci:
        a_pull_request(ci)
        await ci.work(has_shell=True, fails=["full"])
        await ci.on_run("POST", 1, "/retry", failed=True)
        assert await ci.work() == ["full"]
        assert (await ci.status()).startswith("failure Debugged in a shell: #2 does not count")
        assert StatusState.SUCCESS not in {one.state for one in ci.watched.forge.statuses}
        await ci.on_run("POST", 2, "/retry")
        await ci.work()
        assert (await ci.status()).startswith("success #3")


async def test_retry_with_a_task_skipped_by_an_old_release_is_not_green(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BY_BASE) as ci:
        git = a_push("topic", ci.watched.tree.git("rev-parse", "HEAD"))
        text = a_file().replace("{image", "{paths: [src], image")
        plan = build_plan(text, actions=predefined_action, commit=Commit(git=git, files={}, changed=("docs/a",))).plan
        await propose(
            ci.watched.api, c.SubmitRun(run_id=wire.new_id(), project="default", owner="o", plan=plan, source="")
        )
        await ci.on_run("POST", 1, "/retry")
        assert await ci.status() == "failure #2 skips a task without proof; push a new commit"


async def test_run_for_the_old_base_does_not_count_after_a_base_change(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BY_BASE.replace("{run: quick", "{paths: [src], run: quick")) as ci:
        commit = a_pull_request(ci, base="lower")
        assert await ci.work() == ["quick"]
        ci.watched.forge.open(1, "topic-1", commit)
        assert await ci.work(fails=["full"]) == ["full", "quick"]
        await ci.on_run("POST", 1, "/retry")
        assert await ci.work() == ["quick"]
        assert (await ci.status()).startswith("failure #2")
        heads = (await ci.watched.api.call("GET", "/api/v1/repositories/shop%2Fprices/heads?kind=pull_request"))[1]
        assert [(one["pull_request"]["base"], one["state"]) for one in heads["items"]] == [("main", "failed")]


async def test_push_that_also_changes_the_base_branch_skips_no_tasks(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BY_BASE.replace("{run: quick", "{paths: [src], run: quick")) as ci:
        a_pull_request(ci, base="lower")
        await ci.work()
        ci.watched.tree.git("switch", "topic-1")
        ci.watched.forge.open(1, "topic-1", ci.watched.tree.commit(), base="other")
        assert await ci.work() == ["quick"]


@pytest.mark.parametrize(
    ("task", "has_own"),
    [
        ("{run: 'make {{ .git.event }}'}", True),
        ("{matrix: {n: [1]}, steps: [{when: \".git.event == 'pull_request' and .matrix.n\", run: x}]}", True),
        ("{env: {BRANCH: '{{ .git.branch }}'}, run: make}", False),
    ],
)
async def test_pull_request_gets_its_own_run_only_if_its_steps_differ(tmp_path: Path, task: str, has_own: bool) -> None:
    async with a_checked(tmp_path, f"on: [push, pull_request]\nimage: alpine\nuses:\n  a: {task}\n") as ci:
        a_pull_request(ci)
        await ci.watched.look()
        events = [event for (event,) in await ci.watched.rows("SELECT git_event FROM run ORDER BY id")]
        assert events == (["push", "pull_request"] if has_own else ["push"])


async def test_push_has_one_unfiltered_run_until_all_masters_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "NEWEST", 4)
    text = BY_EVENT.replace("'preview/*'", "true").replace("run: preview", "paths: [src], run: preview")
    async with a_checked(tmp_path, text) as ci:
        await ci.push({"src/a": "1"})
        a_pull_request(ci)
        assert await ci.work(fails=["preview"]) == ["preview"]
        assert (await ci.status()).startswith("failure #2")


async def test_push_run_does_not_cover_a_pull_request_with_extra_steps(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BY_EVENT.replace("'preview/*'", "true")) as ci:
        a_pull_request(ci)
        assert await ci.work(fails=["test"]) == ["preview", "test"]
        assert (await ci.status()).startswith("failure On pull request 1")
        await ci.on_run("DELETE", 2)
        heads = (await ci.watched.api.call("GET", "/api/v1/repositories/shop%2Fprices/heads?kind=pull_request"))[1]
        assert [one["summary"] for one in heads["items"]] == ["not run"]


async def test_second_project_keeps_its_own_status_names(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        api, url = watched.api, watched.forge.remote.url
        await a_project(api, "data")
        forge = c.PutForge(
            project="data", owner="cluster", name="git", forge=Forge(kind=ForgeKind.GITEA, url=watched.server.url)
        )
        settings = Repository(url=url.upper(), forge="git", path="shop/prices")
        put = c.PutRepository(id=wire.new_id(), project="data", owner="cluster", name="prices", repository=settings)
        for command in (forge, put, again := replace(put, id=wire.new_id(), name="again")):
            await propose(api, command)

        async def contexts() -> set[str]:
            for one in (put, again):
                await api.master.context.watcher.look_now(one.id)
            commit = watched.tree.commit()
            for (repository_id,) in (there := await watched.rows("SELECT id FROM repository")):
                await api.master.context.watcher.look_now(repository_id)
            return await until(
                lambda: {one.context for one in watched.forge.statuses if one.commit == commit},
                60,
                is_there=lambda found: len(found) == len(there),
            )

        assert await contexts() == {"Pistage/ci", "Pistage/data/ci", "Pistage/data/again/ci"}
        await propose(api, c.DeleteRepository(project="default", name="shop/prices"))
        await propose(api, put)
        assert await contexts() == {"Pistage/data/ci", "Pistage/data/again/ci"}


@pytest.mark.parametrize("kind", [ForgeKind.GITLAB, ForgeKind.GITEA])
async def test_commit_is_not_green_until_all_its_statuses_are_posted(tmp_path: Path, kind: ForgeKind) -> None:
    async with a_checked(tmp_path, a_file(), kind=kind) as ci:
        forge, is_down = ci.watched.forge, True

        async def post_status(status: CommitStatus) -> None:
            if is_down:
                raise ForgeRefusalError(forge.url, "POST", 503, "")
            forge.statuses.append(status)

        forge.post_status = post_status
        other = a_file(name="Other").replace("test:", "other:")
        for fails in (["other"], []):
            is_down, forge.statuses[:] = True, []
            await ci.push({".pistage/other.yaml": other}, fails=fails)
            is_down = False
            await ci.status()
            pipeline, green = {}, []
            for one in forge.statuses:
                pipeline[one.context] = one.state
                green += [len(pipeline)] if set(pipeline.values()) == {StatusState.SUCCESS} else []
            assert (len(pipeline), green) == (2, [] if fails else [2])


async def test_gitlab_gets_a_separate_status_for_each_ref(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BY_EVENT, kind=ForgeKind.GITLAB) as ci:
        a_pull_request(ci)
        await ci.watched.look()
        ci.watched.tree.git("branch", "preview/a")
        await ci.work(fails=["test"])
        await ci.status()
        ends = {one.ref: one.state for one in ci.watched.forge.statuses}
        assert ends == {"refs/heads/topic-1": "failure", "refs/heads/preview/a": "success"}


@pytest.mark.parametrize("kind", [ForgeKind.GITLAB, ForgeKind.GITEA])
async def test_only_gitlab_gets_no_status_of_a_manual_run_or_a_tag_named_like_a_branch(
    tmp_path: Path, kind: ForgeKind
) -> None:
    async with a_checked(tmp_path, a_file("{tag: true, manual: true}"), kind=kind) as ci:
        ci.watched.tree.git("branch", "topic")
        await ci.work()
        body = {"pipeline": ".pistage/ci.yaml", "branch": "topic"}
        assert (await ci.watched.api.call("POST", "/api/v1/repositories/shop%2Fprices/runs", json=body))[0] == 201
        assert await ci.work(fails=["test"]) == ["test"]
        await ci.on_run("POST", 1, "/retry")
        await ci.work()
        for tag in ("topic", "v1"):
            ci.watched.tree.git("tag", tag)
            assert await ci.work() == ["test"]
            await ci.status()
        withheld = set() if kind is ForgeKind.GITLAB else {"refs/heads/topic", "refs/tags/topic"}
        assert {one.ref for one in ci.watched.forge.statuses} == {"refs/tags/v1", *withheld}


async def test_a_schedule_posts_no_status(tmp_path: Path) -> None:
    async with a_checked(tmp_path, a_file() + "schedule: '0 3 1 1 *'\n") as ci:
        await ci.watched.api.call("POST", "/api/v1/schedules/shop%2Fprices%2Fci/run")
        assert await ci.work() == ["test"]
        await ci.on_run("POST", 1, "/retry")
        await ci.work()
        assert (await ci.status(), ci.watched.forge.statuses) == ("", [])


async def test_merge_queue_branch_is_not_green_after_its_run_is_removed(tmp_path: Path) -> None:
    async with a_checked(tmp_path, a_file("{pull_request: main}"), kind=ForgeKind.GITHUB) as ci:
        a_pull_request(ci)
        await ci.work()
        ci.watched.tree.commit({".pistage/other.yaml": "on: pull_request\nwhen: false\nimage: alpine\nrun: x"})
        ci.watched.tree.git("branch", branch := f"{QUEUE}1-{ci.watched.tree.git('rev-parse', 'main')}")
        await ci.work(fails=["test"])
        await ci.status()
        await ci.on_run("DELETE", 2)
        assert (await ci.head(branch))["summary"] == "not run"


async def test_merge_queue_entry_queued_after_a_fork_pull_request_is_untrusted(tmp_path: Path) -> None:
    async with a_checked(tmp_path, a_file("{push: [main], pull_request: main}"), kind=ForgeKind.GITHUB) as ci:
        tree = ci.watched.tree
        for number in (1, 2, 3):
            a_pull_request(ci, number, is_fork=number == 2)
        await ci.work()
        tree.git("switch", "--detach", "main")

        def enqueue(number: int) -> str:
            onto = tree.git("rev-parse", "HEAD")
            tree.commit({f"change-{number}": "1"}, "A squash [skip ci]")
            tree.git("branch", branch := f"{QUEUE}{number}-{onto}")
            return branch

        first, second, third = (enqueue(number) for number in (1, 2, 3))
        assert await ci.work() == ["test"]
        asked = "SELECT git_ref, git_event, pull_request, is_untrusted, needs_approval FROM run WHERE number > 3"
        assert sorted(await ci.watched.rows(asked)) == [
            (f"refs/heads/{first}", "pull_request", 1, None, None),
            (f"refs/heads/{second}", "pull_request", 2, 1, 1),
            (f"refs/heads/{third}", "pull_request", 3, 1, 1),
        ]
        assert (await ci.status(first)).startswith("success")
        tree.git("branch", "-D", second, third)  # then an entry is queued behind the fork that has left
        tree.git("switch", "--detach", "HEAD^")
        stale = enqueue(1)
        await set_forks(ci, ForkRule.IGNORE)
        assert (await ci.work(), await ci.status(stale)) == ([], "")
        assert await ci.watched.rows("SELECT 1 FROM run WHERE finished_at IS NULL AND number > 3") == []
