"""Tests of path filters (`paths`), which skip a task if a push has not changed its files, against a real Git server.

A task is skipped only if it has already passed with the same files and the same definition. A tolerated failure is one
that the pipeline allows.
"""

import shutil
from pathlib import Path

import pytest

from tests.support.git.commit_statuses import a_checked
from tests.support.git.watched import FILE

PARTS = """\
on: {push: true, pull_request: true}
image: alpine
uses:
  api: {paths: [api], run: 'make api:{{ .git.short_commit }}'}
  web: {paths: [web, '!**/*.md'], run: make web}
"""
OF_FILE = "on: {push: true, pull_request: true, paths: [src]}\nimage: alpine\nuses:\n  test: {run: make}\n"
DOCS = {"docs/a": "1"}
GO = ".needs.api.outputs.go == 'yes'"


async def test_skipped_task_refers_to_the_run_in_which_it_passed(tmp_path: Path) -> None:
    async with a_checked(tmp_path, PARTS) as ci:
        assert await ci.push(DOCS) == ["api", "web"]
        assert await ci.push({"api/a": "1", "web/notes.md": "1"}) == ["api"]
        shutil.rmtree(tmp_path / "master/mirrors")  # as on a new leader
        assert await ci.push({"docs/a": "2"}) == []
        reasons = [task["reason"].partition(" since ")[2] for task in (await ci.on_run("GET", 3))["tasks"]]
        assert reasons == ["it passed in shop/prices/ci#2", "it passed in shop/prices/ci#1"]
        assert await ci.status() == "success #3 had nothing to do"
        await ci.on_run("DELETE", 1)
        assert await ci.push({"docs/a": "3"}) == ["web"]


async def test_failed_task_is_not_skipped_after_unrelated_changes(tmp_path: Path) -> None:
    async with a_checked(tmp_path, PARTS) as ci:
        assert await ci.push({"api/a": "bad"}, fails=["api"]) == ["api", "web"]
        ci.watched.tree.git("commit", "--amend", "-m", "Reworded")
        assert await ci.work(fails=["api"]) == ["api"]
        assert await ci.push(DOCS, fails=["api"]) == ["api"]
        assert await ci.push({"web/a": "1"}, fails=["api"]) == ["api", "web"]
        assert ((await ci.status())[:7], (await ci.head())["state"]) == ("failure", "failed")


async def test_untested_change_or_revert_runs_with_the_next_push(tmp_path: Path) -> None:
    async with a_checked(tmp_path, PARTS) as ci:
        await ci.push({"api/a": "1"})
        assert await ci.push({"api/a": "2"}, message="Later [skip ci]") == []
        assert ((head := await ci.head())["state"], head["summary"]) == (None, "not run")
        assert await ci.push(DOCS) == ["api"]
        assert await ci.push({"api/a": "1"}) == ["api"]


async def test_changing_a_task_definition_reruns_only_that_task(tmp_path: Path) -> None:
    text = PARTS + "  site: {paths: [site], dep: ./lib/site.yaml}\n"
    async with a_checked(tmp_path, text) as ci:
        await ci.push({".pistage/lib/site.yaml": "run: make site"})
        text = "# A comment\n" + text.replace("make web", "make -k web")
        assert await ci.push({FILE: text}) == ["web"]
        assert await ci.push({".pistage/lib/site.yaml": "run: make pages"}) == ["site"]
        text = text.replace("[api]", "[api, lib]")
        assert await ci.push({FILE: text}) == ["api"]
        assert await ci.push({FILE: text + "env: {A: b}\n"}) == ["api", "site", "web"]


async def test_new_ref_inherits_the_results_of_the_default_branch(tmp_path: Path) -> None:
    async with a_checked(tmp_path, PARTS) as ci:
        tree = ci.watched.tree
        await ci.push({"api/a": "1"}, fails=["web"])
        tree.git("switch", "-c", "topic")
        assert await ci.push(DOCS) == ["web"]
        tree.git("switch", "--ignore-other-worktrees", "main")
        assert await ci.push({"api/a": "2"}) == ["api", "web"]
        tree.git("switch", "topic")
        assert await ci.push({"docs/a": "2"}) == []
        tree.git("switch", "--detach")
        tree.git("branch", "-D", "topic")
        await ci.work()
        assert await ci.watched.rows("SELECT DISTINCT ref FROM task_result") == [("refs/heads/main",)]


async def test_unfinished_or_debugged_run_does_not_count_as_a_pass(tmp_path: Path) -> None:
    async with a_checked(tmp_path, PARTS) as ci:
        ci.watched.tree.commit({"api/a": "1"})
        await ci.watched.look()
        assert await ci.push(DOCS, has_shell=True) == ["api", "api", "web", "web"]
        assert await ci.push({"docs/a": "2"}) == ["api", "web"]


@pytest.mark.parametrize("body", [{}, {"failed": True}])
async def test_successful_retry_counts_as_a_pass(tmp_path: Path, body: dict[str, bool]) -> None:
    async with a_checked(tmp_path, PARTS) as ci:
        await ci.push({"api/a": "1"}, fails=["api"])
        await ci.on_run("POST", 1, "/retry", **body)
        await ci.work()
        assert await ci.push(DOCS) == []


async def test_a_task_that_fails_in_a_scheduled_run_is_not_skipped_afterwards(tmp_path: Path) -> None:
    async with a_checked(tmp_path, PARTS + "schedule: '0 3 1 1 *'\n") as ci:
        await ci.push({"api/a": "1"})
        await ci.watched.api.call("POST", "/api/v1/schedules/shop%2Fprices%2Fci/run")
        assert await ci.work(fails=["web"]) == ["api", "web"]
        assert (await ci.head())["state"] == "failed"
        assert await ci.push(DOCS) == ["web"]


async def test_top_level_path_filter_skips_a_pipeline_only_if_it_has_passed(tmp_path: Path) -> None:
    async with a_checked(tmp_path, OF_FILE + "  ship: {when: .git.branch == 'main', run: ship}\n") as ci:
        assert await ci.push({"src/a": "1"}, fails=["test"]) == ["ship", "test"]
        assert await ci.push(DOCS) == ["ship", "test"]
        assert (await ci.push({"docs/a": "2"}), await ci.status()) == ([], "")
        assert (await ci.watched.last_reason()).endswith("since it passed in shop/prices/ci#2")
        ci.watched.tree.git("switch", "-c", "topic")
        assert await ci.push({"docs/a": "3"}) == []
        for head in (await ci.head(), await ci.head("topic")):
            assert (head["state"], [run["number"] for run in head["runs"]]) == ("succeeded", [2])
        assert await ci.push({FILE: OF_FILE.replace("make", "make -k")}) == ["test"]


async def test_submodule_update_matches_any_path_below_it(tmp_path: Path) -> None:
    text = PARTS.replace("[api]", "[vendor/lib/src]")
    async with a_checked(tmp_path, text) as ci:
        await ci.push(DOCS)
        ci.watched.tree.git("update-index", "--add", "--cacheinfo", f"160000,{'a' * 40},vendor/lib")
        ci.watched.tree.git("commit", "-m", "Bump")
        assert await ci.work() == ["api"]


async def test_tasks_that_share_artifacts_or_volumes_are_not_skipped_separately(tmp_path: Path) -> None:
    text = PARTS.replace("make web}", "make web, artifacts: {out: out}}") + (
        "  pack: {paths: [pack], needs: [web], files: {in/: web.out}, run: pack}\n"
        "  build: {paths: [lib], volumes: ['out:/out'], run: build}\n"
        "  ship: {paths: [ship], needs: [build, api], volumes: ['out:/out'], run: ship}\n"
    )
    async with a_checked(tmp_path, text) as ci:
        await ci.push(DOCS)
        assert await ci.push({"pack/a": "1"}) == await ci.push({"web/a": "1"}) == ["pack", "web"]
        assert await ci.push({"ship/a": "1"}) == ["build", "ship"]
        assert await ci.push({"api/a": "1"}) == ["api"]


async def test_task_with_outputs_is_not_skipped_after_its_consumer_failed(tmp_path: Path) -> None:
    text = PARTS.replace("[api], ", "[api], outputs: {tag: {default: none}}, ")
    text += "  ship: {needs: [api], env: {TAG: '{{ .needs.api.outputs.tag }}'}, run: ship}\n"
    async with a_checked(tmp_path, text) as ci:
        await ci.push({"api/a": "1"}, fails=["ship"])
        assert await ci.push(DOCS) == ["api", "ship"]
        assert await ci.push({"docs/a": "2"}) == ["ship"]


async def test_task_runs_if_its_input_artifact_changed_since_it_passed(tmp_path: Path) -> None:
    text = PARTS.replace("make web}", "make web, artifacts: {out: out}}")
    text += "  e2e: {paths: [e2e], when: .git.message != 'quick', needs: [web], files: {in/: web.out}, run: e2e}\n"
    async with a_checked(tmp_path, text) as ci:
        await ci.push(DOCS)
        assert await ci.push({"web/a": "1"}, message="quick") == ["web"]
        assert await ci.push({"docs/a": "2"}) == ["e2e", "web"]


async def test_matrix_with_a_tolerated_failure_is_not_skipped(tmp_path: Path) -> None:
    text = PARTS + "  test: {paths: [api], matrix: {n: [1, 2]}, may_fail: true, run: test}\n"
    async with a_checked(tmp_path, text) as ci:
        await ci.push(DOCS, fails=["test:2"])
        assert await ci.push({"docs/a": "2"}) == ["test:1", "test:2"]
        assert await ci.push({"docs/a": "3"}) == []


@pytest.mark.parametrize(("of_web", "of_pack"), [("may_fail: true, ", ""), ("", "when: always, ")])
async def test_task_that_passed_while_its_dependency_failed_is_not_skipped_later(
    tmp_path: Path, of_web: str, of_pack: str
) -> None:
    text = PARTS.replace(
        "run: make web}", f"{of_web}run: make web, artifacts: {{out: {{paths: out, missing: ignore}}}}}}"
    )
    text += f"  pack: {{paths: [pack], {of_pack}needs: [web], files: {{in/: web.out}}, run: pack}}\n"
    async with a_checked(tmp_path, text) as ci:
        assert await ci.push(DOCS, fails=["web"]) == ["api", "pack", "web"]
        assert await ci.push({"docs/a": "2"}) == ["pack", "web"]
        assert await ci.push({"docs/a": "3"}) == []


async def test_file_is_not_skipped_after_a_tolerated_deployment_failure(tmp_path: Path) -> None:
    async with a_checked(tmp_path, OF_FILE + "  ship: {deploys: production, may_fail: true, run: ship}\n") as ci:
        await ci.push(DOCS, fails=["ship"])
        assert await ci.push({"docs/a": "2"}) == ["ship", "test"]
        assert await ci.push({"docs/a": "3"}) == []


@pytest.mark.parametrize("condition", ["", f"when: {GO}, "])
async def test_task_is_not_skipped_if_its_output_decides_whether_a_needed_task_runs(
    tmp_path: Path, condition: str
) -> None:
    text = PARTS.replace("[api], ", "[api], outputs: {go: {default: 'yes'}}, ") + (
        f"  build: {{needs: [api], when: {GO}, reuse: {{paths: [api]}}, artifacts: {{out: out}}, run: build}}\n"
        f"  ship: {{needs: [api, build], {condition}files: {{in/: build.out}}, run: ship}}\n"
    )
    async with a_checked(tmp_path, text) as ci:
        await ci.push(DOCS)
        assert await ci.push({"docs/a": "2"}) == (["build", "ship"] if condition else ["api", "build", "ship"])


async def test_runtime_expressions_do_not_prevent_skipping(tmp_path: Path) -> None:
    text = PARTS.replace("[api], ", "[api], outputs: {go: {default: 'no'}}, ") + (
        "  image: {paths: [api], matrix: {os: [a]}, env: {T: '{{ .git.commit }}-{{ .matrix.os }}'}, run: build}\n"
        "  ship: {paths: [api], needs: [api], when: .needs.api.outputs.go == 'yes', run: ship}\n"
    )
    async with a_checked(tmp_path, text) as ci:
        assert len(await ci.push({"api/a": "1"}, message="One")) == 3
        assert await ci.push(DOCS, message="Two") == []


async def test_the_retry_of_an_older_run_does_not_hide_a_later_failure(tmp_path: Path) -> None:
    async with a_checked(tmp_path, PARTS) as ci:
        await ci.push({"api/a": "1"})
        await ci.push({"api/a": "2"})
        await ci.push({"api/a": "1"}, fails=["api"])
        await ci.on_run("POST", 1, "/retry")
        await ci.work()
        assert await ci.push(DOCS) == ["api"]


async def test_push_does_not_skip_a_task_that_failed_in_its_pull_request(tmp_path: Path) -> None:
    async with a_checked(tmp_path, OF_FILE.replace(", paths: [src]", "").replace("{run", "{paths: [src], run")) as ci:
        ci.watched.tree.git("switch", "-c", "topic")
        await ci.push({"src/a": "1"})
        ci.watched.forge.open(1, "topic", ci.watched.tree.git("rev-parse", "HEAD"))
        await ci.work(fails=["test"])
        assert [await ci.push({"docs/a": version}) for version in "12"] == [["test"], []]
