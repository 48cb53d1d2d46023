"""Tests of which failures of a checkout count as an outage of the Git provider."""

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


@pytest.mark.parametrize("status", [502, *only(200, 403)])
async def test_failed_transfer_is_an_outage_only_if_the_request_for_files_has_a_temporary_error(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, status: int
) -> None:
    commit = prices.commit({"a": "1"})
    fail(server, lambda: web.Response(status=status), b"command=fetch")
    assert await is_outage(check_out, commit) is (status == 502)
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
