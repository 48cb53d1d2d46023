"""Tests of how many requests checkouts send to a Git server, and of which answers they may share."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from aiohttp import web

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.background import running
from pistage.git.named_refs import NamedRefs
from pistage.git.program import run_git
from pistage.git.tag_list import fetch_tag_list
from pistage.value import replace
from tests.support.agent.checkouts import CheckingOut, CheckoutServer, Workspace
from tests.support.git.server import GitServer, WorkingTree

pytestmark = pytest.mark.real_clock("compares file times with the clock")


class HeldList:
    """Makes the server compute its next list of refs at once, but send it only after `release` is set."""

    def __init__(self, server: CheckoutServer) -> None:
        self.computed = asyncio.Event()
        self.release = asyncio.Event()
        self._server = server
        server.instead = self._answer

    async def _answer(self, request: web.Request) -> web.Response:
        answer = await GitServer.answer(self._server, request)
        if b"command=ls-refs" in await request.read() and not self.computed.is_set():
            self.computed.set()
            await self.release.wait()
        return answer


async def begun(group: asyncio.TaskGroup, check_out: CheckingOut, commit: str, **asked: int) -> asyncio.Task[Workspace]:
    """Start a checkout, and return its task once it has its access."""
    check_out.has_access.clear()
    task = group.create_task(check_out(commit, **asked))
    await check_out.has_access.wait()
    return task


def tags_in(made: WorkingTree) -> list[str]:
    return made.git("tag").split()


async def test_mirrored_commit_costs_one_request_on_a_kept_connection(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    commit = prices.commit({"a": "1"})
    await check_out(commit)
    clients = []

    async def instead(request: web.Request) -> web.Response:
        clients.append(request.transport.get_extra_info("peername"))
        return await GitServer.answer(server, request)

    server.instead = instead
    async with running(check_out.checkouts.serve()):
        for _ in range(3):
            (await check_out(commit)).check(commit)
    assert clients == [clients[0]] * 3


async def test_tags_are_listed_while_the_commit_is_fetched(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    both = asyncio.Barrier(2)

    async def instead(request: web.Request) -> web.Response:
        if request.method == "POST":
            await both.wait()
        return await GitServer.answer(server, request)

    commit = prices.commit({"a": "1"})
    prices.git("tag", "v1")
    server.instead = instead
    async with asyncio.timeout(60):
        assert tags_in(await check_out(commit)) == ["v1"]
    assert len(server.requests) == 3


@pytest.mark.parametrize("is_of_protocol_0", [False, True])
@pytest.mark.parametrize("asked", [{"depth": 1}, {"depth": 0}, {"has_submodules": True}], ids=str)
async def test_checkouts_that_begin_together_ask_no_more_than_one(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, asked: dict[str, int], is_of_protocol_0: bool
) -> None:
    library = server.repository("library").commit({"b": "1"})
    (prices.directory / "library").mkdir()
    prices.git("update-index", "--add", "--cacheinfo", f"160000,{library},library")
    commit = prices.commit({".gitmodules": '[submodule "library"]\npath = library\nurl = ../library.git\n'})
    server.is_of_protocol_0 = is_of_protocol_0
    await check_out(commit, **asked)
    server.requests.clear()
    await check_out(commit, **asked)
    of_one = sorted(server.requests)
    server.requests.clear()
    check_out.meeting = asyncio.Barrier(3)
    for made in await asyncio.gather(*(check_out(commit, **asked) for _ in range(3))):
        assert made.git("rev-parse", "HEAD") == commit
    assert sorted(server.requests) == of_one


@pytest.mark.parametrize("depth", [1, 0])
async def test_checkout_takes_no_list_that_was_requested_before_it_began(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, depth: int
) -> None:
    commit = prices.commit({"a": "1"})
    prices.git("tag", "old")
    held = HeldList(server)
    async with asyncio.TaskGroup() as group:
        early = await begun(group, check_out, commit, depth=depth)
        await held.computed.wait()
        prices.git("tag", "-d", "old")
        prices.git("tag", "-am", "New", "new")
        late = [await begun(group, check_out, commit, depth=depth) for _ in range(2)]
        held.release.set()
    assert [tags_in(one.result()) for one in (early, *late)] == [["old"], ["new"], ["new"]]


@pytest.mark.parametrize("depth", [1, 0])
async def test_next_checkout_sees_a_tag_that_was_pushed_moved_or_deleted(
    prices: WorkingTree, check_out: CheckingOut, depth: int
) -> None:
    older = prices.commit({"a": "1"})
    commit = prices.commit({"a": "2"})
    await check_out(commit, depth=depth)
    for change in (("-am", "One", "v1"), ("--force", "v1", older), ("--force", "v1"), ("--delete", "v1")):
        prices.git("tag", *change)
        made = await check_out(commit, depth=depth)
        assert made.git("tag", "--points-at", "HEAD") == prices.git("tag", "--points-at", "HEAD")


async def test_checkout_survives_a_tag_that_is_replaced_after_it_was_listed(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    """A list may be minutes old when the checkout gets its mirror, and a server need not serve a former tag."""
    commit = prices.commit({"a": "1"})
    await check_out(commit)
    prices.git("tag", "-am", "Old", "nightly")
    held = HeldList(server)
    async with asyncio.TaskGroup() as group:
        checkout = await begun(group, check_out, commit)
        await held.computed.wait()
        prices.git("tag", "--force", "-am", "New", "nightly")
        prices.git("prune")
        held.release.set()
    assert checkout.result().git("rev-parse", "nightly") == prices.git("rev-parse", "nightly")


async def test_cancelled_waiter_leaves_the_list_to_the_others(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    commit = prices.commit({"a": "1"})
    prices.git("tag", "v1")
    held = HeldList(server)
    async with asyncio.TaskGroup() as group:
        first = await begun(group, check_out, commit)
        await held.computed.wait()
        second, third = [await begun(group, check_out, commit) for _ in range(2)]
        second.cancel()
        held.release.set()
    assert [tags_in(one.result()) for one in (first, third)] == [["v1"], ["v1"]]


@pytest.mark.parametrize("depth", [1, 0])
async def test_checkouts_of_different_repositories_share_nothing(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, depth: int
) -> None:
    commit = prices.commit({"a": "1"})
    prices.git("clone", "-q", ".", str(server.root / "fork"))
    prices.git("tag", "v1")
    check_out.meeting = asyncio.Barrier(2)
    async with asyncio.TaskGroup() as group:
        first = await begun(group, check_out, commit, depth=depth)
        check_out.remote = server.remote("fork")
        second = await begun(group, check_out, commit, depth=depth)
    assert [tags_in(one.result()) for one in (first, second)] == [["v1"], []]


async def test_cancelled_checkout_leaves_the_list_to_the_next(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    commit = prices.commit({"a": "1"})
    prices.git("tag", "v1")
    held = HeldList(server)
    async with asyncio.TaskGroup() as group:
        first = await begun(group, check_out, commit)
        await held.computed.wait()
        second = await begun(group, check_out, commit)
        first.cancel()
        made = await second
        held.release.set()
    assert (tags_in(made), made.remarks) == (["v1"], ())


@pytest.mark.parametrize("depth", [1, 0])
async def test_checkouts_with_different_logins_share_nothing(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, depth: int
) -> None:
    commit = prices.commit({"a": "1"})
    await check_out(commit, depth=depth)
    check_out.meeting = asyncio.Barrier(2)
    async with asyncio.TaskGroup() as group:
        allowed = await begun(group, check_out, commit, depth=depth)
        check_out.remote = replace(server.remote(), password="revoked")
        if depth:
            assert "requires credentials" in (await check_out(commit)).remarks[0]
        else:
            with pytest.raises(ExecutionError, match="requires credentials"):
                await check_out(commit, depth=0)
    assert allowed.result().remarks == ()


async def test_shared_fetch_of_the_full_history_leaves_no_commit_out(
    prices: WorkingTree, check_out: CheckingOut
) -> None:
    main = prices.commit({"a": "1"})
    commits = []
    for name in ("b", "c"):
        commits.append(prices.commit({name: "1"}))
        prices.git("reset", "-q", "--hard", main)
    check_out.meeting = asyncio.Barrier(2)
    for commit, made in zip(commits, await asyncio.gather(*(check_out(one, depth=0) for one in commits)), strict=True):
        made.check(commit)


CHANGES: dict[str, Callable[[bytes], bytes]] = {
    "truncated": lambda body: body[:-4],
    "empty": lambda _: b"",
    "error": lambda _: b"000cERR busy0000",
    "wrong length": lambda body: b"0fff" + body[4:],
}


@pytest.mark.parametrize("change", CHANGES)
async def test_git_is_asked_if_the_list_is_incomplete(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, change: str
) -> None:
    async def instead(request: web.Request) -> web.Response:
        answer = await GitServer.answer(server, request)
        if "Pistage" in request.headers["User-Agent"]:
            answer.body = CHANGES[change](answer.body)
        return answer

    commit = prices.commit({"a": "1"})
    prices.git("tag", "v1")
    server.instead = instead
    made = await check_out(commit)
    assert (tags_in(made), made.remarks) == (["v1"], ())


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
async def test_list_equals_that_of_git(server: CheckoutServer, tmp_path: Path, object_format: str) -> None:
    server.root.mkdir()
    await run_git(server.root, "init", "-b", "trunk", f"--object-format={object_format}", "prices")
    prices = Workspace(server.root / "prices")
    commit = prices.commit({"a": "1"})
    assert await fetch_tag_list(server.remote(), commit, with_default_branch=False) == b""
    prices.git("tag", "light/größe")
    prices.git("tag", "-am", "One", "v1")
    prices.git("tag", "-am", "Nested", "nested", "v1")
    prices.git("tag", "blob", "HEAD:a")
    prices.git("symbolic-ref", "refs/tags/latest", "refs/tags/v1")
    prices.git("update-ref", "refs/pull/1/head", commit)
    listed = await fetch_tag_list(server.remote(), commit, with_default_branch=True)
    words = ("ls-remote", "--symref", server.remote().url, "HEAD", "refs/tags/*")
    assert listed == await run_git(tmp_path, *words, remote=server.remote())
    assert NamedRefs.of(listed).default_branch == "trunk"
