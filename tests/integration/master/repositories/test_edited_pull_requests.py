"""Tests of the runs that an edit of a pull request's title, draft state or labels repeats."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.features import Feature
from pistage.core.plans.git import GitEvent, PullRequest
from pistage.core.plans.plan import Plan
from pistage.core.repositories.settings import Repository
from pistage.errors import PistageError
from pistage.master.planning.commits import plan_file
from pistage.master.repositories import edited_pull_requests
from pistage.master.repositories.forges.common import open_pull_requests_of
from tests.support import nightly
from tests.support.chaos.cluster import until
from tests.support.forges.drafts import PIPELINE, check_drafts_and_labels
from tests.support.forges.github import FakeGitHub
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.previews import some_previews
from tests.support.forges.servers import a_forge, a_master_of, add_repository, be_patient
from tests.support.forges.site import FakeForge
from tests.support.git.watched import FILE, Watched, a_watched
from tests.support.master.fakes import an_agent
from tests.support.master.users import propose

BY_DAY = "tests/integration/master/repositories/test_edited_pull_requests.py"
READY = "not .git.pull_request.is_draft"
FINISHED = "not (.git.pull_request.title | starts_with('WIP'))"


def a_file(on: str = "pull_request", when: str = READY, more: str = "") -> str:
    return f'on: {on}\nimage: alpine\ntasks:\n  unit: {{run: x}}\n  slow: {{when: "{when}", run: x, {more}}}\n'


async def open_draft(watched: Watched, files: dict[str, str] | None = None, *, is_fork: bool = False) -> list[Plan]:
    """Push the branch `topic` and open the draft 7, so that one poll finds both."""
    watched.tree.git("switch", "-c", "topic")
    commit = watched.tree.commit(files)
    if is_fork:
        watched.tree.git("switch", "--detach")
        watched.tree.git("update-ref", "refs/pull/7/head", commit)
        watched.tree.git("branch", "-D", "topic")
    watched.forge.open(7, "topic", commit, is_fork=is_fork)
    return await edit(watched, is_draft=True)


async def edit(watched: Watched, **values: Any) -> list[Plan]:
    listed = watched.forge.pull_requests[7]
    watched.forge.pull_requests[7] = replace(listed, about=replace(listed.about, **values))
    return await watched.look()


async def newest_tasks(watched: Watched) -> list[str]:
    """Return the tasks that the newest run does not skip."""
    newest = "SELECT id FROM run ORDER BY rowid DESC LIMIT 1"
    rows = await watched.rows(
        f"SELECT name FROM task WHERE run_id = ({newest}) AND state != 'skipped' ORDER BY position"
    )
    return [name for (name,) in rows]


async def set_rules(watched: Watched, **settings: Any) -> None:
    repository = Repository(url=watched.forge.remote.url, forge="git", path="shop/prices", **settings)
    about = {"project": "default", "owner": "cluster", "name": "shop/prices"}
    await propose(watched.api, c.PutRepository(**about, id=wire.new_id(), repository=repository))


@pytest.mark.parametrize("kind", [FakeGitHub, *nightly.only(FakeGitLab)])
@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_a_check_that_skipped_work_for_a_draft_does_not_stay_green(
    kind: type[FakeForge], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_patient(monkeypatch)
    async with a_forge(kind, tmp_path / "forge") as forge, some_previews(forge, tmp_path, PIPELINE) as previews:
        await check_drafts_and_labels(previews)


async def test_only_the_files_whose_plan_an_edit_alters_run_again(tmp_path: Path) -> None:
    head = "on: pull_request\nimage: alpine\n"
    files = {
        ".pistage/label.yaml": a_file(when="'full' in .git.pull_request.labels"),
        ".pistage/title.yaml": head + "env: {TITLE: '{{ .git.pull_request.title }}'}\nrun: x",
        ".pistage/caption.yaml": head + "title: '{{ .git.pull_request.title }}'\nrun: x",
        ".pistage/base.yaml": head + "run: x {{ .git.pull_request.base_commit }} {{ .schedule.at }}",
        ".pistage/invalid.yaml": head + "tasks: 1",
        ".pistage/pushed.yaml": "on: {push: topic, pull_request: true}\ntasks: 1",
    }
    async with a_watched(tmp_path, a_file()) as watched:

        async def repeated(**values: Any) -> list[str]:
            return [Path(plan.git.file).stem for plan in await edit(watched, **values)]

        refused = [Path(plan.git.file).stem for plan in await open_draft(watched, files) if plan.refusal]
        assert refused == ["pushed", "invalid"]
        assert await repeated(labels=("docs",)) == []
        assert await repeated(labels=("docs", "full")) == ["label"]
        assert await repeated(title="New") == ["title"]
        watched.tree.git("update-ref", "refs/heads/main", "topic")  # even the merge base moves
        assert await repeated(author="renamed") == []
        assert await repeated(is_draft=False) == ["ci"]
        assert await newest_tasks(watched) == ["unit", "slow"]
        assert await repeated() == []
        cancelled = await watched.rows("SELECT git_file FROM run WHERE state = 'cancelled' ORDER BY git_file")
        assert cancelled == [(FILE,), (".pistage/label.yaml",), (".pistage/title.yaml",)]


async def test_the_base_commit_is_the_merge_base(tmp_path: Path) -> None:
    async with a_watched(tmp_path, a_file()) as watched:
        tree = watched.tree
        tree.git("switch", "-c", "next")
        base = tree.commit(message="Base")
        tree.git("switch", "-c", "topic")
        watched.forge.open(7, "topic", tree.commit(), base="next")
        tree.git("branch", "-f", "next", tree.git("commit-tree", "-m", "Later", "-p", base, "HEAD^{tree}"))
        tree.git("branch", "zoo", tree.git("commit-tree", "-m", "Unknown to the mirror", "-p", base, "HEAD^{tree}"))
        watched.forge.open(8, "topic", tree.git("rev-parse", "HEAD"), base="zoo")
        tree.git("branch", "alone", tree.git("commit-tree", "-m", "Unrelated", "HEAD^{tree}"))
        watched.forge.open(9, "topic", tree.git("rev-parse", "HEAD"), base="alone")
        assert [plan.git.pull_request.base_commit for plan in await watched.look()] == [base, base, ""]


async def test_the_replaced_run_cannot_be_retried(tmp_path: Path) -> None:
    async with a_watched(tmp_path, a_file()) as watched:

        async def retry(run_id: str) -> tuple[int, Any]:
            return await watched.api.call("POST", f"/api/v1/runs/{run_id}/retry", json={})

        await open_draft(watched)
        await edit(watched, is_draft=False)
        await edit(watched, title="New")
        [(draft,), (ready,)] = await watched.rows("SELECT id FROM run ORDER BY rowid")
        assert (await watched.api.ended(draft))["reason"] == "pull request 7 was edited"
        status, refusal = await retry(draft)
        assert (status, "was planned before its pull request was edited" in refusal["detail"]) == (409, True)
        assert (await watched.api.ended(draft))["retry_obstacle"] == "pull_request_edited"
        await propose(watched.api, c.CancelRun(run_id=ready, owner="cluster", reason="by hand"))
        assert "retry_obstacle" not in await watched.api.ended(ready)
        status, again = await retry(ready)
        assert status == 201
        await propose(watched.api, c.CancelRun(run_id=again["id"], owner="cluster", reason="by hand"))
        assert (await watched.api.call("DELETE", f"/api/v1/runs/{again['id']}"))[0] < 300
        assert (await retry(draft))[0] == 409


@pytest.mark.parametrize("when", [READY, "'skip' not in .git.pull_request.labels"])
async def test_a_push_skips_nothing_for_a_draft_or_a_label(tmp_path: Path, when: str) -> None:
    async with a_watched(tmp_path, a_file("push", when)) as watched:
        await open_draft(watched)
        await edit(watched, labels=("skip",))
        watched.tree.commit()
        [plan] = await watched.look()
        assert (plan.git.pull_request.number, await newest_tasks(watched)) == (7, ["unit", "slow"])


async def push_unfinished(watched: Watched, files: dict[str, str] | None = None) -> str:
    """Push to the pull request 7 while its title is `WIP`, and return the commit."""
    watched.tree.git("switch", "-c", "topic")
    watched.forge.open(7, "topic", commit := watched.tree.commit(files))
    assert {plan.refusal for plan in await edit(watched, title="WIP")} == {""}
    return commit


def outcomes(plans: list[Plan]) -> dict[str, str]:
    assert all(plan.git.event == "pull_request" for plan in plans)
    return {Path(plan.git.file).stem: plan.refusal.partition(":")[0] or "runs" for plan in plans}


async def test_a_push_that_lacks_work_for_the_new_title_fails_the_pull_request(tmp_path: Path) -> None:
    texts = {
        "both": a_file("[push, pull_request]", FINISHED),
        "mixed": a_file("[push, pull_request]", f".git.event == 'push' and {FINISHED}")
        + "  more: {when: \"'more' in .git.pull_request.labels\", run: x}\n",
        "less": a_file("push", f"not ({FINISHED})"),
        "plain": "on: push\nimage: alpine\ntitle: '{{ .git.pull_request.title }}'\nrun: x {{ .schedule.at }}",
    }
    async with a_watched(tmp_path, a_file("push", FINISHED)) as watched:
        await push_unfinished(watched, {f".pistage/{name}.yaml": text for name, text in texts.items()})
        assert await edit(watched, title="WIP again") == []
        fails = "push a new commit"
        assert outcomes(await edit(watched, title="Done")) == {"ci": fails, "mixed": fails, "both": "runs"}
        assert outcomes(await edit(watched, labels=("more",))) == {"mixed": fails}
        watched.tree.commit()
        assert {plan.refusal for plan in await watched.look()} == {""}


@pytest.mark.nightly(BY_DAY)
@pytest.mark.parametrize("way", ["reopened", "replaced", "retargeted", "run deleted"])
async def test_a_new_title_fails_the_pull_request_however_it_arrives(tmp_path: Path, way: str) -> None:
    async with a_watched(tmp_path, a_file("{push: topic}", FINISHED)) as watched:
        watched.tree.git("branch", "next")
        commit = await push_unfinished(watched)
        watched.forge.open(9, "topic", commit)  # anybody can open a second one
        assert await watched.look() == []
        if way in {"reopened", "replaced"}:
            del watched.forge.pull_requests[7]
            await watched.look()
        elif way == "run deleted":
            [(run_id,)] = await watched.rows("SELECT id FROM run")
            await propose(watched.api, c.CancelRun(run_id=run_id, owner="cluster", reason="by hand"))
            assert (await watched.api.call("DELETE", f"/api/v1/runs/{run_id}"))[0] < 300
        watched.forge.open(
            8 if way == "replaced" else 7, "topic", commit, base="next" if way == "retargeted" else "main"
        )
        assert outcomes(await watched.look()) == {"ci": "push a new commit"}


@pytest.mark.nightly(BY_DAY)
async def test_a_new_title_fails_the_pull_request_wherever_the_push_read_it(tmp_path: Path) -> None:
    first = "tasks:\n  a: {run: x, outputs: [v]}\n"
    texts = {
        "file": f'when: "{FINISHED}"\nrun: x',
        "step": f'tasks:\n  a: [{{run: x}}, {{run: y, when: "{FINISHED}"}}]',
        "job": f'tasks:\n  a: {{run: x, matrix: {{n: [1, 2]}}, when: ".matrix.n == 1 or {FINISHED}"}}',
        "late": f'{first}  b: {{run: x, needs: a, when: ".needs.a.outputs.v != .git.pull_request.title"}}',
        "changed": f'{first}  b: {{run: x, changed: [src], when: "{FINISHED}"}}',
    }
    files = {f".pistage/{name}.yaml": f"on: push\nimage: alpine\n{text}" for name, text in texts.items()}
    async with a_watched(tmp_path, a_file()) as watched:
        await push_unfinished(watched, files | {"src/a": ""})
        assert outcomes(await edit(watched, title="Done")) == dict.fromkeys(texts, "push a new commit")


async def test_a_push_before_the_pull_request_fails_it_only_after_a_new_title(tmp_path: Path) -> None:
    finished = f".git.pull_request and {FINISHED}"
    texts = {
        "ran": a_file("push", f"not .git.pull_request or {FINISHED}"),
        "any": a_file("push", ".git.pull_request"),
        "mixed": a_file("[push, pull_request]", f".git.event == 'push' and {finished}")
        + "  more: {when: \".git.pull_request and 'more' in .git.pull_request.labels\", run: x}\n",
    }
    async with a_watched(tmp_path, a_file("push", finished)) as watched:
        watched.tree.git("switch", "-c", "topic")
        commit = watched.tree.commit({f".pistage/{name}.yaml": text for name, text in texts.items()})
        assert [plan.refusal for plan in await watched.look()] == [""] * 4
        watched.forge.open(7, "topic", commit)
        assert not any(plan.refusal for plan in await edit(watched, title="Done"))
        assert await edit(watched, title="WIP") == []
        fails = "push a new commit"
        assert outcomes(await edit(watched, title="Done")) == {"ci": fails, "mixed": fails}
        assert outcomes(await edit(watched, labels=("more",))) == {"mixed": fails}


async def test_closing_the_pull_request_whose_title_a_push_saw_fails_the_other_one(tmp_path: Path) -> None:
    async with a_watched(tmp_path, a_file("{push: topic}", FINISHED)) as watched:
        watched.forge.open(9, "topic", await push_unfinished(watched, {".pistage/own.yaml": a_file()}))
        assert outcomes(await watched.look()) == {"own": "runs"}
        del watched.forge.pull_requests[7]
        assert outcomes(await watched.look()) == {"ci": "push a new commit"}
        assert await watched.look() == []


async def test_the_check_of_a_push_says_what_to_do_after_a_new_title(tmp_path: Path) -> None:
    async def says(state: str, text: str = "") -> bool:
        posted = (await forge.statuses("shop/app", commit)).get("Pistage/ci", {})
        return posted.get("state") == state and text in posted["description"]

    async with (
        a_forge(FakeGitHub, tmp_path / "forge") as forge,
        a_master_of(forge, tmp_path) as api,
        an_agent(api, features=tuple(Feature)) as (agent, _),
    ):
        await forge.add_repository("shop/app")
        await forge.push("shop/app", {FILE: a_file("push", FINISHED)})
        number, _ = await forge.open_pull_request("shop/app", "topic")
        await forge.set_title("shop/app", number, "WIP")
        await add_repository(api, "shop/app")
        commit = await forge.update_pull_request("shop/app", number, {"a": ""})
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.finish(assign)
        await until(lambda: says("success"), 10)
        await forge.set_title("shop/app", number, "Done")
        await until(lambda: says("failure", "push a new commit"), 10)


async def test_a_merge_queue_skips_nothing_for_a_pull_request_that_is_still_listed_as_a_draft(tmp_path: Path) -> None:
    async with a_watched(tmp_path, a_file()) as watched:
        await open_draft(watched)
        watched.tree.git("branch", f"gh-readonly-queue/main/pr-7-{watched.tree.git('rev-parse', 'main')}")
        [plan] = await watched.look()
        assert plan.git.queue_branch and await newest_tasks(watched) == ["unit", "slow"]


def test_no_label_is_dropped() -> None:
    about = PullRequest(number=7, branch="topic", base="main", labels=tuple(f"{at:03}" for at in range(250)))
    assert [one.about for one in open_pull_requests_of(about, "a" * 40, "refs/pull/7/head")] == [about]


async def test_a_pull_request_that_a_push_covered_gets_its_own_run_with_all_its_changes(tmp_path: Path) -> None:
    async with a_watched(tmp_path, a_file("[push, pull_request]", more="changed: [src]")) as watched:
        await open_draft(watched, {"src/a": ""})
        watched.tree.commit({"README": ""})
        await watched.look()
        [plan] = await edit(watched, is_draft=False)
        assert (plan.git.event, await newest_tasks(watched)) == ("pull_request", ["unit", "slow"])
        assert await edit(watched, title="New") == []


@pytest.mark.nightly(BY_DAY)
async def test_an_edit_keeps_the_run_of_a_push_that_covers_pull_requests(tmp_path: Path) -> None:
    text = a_file("[push, pull_request]", f".git.event == 'pull_request' or {READY}")
    async with a_watched(tmp_path, text) as watched:
        watched.tree.git("switch", "-c", "topic")
        commit = watched.tree.commit()
        for number in (7, 8):
            watched.forge.open(number, "topic", commit)
        assert [plan.git.event for plan in await watched.look()] == [GitEvent.PUSH]
        assert await edit(watched, is_draft=True) == []
        assert await watched.rows("SELECT cancel_reason FROM run") == [(None,)]
        assert await newest_tasks(watched) == ["unit", "slow"]


@pytest.mark.nightly(BY_DAY)
async def test_an_edit_neither_cancels_nor_repeats_a_push_that_deploys(tmp_path: Path) -> None:
    text = "on: push\nimage: alpine\nenv: {TITLE: '{{ .git.pull_request.title }}'}\n"
    async with a_watched(tmp_path, text + "tasks:\n  ship: {run: x, deploys: staging}\n") as watched:
        assert [plan.refusal for plan in await open_draft(watched)] == [""]
        assert [(plan.git.event, plan.tasks) for plan in await edit(watched, title="New")] == [("pull_request", ())]
        assert await watched.rows("SELECT cancel_reason FROM run") == [(None,), (None,)]


@pytest.mark.nightly(BY_DAY)
async def test_a_pull_request_that_is_opened_after_a_push_never_repeats_that_push(tmp_path: Path) -> None:
    async with a_watched(tmp_path, a_file("[push, pull_request]")) as watched:
        watched.tree.git("switch", "-c", "release")
        commit = watched.tree.commit()
        assert len(await watched.look()) == 1
        watched.forge.open(7, "release", commit)
        for is_draft in (True, False):
            assert [plan.git.event for plan in await edit(watched, is_draft=is_draft)] == ["pull_request"]


@pytest.mark.nightly(BY_DAY)
async def test_a_file_that_cannot_be_planned_any_more_replaces_the_result_of_a_draft(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*arguments: Any) -> c.FileRun | str:
        if isinstance(run := await plan_file(*arguments), str):
            return run
        return c.FileRun(run_id=run.run_id, plan=run.plan.refused("no such action"), source=run.source)

    async with a_watched(tmp_path, a_file()) as watched:
        await open_draft(watched)
        monkeypatch.setattr(edited_pull_requests, "plan_file", refuse)
        assert [plan.refusal for plan in await edit(watched, is_draft=False)] == ["no such action"]
        assert await edit(watched, title="New") == []


async def test_a_fork_stays_untrusted_and_waits_until_its_commit_is_approved(tmp_path: Path) -> None:
    async with a_watched(tmp_path, a_file()) as watched:

        async def newest() -> tuple[Any, ...]:
            sql = "SELECT is_untrusted, approval.state, id FROM run JOIN approval ON id = run_id ORDER BY run.rowid"
            return (await watched.rows(sql))[-1]

        await open_draft(watched, is_fork=True)
        for is_draft, rejects in ((False, True), (True, False)):
            assert len(await edit(watched, is_draft=is_draft)) == 1
            is_untrusted, state, run_id = await newest()
            assert (is_untrusted, state) == (1, "waiting")
            decision = {"task": "approval", "reject": rejects}
            assert (await watched.api.call("POST", f"/api/v1/runs/{run_id}/approve", json=decision))[0] == 200
        assert len(await edit(watched, is_draft=False)) == 1
        assert (await newest())[:2] == (1, "approved")


async def test_an_untrusted_commit_stays_untrusted_and_keeps_its_starters(tmp_path: Path) -> None:
    async with a_watched(tmp_path, a_file()) as watched:
        await set_rules(watched, untrusted_branches=("topic",))
        await open_draft(watched)
        await set_rules(watched)
        await edit(watched, is_draft=False)
        first, second = await watched.rows("SELECT is_untrusted, causes FROM run ORDER BY rowid")
        assert first[0] and first[1] and first == second


@pytest.mark.parametrize("is_fork", [False, *nightly.only(True)])
async def test_an_edit_waits_for_the_rate_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_fork: bool) -> None:
    async with a_watched(tmp_path, a_file()) as watched:
        await open_draft(watched, is_fork=is_fork)
        with monkeypatch.context() as patch, pytest.raises(PistageError, match="edited pull request 7 waits"):
            patch.setattr(limits, "EVENTS_A_MINUTE_MAX", 0)
            await edit(watched, is_draft=False)
        assert [plan.refusal for plan in await watched.look()] == [""]


async def test_an_edit_that_was_planned_from_outdated_values_is_rejected(tmp_path: Path) -> None:
    async with a_watched(tmp_path, a_file()) as watched:
        [plan] = await open_draft(watched)
        old, commit = PullRequest(number=7, branch="topic", base="main", is_fork=False), plan.git.commit
        new = replace(old, title="New")
        move = c.HeadMove(ref=old.ref, before=commit, after=commit, pull_request=new, edited_from=old)
        [(fence,)] = await watched.rows("SELECT fence FROM repository")
        command = c.MoveHeads(repository_id=watched.id, fence=fence, cause="a poll", moves=(move,))
        with pytest.raises(PistageError, match="changed just now"):
            await propose(watched.api, command)
        await propose(watched.api, replace(command, moves=(replace(move, edited_from=replace(old, is_draft=True)),)))


async def test_an_upgrade_repeats_only_what_an_earlier_edit_has_altered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    newest, by_title = versions.NEWEST, a_file(when="not (.git.pull_request.title | starts_with('WIP'))")
    monkeypatch.setattr(versions, "NEWEST", 6)
    async with a_watched(tmp_path, a_file(when=".git.pull_request")) as watched:
        plans = await open_draft(watched, {".pistage/title.yaml": by_title})
        assert [plan.git.pull_request.is_draft for plan in plans] == [False, False]
        assert await edit(watched, title="WIP", labels=("docs",)) == []
        monkeypatch.setattr(versions, "NEWEST", newest)
        await propose(watched.api, c.RaiseVersion(command_version=newest))
        assert [plan.git.file for plan in await watched.look()] == [".pistage/title.yaml"]
