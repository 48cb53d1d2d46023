"""Tests of path filters (`paths`), which run a task only if certain files changed, with real Git commits.

A task's filter includes the files of the tasks that supply its artifacts. A stale pattern is a path pattern that used
to match files but matches none now; it fails its task, which would otherwise be skipped silently.
"""

from pathlib import Path

import pytest

from pistage.errors import Code, PistageError
from pistage.master.repositories.mirror import MasterMirror
from tests.support.git.watched import FILE
from tests.support.master.reuse import a_site, started

FILES = {"api/a": "a\n", "lib/l": "l\n", "go.sum": "", "README": ""}
MOVED = {"api/a": None, "server/a": "a\n"}


@pytest.mark.parametrize(
    ("supplier", "after_readme"),
    [("paths: [api, lib]", "skipped"), ("reuse: {paths: [api, lib]}", "skipped"), ("retry: 0", "succeeded")],
)
async def test_task_runs_if_the_files_of_the_task_that_supplies_its_artifact_change(
    tmp_path: Path, supplier: str, after_readme: str
) -> None:
    text = f"""\
on: push
tasks:
  build: {{{supplier}, artifacts: {{bin: out/}}, run: mkdir out; cat api/a lib/l >out/app}}
  ship: {{needs: build, paths: [api], files: {{bin/: build.bin}}, run: cat bin/app}}
"""
    async with a_site(tmp_path, text) as site:
        await site.push(FILES)
        assert await (await site.push({"lib/l": "fixed\n"})).get("logs?task=ship") == "a\nfixed\n"
        assert (await site.push({"README": "words"})).tasks["ship"]["state"] == after_readme
        assert (await site.push()).tasks["ship"]["state"] == "skipped"


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("paths", "on: push\ntasks:\n  main: {paths: [api, go.sum, optional], checkout: false, run: 'true'}"),
        ("on.paths", "on: {push: true, paths: [api, go.sum, optional, README]}\nrun: 'true'"),
        ("reuse.paths", "on: push\nreuse: {paths: [api, go.sum, optional]}\nrun: 'true'"),
    ],
)
async def test_a_stale_pattern_fails_its_task_until_it_is_corrected(tmp_path: Path, key: str, text: str) -> None:
    async with a_site(tmp_path, text) as site:
        await site.push(FILES)
        failed = await site.push(MOVED)
        later, retried = await site.push({"README": "words"}), await failed.retry()
        await site.watched.look()
        for ended in (failed, later, retried):
            assert (ended.shown["state"], ended.tasks["main"]["attempts"]) == ("failed", [])
            assert ended.tasks["main"]["reason"].startswith(f"'api' in {key} selects no file, but did when")
        assert (await site.push({FILE: text.replace("[api", "[server")})).shown["state"] == "succeeded"


@pytest.mark.parametrize("keys", ["paths: PATTERNS", "reuse: {paths: PATTERNS}"])
async def test_stale_patterns_on_a_branch_are_judged_against_its_merge_base(tmp_path: Path, keys: str) -> None:
    keys = keys.replace("PATTERNS", "['api/*', new, go.sum]")
    text = f"on: push\ntasks:\n  main: {{{keys}, matrix: {{n: [1, 2]}}, run: 'true'}}"
    async with a_site(tmp_path, text) as site:
        tree = site.watched.tree
        await site.push(FILES)
        await site.push({"new/n": "only on main"})
        tree.git("switch", "-c", "older", "main~1")
        assert (await site.push({"go.sum": "1"})).shown["state"] == "succeeded"
        tree.git("switch", "-c", "moving", "main")
        moved = await site.push(MOVED)
        assert moved.shown["state"] == "failed"
        assert any(task["reason"].startswith("'api/*' in") for task in moved.tasks.values())


async def test_skipped_task_does_not_fail_for_a_stale_pattern(tmp_path: Path) -> None:
    text = """\
on: push
tasks:
  check: {outputs: [has_api], run: '(test -d api && echo yes || echo no) >$PISTAGE_OUTPUTS/has_api'}
  api: {needs: check, when: ".needs.check.outputs.has_api == 'yes'", paths: [api, go.sum], run: 'true'}
"""
    async with a_site(tmp_path, text) as site:
        assert (await site.push(FILES)).tasks["api"]["state"] == "succeeded"
        assert (await site.push(MOVED)).tasks["api"]["state"] == "skipped"


async def test_tags_schedules_and_manual_runs_check_paths_too(tmp_path: Path) -> None:
    text = """\
on: {push: true, tag: true, manual: true}
schedule: '0 3 * * *'
tasks:
  main: {paths: [api, go.sum], run: 'true'}
"""
    async with a_site(tmp_path, text) as site:
        api, tree = site.watched.api, site.watched.tree
        before = tree.commit(FILES)
        await site.look()
        await site.push(MOVED)
        tree.git("tag", "v2")
        tagged = await site.look()
        manual = await started(api, "/api/v1/repositories/shop%2Fprices/runs", {"pipeline": "ci"})
        nightly = await started(api, "/api/v1/schedules/shop%2Fprices%2Fci/run", {})
        for ended in (tagged, manual, nightly):
            assert ended.tasks["main"]["reason"].startswith("'api' in paths selects no file")
        await site.watched.look()
        tree.git("tag", "v1", before)
        assert (await site.look()).shown["state"] == "succeeded"


@pytest.mark.parametrize("keys", ["paths: [api, go.sum]", "reuse: {paths: [api, go.sum]}"])
async def test_stale_patterns_are_found_in_a_pipeline_that_skips_the_default_branch(tmp_path: Path, keys: str) -> None:
    async with a_site(tmp_path, f"on: {{push: 'topic-*'}}\ntasks:\n  main: {{{keys}, run: 'true'}}") as site:
        tree = site.watched.tree
        tree.commit(FILES)
        tree.git("switch", "-c", "topic-1")
        assert (await site.push({"go.sum": "1"})).shown["state"] == "succeeded"
        tree.git("switch", "-c", "topic-2", "main")
        tree.git("branch", "-D", "topic-1")
        await site.watched.look()
        assert (await site.push(MOVED)).tasks["main"]["reason"].startswith("'api' in")


PATHS = "paths: ['api/*', go.sum, '*.lock']"
BOTH_KEYS = pytest.mark.parametrize("keys", [PATHS, f"reuse: {{{PATHS}}}"])


def a_pipeline(keys: str, task: str = "main") -> str:
    return f"on: push\ntasks:\n  {task}: {{{keys}, run: 'true'}}\n  other: {{paths: ['**'], run: 'true'}}"


def break_listing(monkeypatch: pytest.MonkeyPatch, commit: str) -> None:
    list_files = MasterMirror.list_files

    async def broken(mirror: MasterMirror, wanted: str) -> bytes:
        if wanted == commit:
            raise PistageError(Code.UNAVAILABLE, "git is broken")
        return await list_files(mirror, wanted)

    monkeypatch.setattr(MasterMirror, "list_files", broken)


@pytest.mark.by_day(PATHS, "renamed")
@BOTH_KEYS
@pytest.mark.parametrize(("file", "task"), [(FILE, "renamed"), (".pistage/renamed.yaml", "main")])
async def test_a_rename_does_not_hide_a_stale_pattern(tmp_path: Path, keys: str, file: str, task: str) -> None:
    async with a_site(tmp_path, a_pipeline(keys)) as site:
        await site.push(FILES)
        text = a_pipeline(keys, task)
        for change in (MOVED | {FILE: None} | {file: text}, {"README": "after the other task has passed"}):
            reason = (await site.push(change)).tasks[task]["reason"]
            assert reason.startswith("'api/*' in") and "when another task last passed" in reason
        assert (await site.push({file: text.replace("api/", "server/")})).shown["state"] == "succeeded"


@BOTH_KEYS
async def test_stored_matches_are_used_if_the_earlier_commit_cannot_be_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keys: str
) -> None:
    async with a_site(tmp_path, a_pipeline(keys)) as site:
        for change, state in (({"go.sum": "1"}, "succeeded"), (MOVED, "failed")):
            commit = site.watched.tree.commit(FILES)
            await site.look()
            break_listing(monkeypatch, commit)
            task = (await site.push(change)).tasks["main"]
            assert task["state"] == state
        assert task["reason"].startswith("'api/*' in") and "git is broken" in task["reason"]
        assert (await site.push({FILE: a_pipeline(keys.replace("api/", "server/"))})).shown["state"] == "succeeded"


@BOTH_KEYS
async def test_task_fails_if_the_files_of_its_commit_cannot_be_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keys: str
) -> None:
    async with a_site(tmp_path, a_pipeline(keys)) as site:
        await site.push(FILES)
        break_listing(monkeypatch, site.watched.tree.commit({"go.sum": "1"}))
        tasks = (await site.look()).tasks
        assert (tasks["main"]["state"], tasks["other"]["state"]) == ("failed", "succeeded")
        assert "git is broken; if this is temporary" in tasks["main"]["reason"]
        assert (await site.push()).shown["state"] == "succeeded"


@BOTH_KEYS
async def test_a_task_fails_if_its_patterns_take_too_long_to_match(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keys: str
) -> None:
    async with a_site(tmp_path, a_pipeline(keys)) as site:
        await site.push(FILES)
        monkeypatch.setattr("pistage.core.limits.REUSE_MATCHES_MAX", 2)
        task = (await site.push({"go.sum": "1"})).tasks["main"]
        assert task["state"] == "failed"
        assert task["reason"].endswith("take too long to match (start each pattern with a directory)")
        assert (await site.push({FILE: a_pipeline(keys.replace("*.lock", "a.lock"))})).shown["state"] == "succeeded"


async def test_a_retry_after_a_force_push_still_finds_a_stale_pattern(tmp_path: Path) -> None:
    async with a_site(tmp_path, "on: push\nreuse: {paths: [api, go.sum]}\nrun: 'true'") as site:
        await site.push(FILES)
        site.watched.tree.git("reset", "--hard", "main~1")
        ended = await site.push({"server/a": "a\n", "go.sum": ""})
        for _ in range(2):
            ended = await ended.retry()
            assert ended.tasks["main"]["reason"].startswith("'api' in")


async def test_pattern_is_not_stale_in_retries_of_a_commit_older_than_its_files(tmp_path: Path) -> None:
    async with a_site(tmp_path, "on: push\nreuse: {paths: [api, go.sum]}\nrun: test -d api") as site:
        ended = await site.push({"go.sum": ""})
        await site.push(FILES)
        for _ in range(2):
            ended = await ended.retry()
            assert ended.tasks["main"]["attempts"]
