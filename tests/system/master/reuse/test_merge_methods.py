"""Tests of `reuse_merged` with merges that Gitea cannot make, and across a restore from backup."""

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.core import commands as c
from pistage.core.repositories.settings import Repository
from pistage.master.repositories.forges.interface import MergedPullRequest
from tests.support.master.backup.clusters import back_up, restore
from tests.support.master.fakes import a_master
from tests.support.master.reuse import Ended, Site, a_site, results
from tests.support.master.users import propose

CI = "on: {push: main, pull_request: true}\ntasks:\n  test: {reuse: {paths: [src]}, run: 'true'}\n"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with a_site(tmp_path, CI) as made:
        settings = Repository(url=made.watched.forge.remote.url, forge="git", path="shop/prices", reuses_merged=True)
        put = c.PutRepository(id="", project="default", owner="cluster", name="shop/prices", repository=settings)
        await propose(made.watched.api, put)
        assert await made.watched.look() == []  # the change starts a poll, which must not see a half-made branch
        yield made


async def pass_pull_request(site: Site) -> str:
    """Open pull request 1, wait for its run, and return its commit."""
    tree = site.watched.tree
    tree.git("switch", "-c", "topic")
    site.watched.forge.open(1, "topic", commit := tree.commit({"src/a": ""}))
    tree.git("update-ref", "refs/pull/1/head", commit)
    await site.look()
    return commit


async def merge(site: Site, commit: str, *, listed_as: str) -> Ended:
    """Move `main` to a commit, and let the provider list pull request 1 as merged by the commit `listed_as`."""
    pull = site.watched.forge.pull_requests.pop(1)
    site.watched.forge.merged = [MergedPullRequest(about=pull.about, merge_commit=listed_as, listed_head=pull.commit)]
    site.watched.tree.git("update-ref", "refs/heads/main", commit)
    return await site.look()


@pytest.mark.parametrize("is_merged", [True, False])
async def test_main_accepts_a_merge_queue_result_only_if_it_has_that_commit(site: Site, is_merged: bool) -> None:
    tree, head = site.watched.tree, await pass_pull_request(site)
    tree.git("switch", "-c", branch := f"gh-readonly-queue/main/pr-1-{tree.git('rev-parse', 'main')}")
    commit = tree.commit({"src/ahead": ""})
    assert (await site.look()).hits == []
    tree.git("switch", "--detach", head)
    tree.git("branch", "-D", branch)
    commit = commit if is_merged else tree.commit({"src/ahead": "", "README": ""})
    run = await merge(site, commit, listed_as=commit)
    assert run.hits == ["test"] if is_merged else "not proven to be merged" in run.miss("test")


async def test_a_rebase_that_gitlab_does_not_report_is_a_miss(site: Site) -> None:
    head = await pass_pull_request(site)
    site.watched.tree.git("switch", "--detach", "main")
    rebased = site.watched.tree.commit({"src/a": "", "README": ""})
    assert "not proven to be merged" in (await merge(site, rebased, listed_as=head)).miss("test")


async def test_a_restore_forgets_offered_results_and_that_a_ref_had_no_cache(site: Site, tmp_path: Path) -> None:
    sql = "SELECT may_have_caches FROM head WHERE ref = 'refs/pull/1'"
    await pass_pull_request(site)
    assert ("test", "if-merged:refs/pull/1") in await results(site.watched.api)
    assert await site.watched.rows(sql) == [(0,)]
    await back_up(site.watched.api, tmp_path / "backup")
    restore(tmp_path / "restored", tmp_path / "backup")
    async with a_master(tmp_path / "restored", cluster_key_file=tmp_path / "key") as api:
        assert (await results(api), await replace(site.watched, api=api).rows(sql)) == ([], [(1,)])
