"""HTTP requests to a Git provider (a fake GitHub or GitLab): pagination, rate limits, size and time limits, and
malformed responses.
"""

import asyncio
import random
import ssl
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from pistage.core import limits
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.core.repositories.statuses import CommitStatus, StatusState
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges import github_app, http
from pistage.master.repositories.forges.github import GitHubApi, api_url_of
from pistage.master.repositories.forges.gitlab import GitLabApi
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem, forge_session
from pistage.master.repositories.forges.interface import ForgeCredentials, ForgeRepository, RateLimitedError
from pistage.master.repositories.forges.request_queue import REQUESTS_AT_ONCE, Requester, RequestPriority
from tests.support.fake_proxy import a_proxy
from tests.support.forges.github import APP_ID, FakeGitHub, FakeGitHubForApp, refusal
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import a_forge
from tests.support.forges.site import TOKEN, FakeForge, Pull, Quota
from tests.support.master.secrets.vaults import certified
from tests.support.waiting import until

PATH = "shop/prices"
NOON = {"Date": "Thu, 01 Jan 2026 12:00:00 GMT"}
NOON_S = 1_767_268_800


@dataclass
class Clock:
    now_s: float = 100.0


@pytest.fixture
async def session() -> AsyncIterator[aiohttp.ClientSession]:
    async with forge_session() as made:
        yield made


@pytest.fixture
async def github(tmp_path: Path) -> AsyncIterator[FakeGitHub]:
    async with a_forge(FakeGitHubForApp, tmp_path / "github") as forge:
        await forge.add_repository(PATH)
        yield forge


def repository_at(forge: FakeForge, session: aiohttp.ClientSession, path: str = PATH) -> ForgeRepository:
    kind = GitHubApi if forge.kind is ForgeKind.GITHUB else GitLabApi
    return kind(session, Forge(kind=forge.kind, url=forge.url), ForgeCredentials(token=TOKEN)).repository(path)


def open_pulls(forge: FakeForge, count: int) -> list[Pull]:
    kept = forge.repositories[PATH]
    kept.pulls[:] = [Pull(number, f"b{number}", "a" * 40, kept.id) for number in range(1, count + 1)]
    return kept.pulls


def always(forge: FakeForge, **answer: Any) -> None:
    async def interfere(_: web.Request) -> web.Response:
        return web.Response(**answer)

    forge.interfere = interfere


async def error_of(work: Any) -> PistageError:
    with pytest.raises(PistageError) as caught:
        await work
    return caught.value


async def test_all_pages_are_read_with_conditional_requests(github: FakeGitHub, session: Any) -> None:
    repository = repository_at(github, session)
    for count in (100, 101, 250):  # the first page is unchanged when a second page appears
        open_pulls(github, count)
        assert [one.about.number for one in await repository.fetch_pull_requests()] == list(range(1, count + 1))
    github.requests.clear()
    assert len(await repository.fetch_pull_requests()) == 250
    assert {status for *_, status in github.requests} == {304}


async def test_list_that_shifts_between_pages_is_rejected(github: FakeGitHub, session: Any) -> None:
    pulls = open_pulls(github, 150)

    async def close_the_first(request: web.Request) -> None:
        if request.query["page"] == "2" and len(pulls) == 150:
            del pulls[0]

    github.interfere = close_the_first
    repository = repository_at(github, session)
    assert (await error_of(repository.fetch_pull_requests())).code is Code.UNAVAILABLE
    assert len(await repository.fetch_pull_requests()) == 149


async def test_refusal_of_the_proxy_is_named(session: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_proxy(monkeypatch) as proxy:
        proxy.refuses = True
        error = await error_of(ForgeHttp(session, "https://127.0.0.2:1").send("GET", "/user", "token"))
    assert error.message.endswith("the proxy answered 407") and "HTTPS_PROXY" in error.hint


async def test_too_many_pull_requests_are_refused(github: FakeGitHub, session: Any) -> None:
    open_pulls(github, limits.PULL_REQUESTS_MAX + 1)
    assert (await error_of(repository_at(github, session).fetch_pull_requests())).code is Code.TOO_LARGE


@pytest.mark.parametrize(
    ("status", "headers", "text", "wait_s"),
    [
        (403, {"X-RateLimit-Remaining": "0", "X-RateLimit-Reset": str(NOON_S + 900)} | NOON, "", 900),
        (429, {"RateLimit-Remaining": "0", "RateLimit-Reset": str(NOON_S + 20)} | NOON, "", 20),
        (403, {"Retry-After": "7", "X-RateLimit-Remaining": "4000"}, "", 7),
        (403, {}, '{"message": "You have exceeded a secondary rate limit."}', 60),
        (429, {"Retry-After": "soon"}, "", 60),
        (429, {"Retry-After": "999999"}, "", 3600),
    ],
)
async def test_no_request_is_sent_while_a_rate_limit_lasts(
    github: FakeGitHub, session: Any, *, status: int, headers: dict[str, str], text: str, wait_s: float
) -> None:
    clock = Clock()
    api = ForgeHttp(session, f"{github.url}/api/v3", monotonic_s=lambda: clock.now_s)
    always(github, status=status, headers=headers, text=text)
    for left_s in (wait_s, wait_s - 1):
        error = await error_of(api.fetch(ForgeItem, "/user", TOKEN))
        assert isinstance(error, RateLimitedError)
        assert error.wait_s == left_s
        github.interfere = None
        clock.now_s += 1
    assert len(github.requests) == 1
    clock.now_s += wait_s
    assert (await api.fetch(ForgeItem, "/user", TOKEN)).id == 1


async def test_no_request_is_sent_after_the_rate_limit_reaches_zero(github: FakeGitHub, session: Any) -> None:
    api = ForgeHttp(session, f"{github.url}/api/v3", monotonic_s=lambda: 1.0)
    always(github, text='{"id": 1}', headers={"X-RateLimit-Remaining": "0", "X-RateLimit-Reset": str(NOON_S)} | NOON)
    await api.fetch(ForgeItem, "/user", TOKEN)
    assert isinstance(await error_of(api.fetch(ForgeItem, "/user", TOKEN)), RateLimitedError)
    assert len(github.requests) == 1


@pytest.mark.parametrize(
    ("status", "code"),
    [(401, "conflict"), (403, "conflict"), (404, "not_found"), (409, "unavailable"), (502, "unavailable")],
)
async def test_error_response_maps_to_a_code_and_masks_the_token(
    github: FakeGitHub, session: Any, status: int, code: str
) -> None:
    always(github, status=status, text=refusal(status, f"{TOKEN} is\nunknown").text)
    error = await error_of(repository_at(github, session).fetch_access())
    assert (error.code, error.message.endswith("/repos/shop/prices: *** is unknown")) == (code, True)
    assert not isinstance(error, RateLimitedError)


async def test_a_redirect_is_not_followed(github: FakeGitHub, session: Any, tmp_path: Path) -> None:
    async with a_forge(FakeGitHub, tmp_path / "other") as other:
        always(github, status=301, headers={"Location": f"{other.url}/api/v3/user"})
        error = await error_of(repository_at(github, session).fetch_access())
        assert ("redirects are not followed" in str(error), other.requests) == (True, [])


@pytest.mark.parametrize(
    ("location", "is_followed"),
    [
        ("/api/v3/repos/shop/store/branches/main", True),
        ("{here}/api/v3/repos/shop/store/branches/main", True),
        ("{other}/api/v3/repos/shop/store/branches/main", False),
        ("{here}/api/v3/repos/shop/store/branches/trunk", False),
        ("{here}/login", False),
        ("http://[", False),
    ],
)
async def test_a_redirect_can_change_only_the_repository_on_the_same_server(
    github: FakeGitHub, session: Any, tmp_path: Path, location: str, is_followed: bool
) -> None:
    async def redirect(request: web.Request) -> web.Response:
        if PATH not in request.path:
            return web.json_response({"protected": True})
        return web.Response(status=301, headers={"Location": location.format(here=github.url, other=other.url)})

    async with a_forge(FakeGitHub, tmp_path / "other") as other:
        github.interfere = redirect
        (found,) = await asyncio.gather(repository_at(github, session).fetch_protection("main"), return_exceptions=True)
        assert found is True if is_followed else "answered 301" in str(found)
        assert (len(github.requests), other.requests) == (1 + is_followed, [])


async def test_oversized_response_is_rejected(
    github: FakeGitHub, session: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "_ANSWER_BYTES_MAX", 1000)
    always(github, text=" " * 1001)
    assert (await error_of(repository_at(github, session).fetch_access())).code is Code.TOO_LARGE


async def test_malformed_responses_raise_only_pistage_errors(github: FakeGitHub, session: Any) -> None:
    rng = random.Random(5)
    pieces = ["[", "]", "{", "}", '"id"', '"message"', ":", ",", "1", "null", '"\\ud800"', "<html>", "[" * 5000]
    values = ["", "0", "-1", "9" * 30, "x", "Thu, 01 Jan 99999999999 12:00:00 GMT", 'rel="next"']
    names = ["Retry-After", "X-RateLimit-Remaining", "X-RateLimit-Reset", "Date", "X-Total-Count", "Link", "ETag"]
    codes = set()
    for _ in range(150):
        text, headers = "".join(rng.choices(pieces, k=rng.randrange(5))), {one: rng.choice(values) for one in names}
        always(github, status=rng.choice([200, 200, 304, 403, 429, 500]), text=text, headers=headers)
        try:
            assert await repository_at(github, session).fetch_pull_requests() == []
        except PistageError as error:
            codes.add(error.code)
    assert codes == {Code.UNAVAILABLE, Code.CONFLICT}


async def test_hung_provider_times_out_without_blocking_others(
    github: FakeGitHub, session: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held, released = [], asyncio.Event()

    async def hang(request: web.Request) -> None:
        held.append(request)
        await released.wait()

    async with a_forge(FakeGitHub, tmp_path / "slow") as slow, asyncio.TaskGroup() as group:
        await slow.add_repository(PATH)
        slow.interfere, repository = hang, repository_at(slow, session)
        for _ in range(3 * REQUESTS_AT_ONCE):
            group.create_task(repository.fetch_access())
        await until(lambda: len(held) >= REQUESTS_AT_ONCE)
        assert (await repository_at(github, session).fetch_access()).may_post
        monkeypatch.setattr(http, "_ANSWER_S", 0.01)
        assert "no answer within" in (await error_of(repository.fetch_access())).message
        assert len(held) == REQUESTS_AT_ONCE
        released.set()


async def test_provider_with_a_private_ca_needs_that_ca_certificate(session: Any, tmp_path: Path) -> None:
    authority = certified(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "certificate")
    async with a_forge(FakeGitHub, tmp_path / "github", ssl=tls) as forge:
        error = await error_of(ForgeHttp(session, f"{forge.url}/api/v3").fetch(ForgeItem, "/user", TOKEN))
        assert "--ca-file" in str(error)
        trusting = ForgeHttp(session, f"{forge.url}/api/v3", authority.read_text())
        assert (await trusting.fetch(ForgeItem, "/user", TOKEN)).id == 1


def test_api_url_is_derived_for_each_github_edition() -> None:
    pages = ("https://github.com", "https://shop.ghe.com", "https://git.example.org")
    expected = ["https://api.github.com", "https://api.shop.ghe.com", "https://git.example.org/api/v3"]
    assert [api_url_of(one) for one in pages] == expected


async def test_github_app_git_token_is_read_only_for_one_repository(
    github: FakeGitHub, session: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    forge = Forge(kind=ForgeKind.GITHUB, url=github.url, app_id=APP_ID)
    repository = GitHubApi(session, forge, ForgeCredentials(app_key=github.body["app_key"])).repository(PATH)
    ((user, token),) = set(await asyncio.gather(*(repository.fetch_git_login() for _ in range(3))))
    assert (user, github.issued) == (
        "x-access-token",
        {token: {"repositories": ["prices"], "permissions": {"contents": "read"}}},
    )
    monkeypatch.setattr(github_app, "_KEPT_S", 0.0)
    assert (await repository.fetch_git_login())[1] != token


async def test_rate_limit_applies_per_github_app_installation(github: FakeGitHub, session: Any) -> None:
    async def interfere(request: web.Request) -> web.Response | None:
        is_spent = request.path.startswith("/api/v3/repos/shop/") and request.path.endswith("/pulls")
        return refusal(403, "API rate limit exceeded", **{"Retry-After": "3000"}) if is_spent else None

    for path in ("shop/other", "data/loads"):
        await github.add_repository(path)
    github.interfere, forge = interfere, Forge(kind=ForgeKind.GITHUB, url=github.url, app_id=APP_ID)
    api = GitHubApi(session, forge, ForgeCredentials(app_key=github.body["app_key"]))
    assert isinstance(await error_of(api.repository(PATH).fetch_pull_requests()), RateLimitedError)
    assert isinstance(await error_of(api.repository("shop/other").fetch_hooks()), RateLimitedError)
    assert await api.repository("data/loads").fetch_pull_requests() == []
    assert (await api.repository(PATH).fetch_git_login())[1] in github.issued


async def test_gitlab_status_in_a_subgroup_includes_its_ref(session: Any, tmp_path: Path) -> None:
    async with a_forge(FakeGitLab, tmp_path) as gitlab:
        await gitlab.add_repository(path := "shop/web/prices")
        repository, commit = repository_at(gitlab, session, path), await gitlab.push(path, {"a": "1"})
        await gitlab.open_pull_request(path, "topic")
        await gitlab.open_pull_request(path, "main", is_fork=True)
        for ref in ("refs/heads/main", "refs/tags/v1", "refs/pull/1", "refs/pull/2"):
            status = CommitStatus(commit=commit, context="c", state=StatusState.SUCCESS, description="d", ref=ref)
            await repository.post_status(status)
        refs = [one["ref"] for one in gitlab.repositories[path].statuses[commit]]
        assert refs == ["main", "v1", "topic", "refs/merge-requests/2/head"]
        gitlab.has_merge_requests = False
        assert await repository.fetch_pull_requests() == []


async def test_gitlab_test_delivery_limit_does_not_pause_other_requests(session: Any, tmp_path: Path) -> None:
    async with a_forge(FakeGitLab, tmp_path) as gitlab:
        await gitlab.add_repository(PATH)
        repository = repository_at(gitlab, session)
        always(gitlab, status=429)
        assert isinstance(await error_of(repository.send_test("1")), RateLimitedError)
        gitlab.interfere = None
        assert (await repository.fetch_access()).may_post


async def test_comments_use_only_part_of_the_rate_limit(session: aiohttp.ClientSession, github: FakeGitHub) -> None:
    repository = repository_at(github, session)
    for _ in range(30):
        await repository.post_comment(1, "text")
    with pytest.raises(RateLimitedError, match="at most 30 comments in 60 s"):
        await repository.post_comment(1, "text")
    assert len(await repository.fetch_own_comments(1)) == 30
    await repository.post_status(CommitStatus(commit="c", context="a", state=StatusState.SUCCESS, description=""))


async def test_writes_are_allowed_again_after_each_period(session: aiohttp.ClientSession) -> None:
    clock, waits = Clock(), []
    client = ForgeHttp(session, "http://127.0.0.1", monotonic_s=lambda: clock.now_s)
    for _ in range(7):
        try:
            client.count_write({10: 2, 100: 3})
        except RateLimitedError as limited:
            waits.append(limited.wait_s)
            clock.now_s += limited.wait_s
    assert waits == [10, 90]


async def test_hanging_requests_delay_none_of_another_priority(github: FakeGitHub, session: Any) -> None:
    held, released, repository = [], asyncio.Event(), repository_at(github, session)

    async def hang(request: web.Request) -> None:
        if request.path.endswith("/pulls"):
            held.append(request)
            await released.wait()

    github.interfere = hang
    async with asyncio.TaskGroup() as group:
        for count, priority in enumerate(reversed(RequestPriority), 1):
            with Requester(priority).acting():
                async with asyncio.timeout(1):
                    await repository.fetch_access()
                for _ in range(REQUESTS_AT_ONCE + 1):
                    group.create_task(repository.fetch_pull_requests())
            await until(lambda count=count: len(held) == count * REQUESTS_AT_ONCE)
        released.set()


@pytest.mark.parametrize("kind", [FakeGitHub, FakeGitLab])
async def test_each_priority_leaves_requests_to_the_higher_ones(
    session: Any, tmp_path: Path, kind: type[FakeForge]
) -> None:
    async with a_forge(kind, tmp_path) as forge:
        await forge.add_repository(PATH)
        repository, left = repository_at(forge, session), []
        forge.quota = Quota(100, used=[80])
        for priority in reversed(RequestPriority):
            with Requester(priority).acting(), pytest.raises(RateLimitedError):
                while True:
                    await repository.fetch_access()
            left.append(forge.quota.remaining)
        assert left == [10, 5, 2, 0]


@pytest.mark.parametrize(("kind", "is_paced"), [(FakeGitHub, False), (FakeGitLab, True)])
async def test_unchanged_lists_take_from_the_share_of_polls_except_on_github(
    session: Any, tmp_path: Path, kind: type[FakeForge], is_paced: bool
) -> None:
    async with a_forge(kind, tmp_path) as forge:
        await forge.add_repository(PATH)
        repository, forge.quota = repository_at(forge, session), Quota(100, period_s=10)
        began_s = time.monotonic()
        with Requester(RequestPriority.POLL).acting():
            for _ in range(12):
                async with repository.queue.polling():
                    await repository.fetch_pull_requests()
        assert (time.monotonic() - began_s > 1) is is_paced
