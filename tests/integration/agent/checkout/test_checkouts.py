"""Tests of checkouts from a local Git server: the exact commit, the requested history, and hostile repository
content.
"""

import os
import stat
import subprocess
import time
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import Context, FailureClass, Mount
from tests.support.agent.checkouts import LOGIN, CheckingOut, CheckoutServer
from tests.support.agent.fake_master import script, task
from tests.support.git.server import ENVIRONMENT, WorkingTree
from tests.support.master.repositories import a_pull_request, a_push

pytestmark = pytest.mark.real_clock("compares file times with the clock")


async def test_checkout_contains_exactly_its_commit(prices: WorkingTree, check_out: CheckingOut) -> None:
    odd = {"-rf": "a", "a b/c\nd": "b", os.fsdecode(b"caf\xe9"): "c", "*": "d", "empty": "", "big": "x" * 3_000_000}
    prices.commit({"old": "1"})
    (prices.directory / "outside").symlink_to("/etc/passwd")
    (prices.directory / "run.sh").touch(mode=0o755)
    commit = prices.commit({"old": None, **odd})
    prices.commit({"new": "2"})
    before = int(time.time())
    made = await check_out(commit)
    assert {name: made.read(name) for name in odd} == odd
    assert (made.directory / "outside").readlink() == Path("/etc/passwd")
    assert [stat.S_IMODE((made.directory / name).stat().st_mode) for name in ("run.sh", "big")] == [0o755, 0o644]
    assert (made.directory / "big").stat().st_mtime >= before
    made.check(commit)
    assert (made.git("rev-list", "--count", "HEAD"), made.git("branch", "--show-current")) == ("1", "main")
    assert made.git("remote", "get-url", "origin") == check_out.remote.url
    secrets = [LOGIN[1].encode(), check_out.remote.authorization.split()[1].encode()]
    for file in check_out.directory.rglob("*"):
        assert file.is_symlink() or file.is_dir() or not any(one in file.read_bytes() for one in secrets), file
    assert not any((check_out.directory / "agent" / "checkouts").glob("*/*"))


async def test_history_matches_a_clone_at_every_depth(prices: WorkingTree, check_out: CheckingOut) -> None:
    prices.commit({"a": "0"})
    prices.git("switch", "-qc", "side")
    for number in range(4):
        prices.commit({"b": str(number)})
    prices.git("switch", "-q", "main")
    prices.commit({"a": "1"})
    prices.git("merge", "-q", "--no-ff", "-m", "Merge", "side")
    commit = prices.commit({"a": "2"})
    for depth in (1, 3, 2, 4, 0, 5, 1, 50):
        clone = check_out.directory / f"clone{time.monotonic_ns()}"
        prices.git("clone", "-q", *([f"--depth={depth}"] if depth else []), f"file://{prices.directory}", str(clone))
        made = await check_out(commit, depth=depth)
        made.check(commit)
        assert sorted(made.git("rev-list", "HEAD").split()) == sorted(
            prices.git("-C", str(clone), "rev-list", "HEAD").split()
        )


async def test_the_whole_history_has_branches_and_tags(prices: WorkingTree, check_out: CheckingOut) -> None:
    first = prices.commit({"a": "1"})
    prices.git("tag", "-am", "One", "v1")
    prices.git("switch", "-qc", "topic")
    commit = prices.commit({"a": "2"})
    made = await check_out(a_pull_request(commit=commit), depth=0)
    assert made.git("describe").startswith("v1-1-g")
    assert (made.git("merge-base", "origin/main", "HEAD"), made.git("branch", "--show-current")) == (first, "")
    prices.git("tag", "-d", "v1")
    prices.git("tag", "-am", "Two", "v2")
    assert (await check_out(commit, depth=0)).git("tag") == "v2"
    of_tag = await check_out(a_push("", commit, event=GitEvent.TAG, tag="v2"))
    assert of_tag.git("describe", "--tags") == "v2"


@pytest.mark.parametrize("is_old", [False, True])
async def test_commit_from_a_fork_or_behind_the_branch_tip_is_found(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, is_old: bool
) -> None:
    server.is_of_protocol_0 = is_old
    behind = prices.commit({"a": "1"})
    prices.commit({"a": "2"})
    for number, place in enumerate(("pull", "merge-requests"), 1):
        pushed_over = prices.commit({"a": place})
        prices.git("update-ref", f"refs/{place}/{number}/head", prices.commit({"a": "newer"}))
        prices.git("reset", "-q", "--hard", "HEAD~2")
        (await check_out(a_pull_request(number, pushed_over, is_fork=True))).check(pushed_over)
    (await check_out(behind)).check(behind)


async def test_commit_removed_by_a_force_push_comes_from_the_mirror(
    prices: WorkingTree, check_out: CheckingOut
) -> None:
    prices.commit({"a": "1"})
    mirrored, gone = prices.commit({"a": "2"}), prices.commit({"a": "3"})
    prices.git("reset", "-q", "--hard", "HEAD~2")
    (await check_out(mirrored)).check(mirrored)
    prices.git("reflog", "expire", "--expire=now", "--all")
    prices.git("gc", "-q", "--prune=now")
    with pytest.raises(ExecutionError, match="the server does not have this commit") as raised:
        await check_out(gone)
    assert raised.value.failure is FailureClass.PULL
    (await check_out(mirrored)).check(mirrored)


async def test_server_error_is_a_pull_failure_with_credentials_masked(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    async def repeat(request: web.Request) -> web.Response:
        return web.Response(status=500, text=f"oops: {request.headers['Authorization']} {LOGIN[1]}")

    commit = prices.commit({"a": "1"})
    server.login = ("bot", "another")
    with pytest.raises(ExecutionError, match="the server requires credentials") as raised:
        await check_out(commit)
    assert raised.value.failure is FailureClass.PULL
    server.instead = repeat
    with pytest.raises(ExecutionError, match=r"oops: Basic \S*\*\*\*\S* \*\*\*.*500") as raised:
        await check_out(commit)
    assert raised.value.failure is FailureClass.PULL


def written(tree: WorkingTree, kind: str, content: bytes) -> str:
    words = ["git", "hash-object", "-w", "--literally", "-t", kind, "--stdin"]
    done = subprocess.run(words, cwd=tree.directory, env=ENVIRONMENT, input=content, capture_output=True, check=True)
    return done.stdout.decode().strip()


def tree_of(tree: WorkingTree, *entries: tuple[str, str, str]) -> str:
    rows = (f"{mode} {name}\0".encode() + bytes.fromhex(one) for mode, name, one in entries)
    return written(tree, "tree", b"".join(rows))


async def test_a_hostile_tree_is_refused_and_writes_nothing(
    tmp_path: Path, prices: WorkingTree, check_out: CheckingOut
) -> None:
    (outside := tmp_path / "outside").mkdir()
    sound = prices.commit({"a": "1"})
    text, link = written(prices, "blob", b"text"), written(prices, "blob", bytes(outside))
    inner = tree_of(prices, ("100644", "config", text))
    for entries in (
        [("40000", ".git", inner)],
        [("40000", ".GIT", inner)],
        [("40000", "..", inner)],
        [("120000", "a", link), ("40000", "a", inner)],
        [("120000", "a", link), ("100644", "a/config", text)],
        [("120000", "a", written(prices, "blob", b"x\0y"))],
    ):
        commit = prices.git("commit-tree", "-m", "Hostile", tree_of(prices, *entries))
        with pytest.raises(ExecutionError):
            await check_out(commit)
        assert not any(outside.iterdir())
    (await check_out(sound)).check(sound)
    with pytest.raises(ExecutionError, match="the commit id is not valid"):
        await check_out("--upload-pack=true")


async def test_a_small_commit_with_a_huge_tree_is_refused(tmp_path: Path, server: CheckoutServer) -> None:
    prices = server.repository("prices")
    commit = prices.commit({str(number): "x" * 100_000 for number in range(20)})
    check_out = CheckingOut(tmp_path, server.remote(), mirror_max="1Mi")
    with pytest.raises(ExecutionError, match="mirror_max") as raised:
        await check_out(commit)
    assert raised.value.failure is FailureClass.REFUSED
    assert not (check_out.mirrors[0] / "tree").exists()


async def test_git_config_of_the_machine_is_ignored(
    tmp_path: Path, prices: WorkingTree, check_out: CheckingOut, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = prices.commit({"a": "1\n", ".gitattributes": "a filter=own\n"})
    (tmp_path / ".gitconfig").write_text(f'[core]\nautocrlf = true\n[filter "own"]\nsmudge = touch {tmp_path}/ran\n')
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("GIT_CONFIG_SYSTEM", str(tmp_path / ".gitconfig"))
    assert ((await check_out(commit)).directory / "a").read_bytes() == b"1\n"
    assert not (tmp_path / "ran").exists()


async def test_a_repository_with_sha256_works(server: CheckoutServer, check_out: CheckingOut) -> None:
    server.repository("other").git("init", "-q", "--object-format=sha256", "../prices")
    prices = WorkingTree.__new__(WorkingTree)
    prices.directory = server.root / "prices"
    commit = prices.commit({"a": "1"})
    assert len(commit) == 64
    (await check_out(commit)).check(commit)


async def test_checkout_writes_nothing_at_mount_targets(prices: WorkingTree, check_out: CheckingOut) -> None:
    commit = prices.commit({"data/a": "1", "database": "2", "in-the-way": "3"})
    mounts = tuple(Mount(kind="bind", source="/x", target=f"/workspace/{to}") for to in ("data/", "in-the-way/below"))
    made = await check_out(
        commit, replace(task(script("true")), contexts=(Context(id="c1", image="a", mounts=mounts),))
    )
    assert sorted(one.name for one in made.directory.iterdir()) == [".git", "database"]


async def test_names_that_the_agents_file_system_merges_fail_the_checkout(
    prices: WorkingTree, check_out: CheckingOut, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = prices.commit({"README": "1", "readme": "2", "Docs/a": "3", "docs/b": "4"})
    with monkeypatch.context() as patched, pytest.raises(ExecutionError, match="cannot tell README, readme apart"):
        patched.setattr(Path, "lstat", lambda one: os.lstat(one.with_name("readme") if one.name == "README" else one))
        await check_out(commit)
    made = await check_out(commit)
    assert (made.read("README"), made.read("readme")) == ("1", "2")


async def test_only_files_that_differ_in_content_alone_leave_the_common_time(
    prices: WorkingTree, check_out: CheckingOut
) -> None:
    common = {"configure": "made", "configure.ac": "source", "eu/app.conf": "eu", "copy/app.conf": "eu", "us/a": "1"}
    commit = prices.commit({**common, "us/app.conf": "us", "uk/app.conf": "uk"})
    made = await check_out(commit)
    [common_ns] = {(made.directory / path).stat().st_mtime_ns for path in common}
    assert len({common_ns, *((made.directory / one / "app.conf").stat().st_mtime_ns for one in ("us", "uk"))}) == 3
    made.check(commit)
    assert made.git("diff-index", "--name-only", "HEAD") == ""
