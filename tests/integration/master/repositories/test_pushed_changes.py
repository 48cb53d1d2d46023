"""Tests of `changed`, which runs a task only if a push or pull request changes its files, against a real Git server."""

import shutil
from pathlib import Path
from random import Random

import pytest

from pistage import wire
from pistage.core import limits
from pistage.core.commands import versions
from tests.support.chaos.cluster import until
from tests.support.git.commit_statuses import Checked, a_checked
from tests.support.git.watched import FILE
from tests.support.nightly import only

TASKS = "image: alpine\ntasks:\n  publish: {changed: [VERSION], run: make}\n  test: {run: make}\n"
TEXT = "on: {push: true, tag: true, manual: true}\n" + TASKS
OF_FILE = "on: {push: main, changed: [VERSION]}\nimage: alpine\nrun: make\n"
BOTH = ["publish", "test"]
NIGHTLY = pytest.mark.nightly("tests/integration/master/repositories/test_pushed_changes.py")


async def reason_of(ci: Checked, number: int, task: str = "publish") -> str:
    return next(one["reason"] for one in (await ci.on_run("GET", number))["tasks"] if one["name"] == task)


async def test_push_that_adds_or_edits_the_pipeline_publishes_nothing(tmp_path: Path) -> None:
    async with a_checked(tmp_path, "run: make") as ci:
        assert await ci.push({"VERSION": "1"}) == []
        assert await ci.push({FILE: TEXT}) == ["test"]
        assert await reason_of(ci, 1) == "the push changes no file that matches VERSION"
        assert await ci.push({"VERSION": "2"}) == BOTH
        shutil.rmtree(tmp_path / "master/mirrors")  # as on a new leader
        assert await ci.push({FILE: TEXT.replace("make", "make -k")}) == ["test"]
        assert (await ci.status()).startswith("success")
        assert await ci.push({"VERSION": None}) == BOTH


@NIGHTLY
async def test_whole_file_is_skipped_and_leaves_the_branch_failed(tmp_path: Path) -> None:
    async with a_checked(tmp_path, OF_FILE) as ci:
        assert await ci.push({"VERSION": "1"}, fails=["main"]) == ["main"]
        assert await ci.push({"README": "1"}) == []
        assert await ci.watched.last_reason() == f"{FILE}: the push changes no file that matches VERSION"
        assert (await ci.status(), (await ci.head())["summary"]) == ("", "failed (older commit)")


@NIGHTLY
async def test_coalesced_and_forced_pushes_compare_before_and_after(tmp_path: Path) -> None:
    async with a_checked(tmp_path, TEXT) as ci:
        ci.watched.tree.commit({"VERSION": "1"})
        assert await ci.push({"README": "1"}) == BOTH
        ci.watched.tree.git("commit", "--amend", "-m", "Reworded")
        assert await ci.work() == ["test"]
        ci.watched.tree.git("reset", "--hard", "HEAD~2")
        assert await ci.work() == BOTH


@NIGHTLY
async def test_new_branch_is_compared_with_its_merge_base_and_a_tag_is_not_filtered(tmp_path: Path) -> None:
    async with a_checked(tmp_path, TEXT) as ci:
        tree = ci.watched.tree
        await ci.push({"VERSION": "1"})
        tree.git("switch", "-c", "docs", "HEAD~")
        assert await ci.push({"README": "1"}) == ["test"]
        tree.git("switch", "-c", "bump")
        tree.commit({"VERSION": "2"})
        assert await ci.push({"README": "2"}) == BOTH
        tree.git("tag", "v1")
        assert await ci.work() == BOTH


@pytest.mark.parametrize("push", ["true", *only("main")])
async def test_pull_request_is_compared_with_its_merge_base_on_every_push(tmp_path: Path, push: str) -> None:
    async with a_checked(tmp_path, f"on: {{push: {push}, pull_request: true}}\n{TASKS}") as ci:
        ci.watched.tree.git("switch", "-c", "topic")
        ci.watched.forge.open(1, "topic", ci.watched.tree.commit({"README": "1"}))
        assert await ci.work() == ["test"]
        assert await ci.push({"VERSION": "1"}, fails=["publish"]) == BOTH
        assert "publish" in await ci.push({"README": "2"}, fails=["publish"])
        assert (await ci.status()).startswith("failure")


async def test_failed_task_does_not_run_again_and_keeps_the_branch_red_until_it_passes(tmp_path: Path) -> None:
    async with a_checked(tmp_path, TEXT + "  announce: {needs: publish, run: make}\n") as ci:
        await ci.push({"VERSION": "1"}, fails=["publish"])
        for readme in "12":
            assert await ci.push({"README": readme}) == ["test"]
            assert ((await ci.status())[:7], (await ci.head())["state"]) == ("failure", "failed")
        assert f"has not passed since {ci.watched.tree.git('rev-parse', 'HEAD~2')[:10]}" in await reason_of(ci, 3)
        await ci.on_run("POST", 3, "/retry")
        assert await ci.work() == ["test"] and (await ci.status()).startswith("failure")
        await ci.on_run("POST", 1, "/retry")
        assert await ci.work() == ["announce", *BOTH]
        await ci.on_run("POST", 3, "/retry")
        assert await ci.work() == ["announce", "test"] and (await ci.status()).startswith("success")
        assert await ci.push({"README": "3"}) == ["announce", "test"] and (await ci.status()).startswith("success")


@pytest.mark.parametrize(("exit_code", "status"), [(0, "success"), (1, "failure")])
async def test_skip_waits_for_the_task_of_the_previous_push(tmp_path: Path, exit_code: int, status: str) -> None:
    async with a_checked(tmp_path, TEXT.replace("  test: {run: make}\n", "")) as ci:
        ci.watched.tree.commit({"VERSION": "1"})
        await ci.watched.look()
        await ci.agent.accept(assign := await ci.agent.receive(wire.Assign))
        ci.watched.tree.commit({"README": "1"})
        await ci.watched.look()
        assert (await ci.status()).startswith("pending")
        await ci.agent.finish(assign, exit_code=exit_code)
        await until(
            lambda: ci.watched.rows("SELECT id FROM run WHERE finished_at IS NULL"), 60, is_there=lambda rows: not rows
        )
        assert (await ci.status()).startswith(status)


@pytest.mark.parametrize("first", [{"message": "Bump [skip ci]"}, *only({FILE: "on: push\ntasks: ["})])
@pytest.mark.parametrize("is_new_branch", [False, *only(True)])
async def test_change_without_a_run_is_neither_published_nor_green(
    tmp_path: Path, first: dict[str, str], is_new_branch: bool
) -> None:
    async with a_checked(tmp_path, TEXT) as ci:
        await ci.push({"README": "1"})
        ci.watched.tree.git("switch", *(("-c", "topic") if is_new_branch else ("main",)))
        assert await ci.push({"VERSION": "1", FILE: first.get(FILE, TEXT)}, message=first.get("message", "Bump")) == []
        for readme in "23":
            assert await ci.push({"README": readme, FILE: TEXT}) == ["test"]
            assert (await ci.status()).startswith("failure")


@NIGHTLY
async def test_manual_run_is_not_filtered_and_clears_a_failure(tmp_path: Path) -> None:
    async with a_checked(tmp_path, TEXT) as ci:
        await ci.push({"VERSION": "1"}, fails=["publish"])
        await ci.push({"README": "1"})
        status, said = await ci.watched.api.call(
            "POST", "/api/v1/repositories/shop%2Fprices/runs", json={"pipeline": "ci"}
        )
        assert status == 201, said
        assert await ci.work() == BOTH
        await ci.on_run("POST", 2, "/retry")
        assert await ci.work() == ["test"] and (await ci.status()).startswith("success")


@pytest.mark.parametrize(("text", "ran"), [(TEXT, ["test"]), (OF_FILE, [])])
@NIGHTLY
async def test_unknown_changes_fail_without_publishing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, ran: list[str]
) -> None:
    monkeypatch.setattr(limits, "CHANGED_PATHS_MAX", 1)
    async with a_checked(tmp_path, text) as ci:
        assert await ci.push({"VERSION": "1", "README": "1"}) == ran
        assert "'changed' cannot tell which files changed" in (await ci.on_run("GET", 1))["reason"]
        assert (await ci.status()).startswith("failure")


@NIGHTLY
async def test_branch_without_a_merge_base_fails_without_publishing(tmp_path: Path) -> None:
    async with a_checked(tmp_path, TEXT) as ci:
        ci.watched.tree.git("checkout", "--orphan", "alone")
        assert await ci.push({"VERSION": "1"}) == ["test"]
        assert "cannot tell" in await reason_of(ci, 1)


@NIGHTLY
async def test_unless_and_when_decide_before_changed(tmp_path: Path) -> None:
    changed = "{files: [VERSION], unless: \"'all' in .git.message\"}, when: \"'none' not in .git.message\""
    async with a_checked(tmp_path, TEXT.replace("[VERSION]", changed)) as ci:
        assert await ci.push({"README": "1"}, message="Run all", fails=["publish"]) == BOTH
        assert await ci.push({"README": "2"}, message="Run none") == ["test"]
        assert (await reason_of(ci, 2)).startswith("its condition is false")


@pytest.mark.parametrize("seed", range(5))
@NIGHTLY
async def test_random_pushes_run_what_they_change_and_are_green_only_if_every_task_last_passed(
    tmp_path: Path, seed: int
) -> None:
    rng, tasks = Random(seed), "".join(f"  {name}: {{changed: [{name}], run: make}}\n" for name in "abc")
    async with a_checked(tmp_path, f"on: push\nimage: alpine\ntasks:\n{tasks}") as ci:
        files: dict[str, str] = {}
        history: list[tuple[list[str], set[str]]] = []  # for each run, the tasks that ran and those that must fail
        for number in range(10):
            before = dict(files)
            for _ in range(rng.randint(1, 2)):  # two commits between polls are coalesced
                files |= {rng.choice("abcd"): rng.choice(("1", "2", "bad")), "README": f"{number} {rng.random()}"}
                ci.watched.tree.commit(files)
            changed = [name for name in "abc" if files.get(name) != before.get(name)]
            broken = {name for name in "abc" if files.get(name) == "bad"}
            assert await ci.work(fails=broken) == changed
            assert (await ci.status()).startswith("failure" if broken else "success")
            history.append((changed, broken))
            if rng.random() < 0.4:  # a retry has the result of its own commit, which must not affect later pushes
                ran, failed = history[(retried := rng.randrange(len(history)))]
                await ci.on_run("POST", retried + 1, "/retry")
                assert await ci.work(fails=failed) == ran
                history.append((ran, failed))


@pytest.mark.parametrize("is_manual", [False, *only(True)])
@pytest.mark.parametrize("more", ["", *only("paths: [VERSION], ")])
async def test_pass_on_an_older_commit_does_not_hide_a_failure(tmp_path: Path, is_manual: bool, more: str) -> None:
    async with a_checked(tmp_path, TEXT.replace("changed:", f"{more}changed:")) as ci:
        await ci.push({"VERSION": "1"})
        await ci.push({"VERSION": "2"}, fails=["publish"])
        if is_manual:
            asked = {"pipeline": "ci", "commit": ci.watched.tree.git("rev-parse", "HEAD~")}
            await ci.watched.api.call("POST", "/api/v1/repositories/shop%2Fprices/runs", json=asked)
        else:
            await ci.on_run("POST", 1, "/retry")
        assert await ci.work() == BOTH
        assert await ci.push({"README": "1"}) == ["test"]
        assert (await ci.status()).startswith("failure")


@pytest.mark.parametrize("pushes", [0, 1])
@NIGHTLY
async def test_deleting_the_failed_run_does_not_hide_the_failure(tmp_path: Path, pushes: int) -> None:
    async with a_checked(tmp_path, TEXT) as ci:
        await ci.push({"VERSION": "1"})
        await ci.push({"VERSION": "2"}, fails=["publish"])
        for number in range(pushes):
            await ci.push({"NOTES": str(number)})
        await ci.status()
        await ci.on_run("DELETE", 2)
        for readme in "12":
            assert await ci.push({"README": readme}) == ["test"]
            assert (await ci.status()).startswith("failure")


@pytest.mark.parametrize("push", ["main", "true"])
@NIGHTLY
async def test_merge_queue_entry_is_compared_with_the_base_branch(tmp_path: Path, push: str) -> None:
    async with a_checked(tmp_path, f"on: {{push: {push}, pull_request: true}}\n{TASKS}") as ci:
        tree, queued = ci.watched.tree, ({"README": "1"}, {"VERSION": "1"}, {"NOTES": "1"})
        for number, files in enumerate(queued, 1):
            tree.git("switch", "-c", f"topic-{number}", "main")
            ci.watched.forge.open(number, f"topic-{number}", tree.commit(files))
        await ci.work()
        tree.git("switch", "--detach", "main")
        ran = []
        for number, files in enumerate(queued, 1):  # each entry contains those ahead of it
            tree.git("switch", "-c", f"gh-readonly-queue/main/pr-{number}-{tree.git('rev-parse', 'HEAD')}")
            ran.append(await ci.push(files, message="Merge", fails=["publish"]))
        assert ran == [["test"], BOTH, BOTH]
        assert (await ci.status()).startswith("failure")


@pytest.mark.parametrize("version", [4, 5])
@NIGHTLY
async def test_older_masters_fail_the_run_without_publishing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int
) -> None:
    monkeypatch.setattr(versions, "NEWEST", version)
    async with a_checked(tmp_path, TEXT) as ci:
        assert "publish" not in await ci.push({"NOTES": "1"})
        assert await ci.push({"VERSION": "1"}) == []
        assert "some masters do not support `changed` yet" in (await ci.on_run("GET", 2))["reason"]
        assert await ci.push({"README": "1"}) == [] and (await ci.status()).startswith("failure")
