"""Tests of task result caching (`reuse`) in a repository with real Git commits.

A task sees only the files in its `reuse.paths`, and each ref (branch, tag or pull request) has its own results. A hit
means that a cached result is used instead of running the task.
"""

from pathlib import Path

from tests.support.git.watched import FILE
from tests.support.master.repositories import a_repository
from tests.support.master.reuse import a_site, put, results, run, started

PARTS = """\
name: CI
on: {push: true, tag: true, pull_request: true, manual: true}
tasks:
  api: {reuse: {paths: [api, go.sum, '!**/*.md']}, run: 'find . -mindepth 1 | sort; cat api/a'}
  web: {reuse: {paths: web}, run: cat web/w}
"""
FILES = {"api/a": "a\n", "api/docs/x.md": "", "go.sum": "", "web/w": "w\n", "README": ""}


async def test_only_files_in_reuse_paths_are_checked_out_and_compared(tmp_path: Path) -> None:
    async with a_site(tmp_path, PARTS) as site:
        first = await site.push(FILES)
        assert await first.get("logs?task=api") == "./api\n./api/a\n./go.sum\na\n"
        assert (await site.push({"README": "1", "api/docs/x.md": "1"})).hits == ["api", "web"]
        third = await site.push({"api/a": "b\n", "web/w": "v\n"})
        assert third.miss("api") == "changed since shop/prices/CI#1: the file api/a"
        reverted = await site.push({"api/a": "a\n"})
        assert [one["reason"] for one in reverted.tasks.values()] == [f"reused from shop/prices/CI#{n}" for n in (1, 3)]
        (site.watched.tree.directory / "go.sum").chmod(0o755)
        assert (await site.push()).miss("api").count("the file go.sum")
        ends = await site.push({".gitattributes": "web/w text eol=crlf\n"})
        assert ends.miss("web").endswith("the file .gitattributes")
        assert await ends.get("logs?task=web&download=1") != await third.get("logs?task=web&download=1")


async def test_failure_on_a_file_outside_the_paths_suggests_adding_it(tmp_path: Path) -> None:
    text = PARTS.replace("cat web/w", "cat go.sum").replace("find . -mindepth 1 | sort", "git describe --always")
    text = text.replace("paths: web", "paths: [web, webb]").replace("name: CI", "name: CI\nenv: {GIT_DIR: .git}")
    async with a_site(tmp_path, text) as site:
        failed = await site.push(FILES)
        assert "if go.sum is in the repository, add it to reuse.paths" in failed.tasks["web"]["reason"]
        assert "a task with 'reuse' has no .git" in failed.tasks["api"]["reason"]
        assert any("webb" in note and "selects no file" in note for note in failed.shown["notes"])


async def test_ref_reads_results_of_main_but_writes_only_its_own(tmp_path: Path) -> None:
    async with a_site(tmp_path, PARTS) as site:
        tree, api = site.watched.tree, site.watched.api
        await site.push(FILES)
        tree.git("switch", "-c", "topic")
        assert (await site.push({"api/a": "b"})).hits == ["web"]
        assert (await site.push()).hits == ["api", "web"]
        tree.git("branch", "other")
        assert (await site.look()).miss("api").count("but only branch topic can reuse that result")
        fork = await site.push_from_fork(7, {"web/w": "from a fork"})
        assert (fork.hits, fork.shown["state"]) == (["api"], "succeeded")
        same_name = PARTS.replace("name: CI", "name: shop/prices/CI").replace("cat web/w", "'true'")
        assert (await run(api, same_name)).hits == []
        merged = await site.push({"api/a": "b", "web/w": "from a fork"})
        assert (merged.hits, "but it is untrusted" in merged.miss("web")) == ([], True)
        tree.git("tag", "v1")
        assert (await site.look()).hits == ["api", "web"]
        tree.git("branch", "-D", "topic", "other")
        await site.watched.look()
        assert {ref for _, ref in await results(api)} - {None} == {"refs/heads/main"}
        manual = "/api/v1/repositories/shop%2Fprices/runs"
        assert (await started(api, manual, {"pipeline": "CI"})).hits == ["api", "web"]
        assert (await started(api, manual, {"pipeline": "CI", "fresh": True})).hits == []


async def test_hit_does_not_bypass_the_branch_rule_of_a_secret(tmp_path: Path) -> None:
    text = "name: CI\non: {push: true, pull_request: true}\nreuse: {paths: api}\nsecrets: {KEY: key}\nrun: 'true'"
    async with a_site(tmp_path, text) as site:
        await put(
            site.watched.api, "secrets/key", value="only for main", repositories=["shop/prices"], branches=["main"]
        )
        assert (await site.push(FILES)).shown["state"] == "succeeded"
        fork = await site.push_from_fork(7)
        site.watched.tree.git("switch", "-c", "topic")
        for refused in (fork, await site.push()):
            assert (refused.shown["state"], "is only for runs of" in refused.miss()) == ("failed", True)
        assert await results(site.watched.api) == [("main", "refs/heads/main")]


async def test_hit_depends_only_on_the_secret_value_of_its_own_repository(tmp_path: Path) -> None:
    text = "name: CI\non: push\nreuse: {paths: api}\nsecrets: {KEY: key}\nrun: 'true'"
    async with a_site(tmp_path, text) as site:
        api = site.watched.api
        await a_repository(api, "shop/other")
        for name in ("shop/other", "shop/prices"):
            body = {"value": f"key of {name}", "repositories": [name]}
            await api.call("PUT", "/api/v1/secrets/key", headers={"If-None-Match": "*"}, json=body)
        await api.call("DELETE", "/api/v1/repositories/shop%2Fother")  # its value stays the first
        await site.push(FILES)
        assert (await site.push({"README": "2"})).hits == ["main"]
        await put(api, "secrets/key", value="a rotated key", repositories=["shop/prices"])
        assert (await site.push({"README": "3"})).hits == []


async def test_hit_counts_as_a_pass_for_path_filters(tmp_path: Path) -> None:
    text = """\
on: push
tasks:
  api: {paths: [api], reuse: {paths: [api]}, artifacts: {bin: api/}, run: 'true'}
  pack: {needs: api, paths: [web], files: {in/: api.bin}, run: cat in/a}
"""
    async with a_site(tmp_path, text) as site:
        await site.push(FILES)
        second = await site.push({"web/w": "2"})
        assert (second.hits, await second.get("logs?task=pack")) == (["api"], "a\n")
        third = await site.push({"README": "2"})
        assert third.tasks["api"]["reason"].endswith("since it passed in shop/prices/ci#2")


async def test_selected_submodule_is_compared_by_its_commit(tmp_path: Path) -> None:
    text = "on: push\ncheckout: {submodules: true}\nreuse: {paths: [lib/src]}\nrun: grep -r . ."
    async with a_site(tmp_path, text) as site:
        lib, tree = site.watched.server.repository("lib"), site.watched.tree
        named = "".join(f'[submodule "{one}"]\npath = {one}\nurl = ../{one}\n' for one in ("lib", "gone"))
        runs = []
        for files in ({"src/a": "1", "other": "1"}, {"src/a": "2"}, None):
            commit = lib.commit(files) if files else lib.git("rev-parse", "HEAD")
            for path in ("lib", "gone"):
                (tree.directory / path).mkdir(exist_ok=True)
                tree.git("update-index", "--add", "--cacheinfo", f"160000,{commit},{path}")
            runs.append(await site.push({".gitmodules": named, FILE: text}))
        assert [await one.get("logs") for one in runs] == [f"./lib/src/a:{number}\n" for number in (1, 2, 2)]
        assert (runs[1].miss().endswith("the file lib"), runs[2].hits) == (True, ["main"])
        assert (await site.push({".gitmodules": f"{named}shallow = true\n"})).miss().endswith("the file .gitmodules")


async def test_patterns_that_select_no_file_are_reported(tmp_path: Path) -> None:
    async with a_site(tmp_path, PARTS.replace("paths: web", "paths: wbe").replace("go.sum", "go.smu")) as site:
        for ended in (await site.push(FILES), await site.push()):
            assert "reuse.paths (wbe) select no file" in ended.tasks["web"]["reason"]
            assert "api: go.smu in reuse.paths selects no file" in str(ended.shown["notes"])
        assert ended.hits == ["api"]


async def test_a_link_to_a_file_outside_the_paths_fails_the_checkout(tmp_path: Path) -> None:
    async with a_site(tmp_path, PARTS) as site:
        (api := site.watched.tree.directory / "api").mkdir()
        links = {"sum": "../go.sum", "top": "..", "sh": "/bin/sh", "notes": "docs", "shared": "../web"}
        for name, target in links.items():
            (api / name).symlink_to(target)
        assert "the link api/shared points to web: add that" in (await site.push(FILES)).tasks["api"]["reason"]
        assert (await site.push({"api/shared": None})).shown["state"] == "succeeded"


async def test_symlink_to_outside_the_paths_fails_even_if_its_target_is_missing(tmp_path: Path) -> None:
    async with a_site(tmp_path, PARTS) as site:
        (api := site.watched.tree.directory / "api").mkdir()
        (api / "conf").symlink_to("../conf")
        for ended in (await site.push(FILES), await site.push({"conf": "is in no key"})):
            assert "the link api/conf points to conf: add that" in ended.tasks["api"]["reason"]
