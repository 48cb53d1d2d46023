"""Tests of the agent's own request for a list of tags. The oracle is `git ls-remote`."""

import os
import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random

import pytest
import trustme
from aiohttp import web
from aiohttp.test_utils import TestServer

from pistage.git.connections import connection_pool
from pistage.git.named_refs import NamedRefs
from pistage.git.program import run_git
from pistage.git.tag_list import fetch_tag_list
from pistage.value import replace
from pistage.wire.git import GitRemote
from tests.support.agent.checkouts import CheckingOut, CheckoutServer, Workspace
from tests.support.fake_proxy import a_proxy
from tests.support.git.server import GitServer, WorkingTree

#: Parts of names. Some resemble the protocol, are not UTF-8, or are line breaks in Unicode.
PARTS = [
    *(word.encode() for word in ("v1", "0000", "003f", "HEAD", "peeled", "ERR", "a" * 40, "größe", "\x85", "\u2028")),
    *(bytes([byte]) for byte in b"/.-@{}%#'\"$;=\x85\xa0\xff"),
]


async def a_random_repository(directory: Path, rng: Random) -> str:
    """Create a repository with tags of every kind, and return one of its commits."""
    directory.mkdir(parents=True)
    branch = rng.choice(["main", "HEAD/größe"])
    await run_git(directory, "init", "-b", branch, f"--object-format={rng.choice(['sha1', 'sha256'])}")
    tree = Workspace(directory)
    commit = tree.commit({"a": "1"})
    tree.git("tag", "-am", "One", "annotated")
    tree.git("tag", "-am", "Two", "nested", "annotated")
    objects = tree.git("rev-parse", "HEAD", "HEAD:", "HEAD:a", "annotated", "nested").split()
    updates = b""
    for number in range(rng.randrange(60)):
        place = rng.choice([b"tags/", b"tags/", b"tags/", b"tags-", b"pull/"])
        name = b"".join(part + b"x" for part in rng.choices(PARTS, k=rng.randrange(6)))
        updates += b"create refs/%b%dx%b\0%b\0" % (
            place,
            number,
            name.replace(b"/", b"/x"),
            rng.choice(objects).encode(),
        )
    await run_git(directory, "update-ref", "--stdin", "-z", stdin=updates)
    for words in (
        ("symbolic-ref", "refs/tags/latest", "refs/tags/nested"),
        ("pack-refs", "--all"),
        ("config", "uploadpack.hideRefs", "refs/tags/annotated"),
        rng.choice([("checkout", "--detach"), ("symbolic-ref", "HEAD", "refs/heads/unborn")]),
    ):
        if rng.random() < 0.4:
            tree.git(*words)
    return commit


async def listed_by_git(remote: GitRemote, *, with_default_branch: bool) -> bytes:
    how, patterns = ("--symref", ("HEAD", "refs/tags/*")) if with_default_branch else ("--tags", ())
    return await run_git(Path(os.sep), "ls-remote", how, remote.url, *patterns, remote=remote)


def answer_with(server: CheckoutServer, change: Callable[[bytes], bytes]) -> None:
    async def instead(request: web.Request) -> web.Response:
        answer = await GitServer.answer(server, request)
        if b"command=ls-refs" in await request.read():
            answer.body = change(answer.body)
        return answer

    server.instead = instead


def damaged(answer: bytes, rng: Random) -> bytes:
    at = rng.randrange(len(answer))
    extra = rng.choice([b"0000", b"0001", b"0002", b"0004", b"000cERR busy", b"\n", b"\0"])
    return rng.choice([answer[:at], answer[:at] + answer[at + 1 :], answer[:at] + extra + answer[at:], answer + extra])


@pytest.mark.parametrize("seed", range(6))
async def test_list_of_a_random_repository_equals_that_of_git(server: CheckoutServer, seed: int) -> None:
    commit = await a_random_repository(server.root / "prices", Random(seed))
    for with_default_branch in (False, True):
        listed = await fetch_tag_list(server.remote(), commit, with_default_branch=with_default_branch)
        assert listed == await listed_by_git(server.remote(), with_default_branch=with_default_branch)


@pytest.mark.parametrize("seed", range(2))
async def test_damaged_answer_is_never_taken_for_another_list(server: CheckoutServer, seed: int) -> None:
    rng = Random(seed)
    commit = await a_random_repository(server.root / "prices", rng)
    expected = await listed_by_git(server.remote(), with_default_branch=True)
    answer_with(server, lambda answer: damaged(answer, rng))
    for _ in range(30):
        assert await fetch_tag_list(server.remote(), commit, with_default_branch=True) in {None, expected}


async def test_refs_outside_the_requested_prefix_are_left_out(server: CheckoutServer, prices: WorkingTree) -> None:
    """gitprotocol-v2(5) lets a server ignore `ref-prefix`."""
    commit = prices.commit({"a": "1"})
    prices.git("tag", "v1")
    others = [f"{commit} {name}\n" for name in ("HEAD", "refs/heads/main", "refs/pull/1/head")]
    answer_with(server, lambda answer: "".join(f"{len(one) + 4:04x}{one}" for one in others).encode() + answer)
    listed = await fetch_tag_list(server.remote(), commit, with_default_branch=False)
    assert NamedRefs.of(listed).objects == {"refs/tags/v1": commit}


async def test_request_for_sha1_names_no_capability_and_accepts_what_git_does(
    server: CheckoutServer, prices: WorkingTree
) -> None:
    """A client must not send a capability that the server lacks, and Git before 2.28 has no `object-format`."""

    async def instead(request: web.Request) -> web.Response:
        assert request.headers["Accept"] == "application/x-git-upload-pack-result"
        assert (await request.read()).startswith(b"0014command=ls-refs\n0001")
        return await GitServer.answer(server, request)

    server.instead = instead
    assert await fetch_tag_list(server.remote(), prices.commit({"a": "1"}), with_default_branch=False) == b""


async def test_kept_tunnel_to_a_private_ca_serves_no_other_login_or_ca(
    server: CheckoutServer, prices: WorkingTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = prices.commit({"a": "1"})
    prices.git("tag", "v1")
    authority = trustme.CA()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("git.example.test").configure_cert(tls)
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", server.answer)
    secure = TestServer(application)
    await secure.start_server(ssl=tls)
    url = f"https://git.example.test:{secure.port}/prices.git"
    remote = replace(server.remote(), url=url, authority=authority.cert_pem.bytes().decode())
    expected = await listed_by_git(server.remote(), with_default_branch=False)
    async with secure, a_proxy(monkeypatch) as proxy, connection_pool() as pool:
        fetch = partial(fetch_tag_list, commit=commit, with_default_branch=False, pool=pool)
        assert [await fetch(remote), await fetch(remote)] == [expected, expected]
        assert len(proxy.heads) == 1
        assert remote.authorization not in proxy.heads[0]
        for change in ({"password": ""}, {"authority": ""}, {"authority": trustme.CA().cert_pem.bytes().decode()}):
            assert await fetch(replace(remote, **change)) is None


@pytest.mark.parametrize("status", [301, 307])
async def test_redirect_is_not_followed(server: CheckoutServer, status: int) -> None:
    paths = []

    async def instead(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.Response(status=status, headers={"Location": "/other.git/git-upload-pack"})

    server.instead = instead
    assert await fetch_tag_list(server.remote(), "a" * 40, with_default_branch=False) is None
    assert paths == ["/prices.git/git-upload-pack"]


@pytest.mark.real_clock("compares file times with the clock")
@pytest.mark.parametrize("is_dumb", [False, True])
async def test_checkout_from_a_server_with_an_older_protocol_has_its_tags(
    server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, is_dumb: bool
) -> None:
    async def static_file(request: web.Request) -> web.Response:
        file = prices.directory / ".git" / request.path.removeprefix("/prices.git/")
        return web.Response(body=file.read_bytes()) if file.is_file() else web.Response(status=404)

    commit = prices.commit({"a": "1"})
    prices.git("tag", "-am", "One", "v1")
    prices.git("update-server-info")
    server.is_of_protocol_0 = True
    server.instead = static_file if is_dumb else None
    made = await check_out(commit)
    assert (made.git("describe"), made.remarks) == ("v1", ())
