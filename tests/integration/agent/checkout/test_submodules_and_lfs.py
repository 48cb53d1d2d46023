"""Submodules and LFS objects come from where they may, and only if they are asked for."""

import shutil
from pathlib import Path

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.plan import FailureClass
from tests.support.agent.checkouts import CheckingOut, CheckoutServer, a_checkout_server
from tests.support.git.server import WorkingTree
from tests.support.master.repositories import a_pull_request

needs_lfs = pytest.mark.skipif(shutil.which("git-lfs") is None, reason="no git-lfs: scripts/engine install")


def with_submodule(tree: WorkingTree, path: str, url: str, commit: str) -> str:
    (tree.directory / path).mkdir(parents=True, exist_ok=True)
    tree.git("update-index", "--add", "--cacheinfo", f"160000,{commit},{path}")
    tree.git("config", "-f", ".gitmodules", f"submodule.{path}.path", path)
    tree.git("config", "-f", ".gitmodules", f"submodule.{path}.url", url)
    return tree.commit()


async def test_submodules_come_at_their_commits_at_all_levels(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    inner, library = server.repository("inner"), server.repository("library")
    deep = inner.commit({"a": "deep"})
    inner.commit({"a": "newer"})
    commit = with_submodule(
        prices, "lib/one", "../library.git", with_submodule(library, "in", "git@127.0.0.1:inner.git", deep)
    )
    assert not any(((await check_out(commit)).directory / "lib/one").iterdir())
    made = await check_out(commit, has_submodules=True)
    assert made.read("lib/one/in/a") == "deep"
    made.check(commit)
    assert [line.split()[1] for line in made.git("submodule", "status", "--recursive").splitlines()] == [
        "lib/one",
        "lib/one/in",
    ]
    assert "-" + deep not in made.git("submodule", "status", "--recursive")


@pytest.mark.parametrize("url", ["/etc", "file:///etc", "ext::sh -c true", "git@elsewhere.invalid:a.git", "-u./a"])
async def test_a_submodule_without_http_is_refused(prices: WorkingTree, check_out: CheckingOut, url: str) -> None:
    with pytest.raises(ExecutionError, match="the submodule lib has no HTTP or HTTPS address") as raised:
        await check_out(with_submodule(prices, "lib", url, "a" * 40), has_submodules=True)
    assert raised.value.failure is FailureClass.REFUSED


async def test_a_stranger_names_no_new_server(tmp_path: Path, prices: WorkingTree, check_out: CheckingOut) -> None:
    async with a_checkout_server(tmp_path / "other", login=None) as other:
        library = other.repository("library").commit({"a": "1"})
        prices.commit()
        fork = with_submodule(prices, "lib", f"{other.url}/library.git", library)
        prices.git("reset", "-q", "--hard", "HEAD~")
        check_out.stranger = "one"
        with pytest.raises(ExecutionError, match="a server that the default branch does not name"):
            await check_out(a_pull_request(1, fork, is_fork=True), has_submodules=True)
        assert other.requests == []
        prices.git("reset", "-q", "--hard", fork)
        assert (await check_out(a_pull_request(1, fork, is_fork=True), has_submodules=True)).read("lib/a") == "1"


async def test_a_stranger_gets_no_submodule_from_the_mirror_of_trusted_runs(
    tmp_path: Path, prices: WorkingTree, check_out: CheckingOut
) -> None:
    async with a_checkout_server(tmp_path / "other", login=None) as other:
        commit = with_submodule(
            prices, "lib", f"{other.url}/private.git", other.repository("private").commit({"a": "1"})
        )
        await check_out(commit, has_submodules=True)
        other.login, check_out.stranger = ("only", "members"), "one"
        with pytest.raises(ExecutionError, match="submodule lib: the server asks for credentials"):
            await check_out(commit, has_submodules=True)


@needs_lfs
async def test_lfs_objects_come_once_and_from_the_repository(
    tmp_path: Path, server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    async with a_checkout_server(tmp_path / "other") as other:
        pointer = server.pointer_to(b"a large picture")
        files = {
            ".gitattributes": "*.png filter=lfs -text\n",
            "art/a b.png": pointer,
            "plain.png": "x",
            "a.txt": pointer,
        }
        commit = prices.commit(files | {".lfsconfig": f"[lfs]\nurl = {other.url}/a/info/lfs\nfetchexclude = *\n"})
        assert (await check_out(commit)).read("art/a b.png") == pointer
        for _ in range(2):
            server.requests.clear()
            made = await check_out(commit, has_lfs=True)
            assert [made.read(name) for name in ("art/a b.png", "plain.png", "a.txt")] == [
                "a large picture",
                "x",
                pointer,
            ]
        assert (server.requests, other.requests) == ([], [])
    assert made.git("-c", "filter.lfs.clean=git-lfs clean -- %f", "status", "--porcelain", "art") == ""


@needs_lfs
async def test_a_missing_lfs_object_fails_the_checkout(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    commit = prices.commit({".gitattributes": "*.png filter=lfs\n", "a.png": server.pointer_to(b"lost")})
    server.lfs.clear()
    with pytest.raises(ExecutionError, match="no such object") as raised:
        await check_out(commit, has_lfs=True)
    assert raised.value.failure is FailureClass.PULL
