"""Tests that checkouts fetch submodules and Git LFS objects only on request, and only from permitted servers."""

import shutil
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from aiohttp import web

from pistage.agent.checkout.git_config import git_environment
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.reuse import Reuse
from tests.support.agent.checkouts import LOGIN, CheckingOut, CheckoutServer, a_checkout_server
from tests.support.agent.fake_master import script, task
from tests.support.git.server import ENVIRONMENT, WorkingTree
from tests.support.master.repositories import a_pull_request

pytestmark = pytest.mark.real_clock("compares file times with the clock")


def with_submodule(tree: WorkingTree, path: str, url: str, commit: str) -> str:
    (tree.directory / path).mkdir(parents=True, exist_ok=True)
    tree.git("update-index", "--add", "--cacheinfo", f"160000,{commit},{path}")
    tree.git("config", "-f", ".gitmodules", f"submodule.{path}.path", path)
    tree.git("config", "-f", ".gitmodules", f"submodule.{path}.url", url)
    return tree.commit()


async def test_nested_submodules_are_checked_out_at_their_commits(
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


async def test_untrusted_run_cannot_add_a_submodule_on_a_new_server(
    tmp_path: Path, prices: WorkingTree, check_out: CheckingOut
) -> None:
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


async def test_untrusted_run_gets_no_submodule_from_the_trusted_mirror(
    tmp_path: Path, prices: WorkingTree, check_out: CheckingOut
) -> None:
    async with a_checkout_server(tmp_path / "other", login=None) as other:
        commit = with_submodule(
            prices, "lib", f"{other.url}/private.git", other.repository("private").commit({"a": "1"})
        )
        await check_out(commit, has_submodules=True)
        other.login, check_out.stranger = ("only", "members"), "one"
        with pytest.raises(ExecutionError, match="submodule lib: the server requires credentials"):
            await check_out(commit, has_submodules=True)


@pytest.mark.git_lfs
async def test_lfs_objects_are_fetched_once_from_the_repository_server(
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
        assert ([one for one in server.requests if "/lfs/" in one], other.requests) == ([], [])
    assert made.git("-c", "filter.lfs.clean=git-lfs clean -- %f", "status", "--porcelain", "art") == ""


@pytest.mark.git_lfs
async def test_a_missing_lfs_object_fails_the_checkout(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    commit = prices.commit({".gitattributes": "*.png filter=lfs\n", "a.png": server.pointer_to(b"lost")})
    server.lfs.clear()
    with pytest.raises(ExecutionError, match="no such object") as raised:
        await check_out(commit, has_lfs=True)
    assert raised.value.failure is FailureClass.PULL


def redirecting(to: str) -> Callable[[web.Request], Awaitable[web.Response]]:
    async def answer(request: web.Request) -> web.Response:
        return web.Response(status=301, headers={"Location": f"{to}/info/refs?{request.query_string}"})

    return answer


async def test_submodule_redirect_is_followed_only_to_permitted_servers(
    tmp_path: Path, prices: WorkingTree, check_out: CheckingOut
) -> None:
    async with a_checkout_server(tmp_path / "old", None) as old, a_checkout_server(tmp_path / "new", None) as new:
        commit = with_submodule(prices, "lib", f"{old.url}/lib", new.repository("lib").commit({"a": "1"}))
        old.instead, check_out.stranger = redirecting(f"{new.url}/lib.git"), "one"
        with pytest.raises(ExecutionError, match="submodule lib: it redirects to a server that the default branch"):
            await check_out(commit, has_submodules=True)
        assert new.requests == []
        check_out.stranger = ""
        made = await check_out(commit, has_submodules=True)
        assert (made.read("lib/a"), made.git("-C", "lib", "remote", "get-url", "origin")) == ("1", f"{old.url}/lib")
        for target in ("/lib", "file:///etc"):
            old.instead = redirecting(target)
            with pytest.raises(ExecutionError, match="submodule lib: the server redirects"):
                await check_out(commit, has_submodules=True)


async def test_authenticated_fetch_does_not_follow_redirects(
    tmp_path: Path, server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    async with a_checkout_server(tmp_path / "other", None) as other:
        server.instead = redirecting(f"{other.url}/prices.git")
        with pytest.raises(ExecutionError, match="301"):
            await check_out(prices.commit())
        assert other.requests == []


async def test_private_submodule_error_suggests_repo_add(
    tmp_path: Path, prices: WorkingTree, check_out: CheckingOut
) -> None:
    async with a_checkout_server(tmp_path / "other") as other:
        with pytest.raises(ExecutionError, match=r"lib\.git: add it with `pistage repo add`"):
            await check_out(with_submodule(prices, "lib", f"{other.url}/lib.git", "a" * 40), has_submodules=True)


@pytest.mark.git_lfs
async def test_lfs_download_with_its_own_auth_header_gets_no_second_one(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    server.names_lfs_header = True
    commit = prices.commit({".gitattributes": "*.png filter=lfs\n", "a.png": server.pointer_to(b"large")})
    assert (await check_out(commit, has_lfs=True)).read("a.png") == "large"
    for file in check_out.directory.rglob("*"):
        assert file.is_dir() or LOGIN[1].encode() not in file.read_bytes(), file


@pytest.mark.git_lfs
@pytest.mark.parametrize("programs", [(), ("git-lfs",)])
async def test_lfs_files_are_unchanged_until_a_step_changes_them(
    tmp_path: Path, server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, programs: tuple[str, ...]
) -> None:
    pointers = {name: server.pointer_to(name.encode()) for name in ("it's $a.png", "b.png", "-c.png")}
    made = await check_out(prices.commit({".gitattributes": "*.png filter=lfs -text\n", **pointers}), has_lfs=True)
    (tools := tmp_path / "tools").mkdir()
    for name in ("git", "sh", "mktemp", "cat", "sha256sum", "grep", "cut", "rm", *programs):
        (tools / name).symlink_to(shutil.which(name) or name)
    of_step = ENVIRONMENT | {"PATH": str(tools)} | git_environment({}, has_lfs=True, has_several_users=False)

    def git(*words: str) -> bytes:
        return subprocess.check_output(["git", *words], cwd=made.directory, env=of_step)

    assert git("status", "--porcelain") == b""
    for undo in (("reset", "--hard"), ("checkout", "--", "."), ("stash",)):
        (made.directory / "b.png").write_text("B.PNG")
        assert git("status", "--porcelain") == b" M b.png\n"
        git("-c", "user.name=a", "-c", "user.email=a@example.org", *undo)
        assert [made.read(name) for name in pointers] == list(pointers)
    if not programs:  # missing content must be an error, never a pointer file
        shutil.rmtree(next(made.directory.glob(".git/lfs/objects/*")))
        for name in pointers:
            (made.directory / name).unlink()
        with pytest.raises(subprocess.CalledProcessError):
            git("reset", "--hard")


@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("has_lfs", [False, pytest.param(True, marks=pytest.mark.git_lfs)])
async def test_checkouts_with_and_without_reuse_share_a_mirror(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, depth: int, has_lfs: bool
) -> None:
    library, reusing = server.repository("library"), task(script("true"), reuse=Reuse())
    asked = {"depth": depth, "has_submodules": True, "has_lfs": has_lfs}
    for number, version in enumerate(("v1", "v2"), start=1):
        pointer = server.pointer_to(version.encode())
        prices.commit({".gitattributes": "*.png filter=lfs -text\n", "a.png": pointer})
        inner = library.commit({"a": version})
        commit = with_submodule(prices, "lib", "../library.git", inner)
        for tree in (prices, library):
            tree.git("tag", "-a", "-m", version, version)
        bare, full = await check_out(commit, reusing, **asked), await check_out(commit, **asked)
        for made in (bare, full):
            assert (made.read("lib/a"), made.read("a.png")) == (version, version if has_lfs else pointer)
        assert list(bare.directory.rglob(".git")) == []
        assert (full.git("rev-parse", "HEAD"), full.git("-C", "lib", "rev-parse", "HEAD")) == (commit, inner)
        assert full.git("describe") == full.git("-C", "lib", "describe") == version
        assert int(full.git("rev-list", "--count", "HEAD")) == (depth or 2 * number)
        assert full.git("fsck", "--strict", "--unreachable") == ""
