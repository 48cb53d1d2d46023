"""Tests of browser sessions for the web console: login, cookies, CSRF protection, expiry and logout.

A user logs in with the cluster token (the cluster's shared credential) or with a single-use login link.
"""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage.core import limits
from pistage.core.commands import RefreshLogins, versions
from tests.support.cases import each
from tests.support.master.api.browsers import SESSION, a_browser, log_in
from tests.support.master.fakes import HELLO_YAML, TOKEN, Api, a_master
from tests.support.master.three_masters import Masters, three_masters
from tests.support.waiting import until


async def a_link(api: Api, path: str = "") -> tuple[str, str]:
    """Create a login link, and return its code and the page that it opens."""
    status, link = await api.call("POST", f"{SESSION}/links", json={"path": path})
    assert status == 201, link
    found = re.fullmatch(rf"{api.url}/login#([\w-]{{43}})(.*)", link["url"])
    assert found, link
    return found[1], found[2]


@asynccontextmanager
async def a_group(directory: Path) -> AsyncIterator[tuple[Masters, Api, list[Api]]]:
    """Start three masters and wait until they have exchanged versions. Yield the masters, the leader and the
    followers.
    """
    async with three_masters(directory) as masters:
        await until(lambda: all(one.context.replica.command_version > versions.FIRST for one in masters.up.values()))
        leader = await masters.leader()
        yield masters, leader, [Api(masters.session, url) for url in masters.urls if url != leader.url]


def note_logins(api: Api, monkeypatch: pytest.MonkeyPatch) -> list[type[Any]]:
    """Return a list that collects the type of each login command proposed from this point on.

    The master's other commands are ignored.
    """
    replica = api.master.context.replica  # type: ignore[attr-defined]
    proposed, propose = [], replica.propose

    async def note(command: Any) -> Any:
        if type(command).__module__ == RefreshLogins.__module__:
            proposed.append(type(command))
        return await propose(command)

    monkeypatch.setattr(replica, "propose", note)
    return proposed


@pytest.fixture(autouse=True)
def _refused_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOGIN_REFUSAL_S", 0.0)


async def test_browser_session_has_the_rights_of_the_cluster_token(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        assert (await browser.call("GET", SESSION))[0] == 401
        async with browser.session.post(browser.url + SESSION, json={"token": f" {TOKEN}\n"}) as answer:
            (cookie,) = answer.headers.getall("Set-Cookie")
            session = await answer.json()
        assert re.fullmatch(r"pistage_session_\w+=[\w-]{43}; HttpOnly; Max-Age=604800; Path=/; SameSite=Lax", cookie)
        assert (session["owner"], session["needs_login"]) == ("cluster", True)
        assert (await browser.call("GET", SESSION))[1].items() >= (session | {"is_operator": True}).items()
        run = await browser.submit()
        assert run["owner"] == "cluster"
        assert (await browser.call("POST", f"/api/v1/runs/{run['id']}/cancel"))[0] == 202
        assert (await browser.call("DELETE", SESSION)) == (204, "")
        status, ended = await browser.call("GET", SESSION)
        assert (status, ended["code"]) == (401, "unauthenticated")


async def test_the_cookie_is_secure_behind_a_proxy_with_tls(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        passed_on = {"X-Forwarded-Proto": "https", "X-Forwarded-Host": "ci.example"}
        async with api.session.post(api.url + SESSION, json={"token": TOKEN}, headers=passed_on) as answer:
            assert "; Secure" in answer.headers["Set-Cookie"]
        _, link = await api.call("POST", f"{SESSION}/links", headers=passed_on)
        assert link["url"].startswith("https://ci.example/login#")


async def test_cookie_cannot_access_internal_routes_or_create_links(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        await log_in(browser, token=TOKEN)
        for method, path in (("GET", "/agent/v1/session"), ("GET", "/raft/v1/hello"), ("POST", "/raft/v1/logins")):
            assert (await browser.call(method, path))[0] == 401, path
        status, refused = await browser.call("POST", f"{SESSION}/links")
        assert (status, "requires a token, not a browser session" in refused["detail"]) == (403, True)


async def test_wrong_token_is_rejected_despite_a_valid_cookie(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        await log_in(browser, token=TOKEN)
        assert (await browser.call("GET", SESSION, headers={"Authorization": "Bearer wrong"}))[0] == 401


async def test_cross_origin_write_with_a_cookie_is_rejected(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        await log_in(browser, token=TOKEN)
        foreign = {"Origin": "http://127.0.0.1:1"}
        for method, path in (("POST", "/api/v1/runs"), ("POST", SESSION), ("DELETE", SESSION)):
            status, refused = await browser.call(method, path, data=HELLO_YAML, headers=foreign)
            assert (status, "a page from http://127.0.0.1:1" in refused["detail"]) == (403, True)
        # Authenticated by token.
        assert (await api.call("POST", "/api/v1/runs", data=HELLO_YAML, headers=foreign))[0] == 201


async def test_tokenless_master_needs_no_login_but_rejects_cross_origin(tmp_path: Path) -> None:
    async with a_master(tmp_path, token=None) as api, a_browser(api.url) as browser:
        nobody = {"owner": "local", "expires_at": None, "needs_login": False}
        assert (await browser.call("GET", SESSION))[1].items() >= (nobody | {"is_operator": True}).items()
        assert await browser.call("POST", SESSION, json={"token": "any"}) == (200, nobody)
        _, link = await api.call("POST", f"{SESSION}/links", json={"path": "/runs/1"})
        assert link == {"url": f"{api.url}/runs/1", "expires_at": None}
        assert (await browser.submit())["owner"] == "local"
        await api.submit()  # a client that is not a browser
        foreign = {"Origin": "http://evil.example"}
        assert (await api.call("POST", "/api/v1/runs", data=HELLO_YAML, headers=foreign))[0] == 403
        rebound = {"Host": "evil.example", "Origin": "http://evil.example"}
        status, refused = await api.call("GET", "/api/v1/runs", headers=rebound)
        assert (status, "'evil.example'" in refused["detail"]) == (403, True)


async def test_login_link_works_only_once(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser, a_browser(api.url) as late:
        code, page = await a_link(api, "/runs/01ABC?view=graph")
        assert page == "/runs/01ABC?view=graph"
        assert (await log_in(browser, code=code))["owner"] == "cluster"
        for wrong in (code, "guessed", ""):
            status, refused = await late.call("POST", SESSION, json={"code": wrong})
            assert (status, "pistage open" in refused["hint"]) == (401, True)


@each("path", ["//evil.example", "/\\evil.example", "evil", "/a b", "/#x", "/ü", "/" + "x" * 1000])
async def test_login_link_cannot_redirect_to_another_host(api: Api, path: str) -> None:
    assert (await api.call("POST", f"{SESSION}/links", json={"path": path}))[0] == 422


@each("body", [{}, {"token": "a", "code": "b"}, {"token": 1}, {"password": "x"}, []])
async def test_malformed_login_is_rejected_with_a_hint(api: Api, body: object) -> None:
    async with a_browser(api.url) as browser:
        status, refused = await browser.call("POST", SESSION, json=body)
        assert (status, bool(refused["hint"])) == (422, True)
        assert (await browser.call("POST", SESSION, data=b" " * 20_000))[0] == 413


async def test_wrong_guesses_neither_write_state_nor_delay_other_logins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LOGIN_REFUSAL_S", 3600.0)
    async with a_master(tmp_path) as api, a_browser(api.url) as browser, asyncio.TaskGroup() as tasks:
        proposed = note_logins(api, monkeypatch)
        guesses = [tasks.create_task(browser.call("POST", SESSION, json={"code": f"{n}"})) for n in range(50)]
        guesses += [tasks.create_task(browser.call("POST", SESSION, json={"token": f"{n}"})) for n in range(50)]
        await log_in(browser, token=TOKEN)
        assert not any(guess.done() for guess in guesses)
        assert len(proposed) == 1
        for guess in guesses:
            guess.cancel()


async def test_idle_session_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        await log_in(browser, token=TOKEN)
        logins, replica = api.master.context.logins, api.master.context.replica  # type: ignore[attr-defined]
        start = now = logins._now_ms()
        monkeypatch.setattr(logins, "_now_ms", lambda: now)
        monkeypatch.setattr(replica, "now_ms", lambda: now)
        proposed = note_logins(api, monkeypatch)
        for hour in (11, 22, 33):  # each use is within 12 hours of the previous one
            now = start + hour * 3_600_000
            assert (await browser.call("GET", SESSION))[0] == 200
            proposed.clear()
            await logins.report()
            await browser.call("GET", SESSION)
            await logins.report()  # nothing to report: a use was just recorded
            assert proposed.count(RefreshLogins) == 1
        now = start + 46 * 3_600_000
        assert (await browser.call("GET", SESSION))[0] == 401
        await logins.report()
        async with replica.reader.single() as snapshot:
            assert await snapshot.value("SELECT COUNT(*) FROM login") == 0


async def test_event_stream_is_closed_on_logout(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        await log_in(browser, token=TOKEN)
        run = await api.submit()
        path = f"{api.url}/api/v1/runs/{run['id']}/events"
        async with browser.session.get(path, headers={"Accept": "text/event-stream"}) as events:
            assert (await events.content.readline()).startswith(b"id: ")
            await browser.call("DELETE", SESSION)
            async with asyncio.timeout(60):
                with pytest.raises(aiohttp.ClientPayloadError):
                    await events.read()


async def test_changing_the_cluster_token_invalidates_all_sessions(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        await log_in(browser, token=TOKEN)
        cookie = {"Cookie": "; ".join(f"{one.key}={one.value}" for one in browser.session.cookie_jar)}
    for token, status in ((TOKEN, 200), ("another-token-of-tests", 401)):
        async with a_master(tmp_path, token=token) as api, a_browser(api.url) as browser:
            assert (await browser.call("GET", SESSION, headers=cookie))[0] == status


async def test_login_is_unavailable_with_first_release_masters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "NEWEST", versions.FIRST)
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        for answer in (
            await browser.call("POST", SESSION, json={"token": TOKEN}),
            await api.call("POST", f"{SESSION}/links"),
        ):
            assert (answer[0], "every master has been upgraded" in answer[1]["detail"]) == (503, True)


async def test_session_works_on_every_master_and_survives_failover(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, leader, followers), a_browser(leader.url) as browser:

        async def ask(api: Api, method: str, path: str, **given: Any) -> int:
            own = {"Origin": api.url}
            return (await Api(browser.session, api.url).call(method, path, headers=own, **given))[0]

        code, _ = await a_link(followers[0])
        assert await ask(followers[0], "POST", SESSION, json={"code": code}) == 200
        for api in (*followers, leader):
            assert await ask(api, "GET", SESSION) == 200
            assert await ask(api, "POST", "/api/v1/runs", data=HELLO_YAML) == 201
        await masters.stop(leader.url)
        for api in followers:
            assert await ask(api, "POST", "/api/v1/runs", data=HELLO_YAML) == 201
        assert await ask(followers[0], "DELETE", SESSION) == 204
        while await ask(followers[1], "GET", SESSION) != 401:  # this follower learns of the logout a moment later
            pass


async def test_link_used_concurrently_on_several_masters_works_once(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, leader, _), aiohttp.ClientSession() as browser:
        for _ in range(10):
            code, _ = await a_link(leader)
            clicks = (Api(browser, url).call("POST", SESSION, json={"code": code}) for url in masters.urls)
            assert sorted(status for status, _ in await asyncio.gather(*clicks)) == [200, 401, 401]


async def test_a_follower_reports_the_use_of_sessions_to_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LOGIN_USE_KNOWN_MS", -60_000)  # every use counts
    async with a_group(tmp_path) as (masters, leader, followers), a_browser(followers[0].url) as browser:
        await log_in(browser, token=TOKEN)
        seen, told = masters.up[browser.url].context.logins, masters.up[leader.url].context.logins
        await browser.call("GET", SESSION)
        assert len(seen._used) == 1
        await seen.report()
        assert (len(seen._used), len(told._used)) == (0, 1)
