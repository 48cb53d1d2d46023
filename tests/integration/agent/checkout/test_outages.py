"""Tests of which failures of a checkout count as an outage of the Git provider."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from aiohttp import web

from pistage.agent.runtimes.common.contract import ExecutionError, ProviderOutageError
from pistage.git.probe import GitAnswer, probe_git
from tests.support.agent.checkouts import CheckingOut, CheckoutServer, a_checkout_server
from tests.support.git.server import GitServer, WorkingTree
from tests.support.nightly import only


def fail(server: CheckoutServer, answer: Callable[[], web.Response], word: bytes = b"") -> None:
    """Replace the answer to each request that has `word` in its path or body."""

    async def instead(request: web.Request) -> web.Response:
        if word in request.path.encode() + await request.read():
            return answer()
        return await GitServer.answer(server, request)

    server.instead = instead


def interrupt(server: CheckoutServer, path: str, *, has_headers: bool = True, after_s: float = 0) -> None:
    """Close the connection of each request whose path ends with `path`, before its answer is complete."""

    async def instead(request: web.Request) -> web.Response:
        if not request.path.endswith(path):
            return await GitServer.answer(server, request)
        await request.read()
        if has_headers:
            answer = web.StreamResponse(headers={"Content-Type": "application/x-git-upload-pack-result"})
            await answer.prepare(request)
            await answer.write(b"000dpack")
        await asyncio.sleep(after_s)
        request.transport.close()
        return web.Response()

    server.instead = instead


async def is_outage(check_out: CheckingOut, commit: str, **asked: bool) -> bool:
    with pytest.raises(ExecutionError) as raised:
        await check_out(commit, **asked)
    return isinstance(raised.value, ProviderOutageError)


@pytest.mark.parametrize(
    ("status", "headers", "expected"),
    [
        (503, {}, True),
        (403, {"Retry-After": "60"}, True),
        (403, {}, False),
        *only((429, {}, True), (401, {}, False), (404, {}, False), (301, {"Location": "/a"}, False), (200, {}, False)),
    ],
)
async def test_status_decides_whatever_the_server_writes(
    server: CheckoutServer, check_out: CheckingOut, status: int, headers: dict[str, str], expected: bool
) -> None:
    text = "returned error: 404" if expected else "returned error: 503"
    fail(server, lambda: web.Response(status=status, headers=headers, text=text))
    assert await is_outage(check_out, "a" * 40) is expected


@pytest.mark.parametrize("status", [502, *only(429, 200, 401, 403, 404)])
async def test_failed_transfer_is_an_outage_only_if_the_request_for_files_has_a_temporary_error(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, status: int
) -> None:
    commit = prices.commit({"a": "1"})
    fail(server, lambda: web.Response(status=status), b"command=fetch")
    assert await is_outage(check_out, commit) is (status in {429, 502})
    server.instead = None
    sent = server.sent
    assert await probe_git(server.remote(), commit=commit) is GitAnswer.SERVES and server.sent > sent + 200  # a pack
    assert not await is_outage(check_out, "a" * 40)
    (await check_out(commit)).check(commit)


async def test_refused_connection_is_an_outage(tmp_path: Path) -> None:
    async with a_checkout_server(tmp_path / "server") as server:
        check_out = CheckingOut(tmp_path, server.remote())
    assert await is_outage(check_out, "a" * 40)


async def test_silent_server_has_an_outage(server: CheckoutServer) -> None:
    server.stall()
    assert await probe_git(server.remote()) is GitAnswer.OUTAGE


@pytest.mark.git_lfs
async def test_failing_lfs_server_is_an_outage_but_a_missing_object_is_not(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut
) -> None:
    commit = prices.commit({".gitattributes": "*.png filter=lfs\n", "a.png": server.pointer_to(b"lost")})
    server.lfs.clear()
    assert not await is_outage(check_out, commit, has_lfs=True)
    fail(server, lambda: web.Response(status=503), b"/info/lfs/")
    assert await is_outage(check_out, commit, has_lfs=True)


@pytest.mark.git_lfs
@pytest.mark.parametrize("status", [503, 404, *only(429, 401, 403, 501)])
async def test_lfs_server_is_asked_for_an_object_that_the_checkout_lacks(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, status: int
) -> None:
    first = prices.commit({".gitattributes": "*.png filter=lfs\n", "a.png": server.pointer_to(b"cached")})
    await check_out(first, has_lfs=True)
    commit = prices.commit({"b.png": server.pointer_to(b"new")})
    needed = {"oid": list(server.lfs)[-1], "size": 3}

    async def instead(request: web.Request) -> web.Response:
        if not request.path.endswith("/objects/batch"):
            return await GitServer.answer(server, request)
        return web.Response(status=status if needed in (await request.json())["objects"] else 422)

    server.instead = instead
    assert await is_outage(check_out, commit, has_lfs=True) is (status in {429, 503})
    server.instead = None
    assert (await check_out(commit, has_lfs=True)).read("b.png") == "new"


@pytest.mark.git_lfs
@pytest.mark.parametrize("has_headers", [True, *only(False)])
@pytest.mark.parametrize("path", ["/git-upload-pack", "/objects/batch"])
async def test_broken_connection_is_an_outage(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, path: str, has_headers: bool
) -> None:
    commit = prices.commit({".gitattributes": "*.png filter=lfs\n", "a.png": server.pointer_to(b"image")})
    interrupt(server, path, has_headers=has_headers)
    assert await is_outage(check_out, commit, has_lfs=True)
    server.instead = None
    assert (await check_out(commit, has_lfs=True)).read("a.png") == "image"


async def test_pack_that_takes_longer_than_the_probe_is_no_outage(server: CheckoutServer) -> None:
    interrupt(server, "/git-upload-pack", after_s=60)
    assert await probe_git(server.remote(), commit="a" * 40) is GitAnswer.SERVES


async def test_corrupt_repository_is_no_outage(prices: WorkingTree, check_out: CheckingOut, tmp_path: Path) -> None:
    commit = prices.commit({"a": "1"})
    blob = prices.git("rev-parse", "HEAD:a")
    for file in tmp_path.rglob(blob[2:]):
        file.unlink()
    assert not await is_outage(check_out, commit)
