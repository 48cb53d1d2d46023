"""Tests of the Git mirrors, local copies of repositories from which an agent creates checkouts.

They cover incremental fetches, size limits, repair, and the isolation of untrusted runs, such as those of pull requests
from forks.
"""

import asyncio
import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest
from aiohttp import web

from pistage.agent.checkout import mirror as mirror_module
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.background import run_concurrently
from pistage.core.plans.git import GitEvent
from pistage.git import smart_http
from tests.support.agent.checkouts import CheckingOut, CheckoutServer
from tests.support.git.server import GitServer, WorkingTree
from tests.support.master.repositories import a_pull_request, a_push

pytestmark = pytest.mark.real_clock("compares file times with the clock")

LARGE = random.Random(1).randbytes(500_000)


@pytest.mark.parametrize("depth", [1, 0])
async def test_second_checkout_fetches_only_new_objects(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, depth: int
) -> None:
    first = prices.commit({"large": LARGE, "gone/a": "1", "kind": "file"})
    await check_out(first, depth=depth)
    server.sent = 0
    prices.git("rm", "-q", "kind")
    second = prices.commit({"gone/a": None, "kind/now": "a directory"})
    made = await check_out(second, depth=depth)
    made.check(second)
    assert not (made.directory / "gone").exists()
    (await check_out(first, depth=depth)).check(first)
    assert 0 < server.sent < 10_000


async def test_change_of_gitattributes_alone_rewrites_affected_files(
    prices: WorkingTree, check_out: CheckingOut
) -> None:
    await check_out(prices.commit({"a.bat": "1\n"}))
    made = await check_out(prices.commit({".gitattributes": "*.bat text eol=crlf\n"}))
    assert (made.directory / "a.bat").read_bytes() == b"1\r\n"


async def test_changes_by_a_step_do_not_affect_the_next_checkout(prices: WorkingTree, check_out: CheckingOut) -> None:
    commit = prices.commit({"a": "1"})
    for file in (await check_out(commit)).directory.rglob("*"):
        if file.is_file():
            file.write_bytes(b"2")
    (await check_out(commit)).check(commit)


async def test_concurrent_checkouts_each_get_their_commit(prices: WorkingTree, check_out: CheckingOut) -> None:
    commits = [prices.commit({"a": str(number)}) for number in range(3)] * 2
    for commit, made in zip(commits, await asyncio.gather(*map(check_out, commits)), strict=True):
        made.check(commit)


async def test_objects_fetched_by_an_untrusted_run_stay_isolated(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    main = prices.commit({"large": LARGE})
    await check_out(main)
    (trusted,) = check_out.mirrors
    before = {file: file.read_bytes() for file in trusted.rglob("*") if file.is_file()}
    fork = prices.commit({"theirs": "1"})
    prices.git("reset", "-q", "--hard", main)
    server.sent, check_out.stranger = 0, "one"
    (await check_out(a_pull_request(1, fork, is_fork=True))).check(fork)
    assert server.sent < 10_000
    assert {file: file.read_bytes() for file in trusted.rglob("*") if file.is_file()} == before
    for check_out.stranger in ("", "another"):
        assert not (await check_out(main, depth=0)).has_object(fork)
    assert len(check_out.mirrors) == 3


def overwrite(pattern: str) -> Callable[[Path], None]:
    def damage(mirror: Path) -> None:
        (file, *_) = mirror.glob(pattern)
        size = file.stat().st_size
        file.chmod(file.stat().st_mode | 0o200)  # Git makes its packs read-only
        with file.open("r+b") as opened:
            opened.seek(size // 2)
            opened.write(b"[" * 20)
        os.utime(file, (0, 0))

    return damage


DAMAGES = {
    "pack": overwrite("git/objects/pack/*.pack"),
    "configuration": overwrite("git/config"),
    "boundary": overwrite("git/shallow"),
    "file": overwrite("tree/files/large"),
    "head": lambda mirror: (mirror / "git" / "HEAD").unlink(),
    "lock": lambda mirror: (mirror / "git" / "shallow.lock").touch(),
}


@pytest.mark.parametrize("what", DAMAGES)
async def test_damaged_mirror_is_repaired(prices: WorkingTree, check_out: CheckingOut, what: str) -> None:
    await check_out(prices.commit({"large": LARGE}))
    DAMAGES[what](check_out.mirrors[0])
    commit = prices.commit({"a": "1"})
    (await check_out(commit)).check(commit)


async def test_mirror_survives_a_server_outage_and_a_cancel(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = prices.commit({"large": LARGE})
    prices.git("tag", "-am", "One", "v1")
    await check_out(first)
    second, asked, server.sent = prices.commit({"a": "1"}), server.stall(), 0
    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        stalled = group.create_task(check_out(second, depth=0))
        await asked.wait()
        stalled.cancel()
    with monkeypatch.context() as patch:
        patch.setattr(mirror_module, "_REFS_WAIT_S", 0.1)
        patch.setattr(smart_http, "_ANSWER_S", 0.1)
        (made := await check_out(first)).check(first)
        assert made.git("describe") == "v1"
        assert "may lack new tags: the server did not answer" in made.remarks[0]
        with pytest.raises(ExecutionError, match="the server did not answer"):
            await check_out(a_push("", first, event=GitEvent.TAG, tag="v2"))
    server.instead, server.login = None, ("bot", "another")
    with pytest.raises(ExecutionError):
        await check_out(second)
    server.login = None
    (await check_out(second)).check(second)
    assert server.sent < 10_000


async def test_a_fetch_ends_once_the_mirror_is_too_large(tmp_path: Path, server: CheckoutServer) -> None:
    check_out, asked = CheckingOut(tmp_path, server.remote(), mirror_max="100Ki"), server.stall()

    async def grow() -> None:
        await asked.wait()
        (check_out.mirrors[0] / "git" / "objects" / "pack" / "tmp_pack").write_bytes(LARGE)

    with pytest.raises(ExecutionError, match="the agent's mirror_max"):
        await run_concurrently(grow(), check_out("a" * 40, depth=0))
    assert not any(check_out.mirrors[0].iterdir())


async def test_interrupted_fetch_leaves_no_partial_pack(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    async def cut(request: web.Request) -> web.Response:
        whole = await GitServer.answer(server, request)
        return web.Response(body=whole.body[:300_000], content_type=whole.content_type)

    commit, server.instead = prices.commit({"large": LARGE}), cut
    with pytest.raises(ExecutionError, match="git fetch failed"):
        await check_out(commit)
    assert list(check_out.mirrors[0].glob("git/objects/pack/*")) == []
    server.instead = None
    (await check_out(commit)).check(commit)


async def test_mirrors_are_evicted_by_age_and_size_untrusted_first(tmp_path: Path, server: CheckoutServer) -> None:
    commit = server.repository("prices").commit({"large": LARGE})
    check_out = CheckingOut(tmp_path, server.remote(), mirror_max="2Mi")
    await check_out(commit)
    (trusted,) = check_out.mirrors
    check_out.stranger = "one"
    await check_out(commit)
    await check_out.checkouts.mirrors.tidy()
    assert check_out.mirrors == [trusted]
    os.utime(trusted, (0, 0))
    await check_out.checkouts.mirrors.tidy()
    assert check_out.mirrors == []
