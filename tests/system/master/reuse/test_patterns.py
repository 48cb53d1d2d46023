"""`paths` follows the files of supplying tasks, and a stale pattern fails its task. Real Git makes the commits."""

from pathlib import Path

import pytest

from tests.support.git.watched import FILE
from tests.support.master.reuse import a_site, started

FILES = {"api/a": "a\n", "lib/l": "l\n", "go.sum": "", "README": ""}
MOVED = {"api/a": None, "server/a": "a\n"}


@pytest.mark.parametrize(
    ("supplier", "after_readme"),
    [("paths: [api, lib]", "skipped"), ("reuse: {paths: [api, lib]}", "skipped"), ("retry: 0", "succeeded")],
)
async def test_a_task_runs_when_the_files_of_its_supplier_change(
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
async def test_a_branch_is_compared_with_its_merge_base(tmp_path: Path, keys: str) -> None:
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


async def test_a_task_that_its_condition_skips_does_not_fail_for_a_stale_pattern(tmp_path: Path) -> None:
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
async def test_a_pipeline_that_never_runs_on_the_default_branch_is_checked(tmp_path: Path, keys: str) -> None:
    async with a_site(tmp_path, f"on: {{push: 'topic-*'}}\ntasks:\n  main: {{{keys}, run: 'true'}}") as site:
        tree = site.watched.tree
        tree.commit(FILES)
        tree.git("switch", "-c", "topic-1")
        assert (await site.push({"go.sum": "1"})).shown["state"] == "succeeded"
        tree.git("switch", "-c", "topic-2", "main")
        tree.git("branch", "-D", "topic-1")
        await site.watched.look()
        assert (await site.push(MOVED)).tasks["main"]["reason"].startswith("'api' in")
