"""A remote run executes the same tasks as a push of its edit, and changes no result of the repository."""

from collections.abc import Mapping
from pathlib import Path

from tests.support.git.watched import FILE
from tests.support.master.remote_runs import Clone, executed, push, retry_as
from tests.support.master.reuse import Ended, Site, a_site
from tests.support.master.users import a_user

MONOREPO = """\
name: CI
on: {push: true, manual: true}
tasks:
  install: {reuse: {paths: lock}, run: 'mkdir modules; cp lock modules', artifacts: {modules: modules}}
  test:
    needs: install
    files: [install.modules]
    matrix: {name: [api, web]}
    reuse: {paths: ['{{ .matrix.name }}/**']}
    run: grep good $PISTAGE_MATRIX_NAME/code modules/lock
  docs: {paths: docs, run: cat docs/page, env: {COMMIT: '{{ .git.commit }}'}}
  schema: {changed: db, run: cat db/schema}
  gate: {when: .git.branch == 'release', approve: true, run: 'true'}
"""
FILES = {"lock": "1", "api/code": "good", "web/code": "good", "docs/page": "1", "db/schema": "1", "README": ""}
RELIED_ON = ("task_result", "last_pass", "split_timing", "split_partition", "last_result", "head", "deployment")


async def relied_on(site: Site) -> list[object]:
    return [await site.watched.rows(f"SELECT * FROM {table}") for table in RELIED_ON]


async def pushed_on_a_new_branch(site: Site, branch: str, files: Mapping[str, str | None]) -> Ended:
    site.watched.tree.git("switch", "-c", branch, "main")
    return await push(site, files)


async def test_the_same_tasks_run_as_for_a_push_of_the_edit(tmp_path: Path) -> None:
    edits = {
        "test:api": {"api/code": "good too", "api/new": ""},
        "docs": {"docs/page": "2"},
        "schema": {"db/schema": "2"},
        "install test:api test:web": {"lock": "2"},
        "": {"README": "1"},
    }
    async with a_site(tmp_path, MONOREPO) as site:
        await push(site, FILES)
        ada = await a_user(site.watched.api, "ada", default="editor")
        clones = [Clone(site, tmp_path / f"clone{number}") for number in range(len(edits))]
        for clone, (tasks, files) in zip(clones, edits.items(), strict=True):
            clone.edit(files)
            before = await relied_on(site)
            remote = await clone.run(ada)
            assert await relied_on(site) == before
            pushed = await pushed_on_a_new_branch(site, clone.tree.directory.name, files)
            assert executed(remote) == executed(pushed) == tasks.split()
            assert (remote.shown["state"], remote.hits) == ("succeeded", pushed.hits)
        assert remote.tasks["install"]["reason"] == "reused from shop/prices/CI#1"
        assert remote.tasks["docs"]["cause"]["code"] == "unchanged"
        assert remote.tasks["schema"]["reason"].startswith("the working tree changes no file that matches")


async def test_a_remote_run_stores_and_deletes_no_result(tmp_path: Path) -> None:
    flag = tmp_path / "broken"
    async with a_site(tmp_path, MONOREPO.replace("run: grep", f"run: test ! -e {flag} && grep")) as site:
        await push(site, FILES)
        ada = await a_user(site.watched.api, "ada", default="editor")
        clone = Clone(site, tmp_path / "clone")
        before = await relied_on(site)
        flag.touch()
        fresh = await clone.run(ada, fresh=True)
        assert (fresh.shown["state"], fresh.hits) == ("failed", [])
        assert executed(fresh) == ["docs", "install", "schema", "test:api", "test:web"]
        flag.unlink()
        assert (await retry_as(ada, fresh)).shown["state"] == "succeeded"
        clone.edit({"api/code": "good too"})
        first = await clone.run(ada)
        assert first.miss("test:api") == "changed since shop/prices/CI#1: the file api/code"
        assert "but it is untrusted" in (await clone.run(ada)).miss("test:api")
        assert executed(await clone.run(ada, only=["docs"])) == ["docs"]
        assert await relied_on(site) == before
        pushed = await push(site, {"api/code": "good too"})
        assert pushed.hits == ["install", "test:web"]
        assert pushed.miss("test:api") == "changed since shop/prices/CI#1: the file api/code"  # names no remote run


async def test_the_results_of_another_branch_are_not_reused(tmp_path: Path) -> None:
    async with a_site(tmp_path, MONOREPO) as site:
        await push(site, FILES)
        await pushed_on_a_new_branch(site, "topic", {"api/code": "good too", "docs/page": "2"})
        ada = await a_user(site.watched.api, "ada", default="editor")
        remote = await Clone(site, tmp_path / "clone").run(ada)
        assert (remote.shown["git"]["branch"], executed(remote)) == ("topic", ["docs", "test:api"])
        assert "only branch topic can reuse that result" in remote.miss("test:api")
        pushed = await pushed_on_a_new_branch(site, "other", {"api/code": "good too"})
        assert "only branch topic can reuse that result" in pushed.miss("test:api")


async def test_a_moved_directory_fails_its_tasks(tmp_path: Path) -> None:
    async with a_site(tmp_path, MONOREPO) as site:
        await push(site, FILES)
        ada = await a_user(site.watched.api, "ada", default="editor")
        clone = Clone(site, tmp_path / "clone")
        clone.edit({"web/code": None, "site/code": "good", "docs/page": None})
        remote = await clone.run(ada)
        assert "'web/**' in reuse.paths selects no file" in remote.tasks["test:web"]["reason"]
        assert "'docs' in paths selects no file" in remote.tasks["docs"]["reason"]
        assert remote.shown["state"] == "failed"


async def test_changed_ignores_what_the_default_branch_has_gained_since(tmp_path: Path) -> None:
    async with a_site(tmp_path, MONOREPO) as site:
        await push(site, FILES)
        ada = await a_user(site.watched.api, "ada", default="editor")
        clone = Clone(site, tmp_path / "clone")
        await push(site, {"db/schema": "2"})
        assert executed(await clone.run(ada)) == []
        clone.tree.commit({"README": "never pushed"})
        assert executed(await clone.run(ada)) == []
        clone.tree.commit({"db/schema": "3"})
        assert executed(await clone.run(ada)) == ["schema"]


async def test_the_filters_of_a_file_skip_all_its_tasks(tmp_path: Path) -> None:
    text = "name: CI\non: {push: true, KEY: api}\ntasks: {test: {run: 'true'}, ship: {deploys: prod, run: 'true'}}\n"
    async with a_site(tmp_path, text.replace("KEY", "paths")) as site:
        await push(site, FILES)
        ada = await a_user(site.watched.api, "ada", default="editor")
        clone = Clone(site, tmp_path / "clone")
        for key in ("paths", "changed"):
            clone.edit({FILE: text.replace("KEY", key), "api/code": FILES["api/code"], "README": "1"})
            unaffected = await clone.run(ada)
            assert (unaffected.shown["state"], executed(unaffected)) == ("succeeded", [])
            clone.edit({"api/code": "2"})
            assert executed(await clone.run(ada)) == ["test"]


async def test_split_divides_the_uploaded_files_and_reuses_the_jobs_of_the_default_branch(tmp_path: Path) -> None:
    text = "name: CI\non: push\ntasks:\n  test: {split: {files: 't/*', jobs: 2}, reuse: {paths: t}, run: RUN}\n"
    async with a_site(tmp_path, text.replace("RUN", "'cat $(cat $PISTAGE_SPLIT)'")) as site:
        await push(site, {"t/a": "a\n", "t/b": "b\n"})
        ada = await a_user(site.watched.api, "ada", default="editor")
        clone = Clone(site, tmp_path / "clone")
        before = await relied_on(site)
        assert (await clone.run(ada)).hits == ["test:1", "test:2"]
        clone.edit({"t/a": None, "t/c": "c\n", "t/d": "d\n"})
        remote = await clone.run(ada)
        printed = [await remote.get(f"logs?task=test:{number}") for number in (1, 2)]
        assert sorted("".join(printed).split()) == ["b", "c", "d"]
        assert await relied_on(site) == before
