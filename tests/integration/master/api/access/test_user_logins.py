"""User logins over HTTP: with a password, with an invitation link, and from a terminal with a code that is confirmed in
a browser.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import UserKind
from pistage.core.commands import versions
from pistage.master.access import passwords
from pistage.master.access.login_throttle import FREE_TRIES
from tests.support.master.api.browsers import SESSION, a_browser, log_in
from tests.support.master.audit import rows_of, said, until_refusals
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.passwords import PASSWORD, a_person, an_invitation
from tests.support.master.three_masters import three_masters
from tests.support.master.users import UserApi, a_project, a_token, a_user, propose
from tests.support.waiting import until

DEVICE = "/api/v1/device-logins"
ADA = {"user": "ada", "password": PASSWORD}
NEW = "another good password"


@pytest.fixture(autouse=True)
def _refused_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOGIN_REFUSAL_S", 0.0)


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path) as made:
        await a_person(made, "ada", default="editor")
        yield made


@pytest.fixture
async def browser(api: Api) -> AsyncIterator[Api]:
    async with a_browser(api.url) as made:
        yield made


async def status_of(client: Api, method: str, path: str, **body: Any) -> int:
    return (await client.call(method, path, json=body or None))[0]


async def who_has(api: Api, made: dict[str, Any]) -> dict[str, Any]:
    status, who = await UserApi(api, made["id"], made["token"]).call("GET", SESSION)
    assert status == 200, who
    return dict(who)


def stop_the_clock(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeze the login throttle's clock, so that a delay after wrong passwords lasts until the end of the test."""
    monkeypatch.setattr(api.master.context.passwords, "_now_s", lambda: 0.0)


async def test_password_login_grants_the_users_roles(browser: Api) -> None:
    async with browser.session.post(browser.url + SESSION, json=ADA | {"user": " Ada "}) as answer:
        assert "; HttpOnly; Max-Age=604800; Path=/; SameSite=Lax" in answer.headers["Set-Cookie"]
        assert (answer.headers["Cache-Control"], (await answer.json())["owner"]) == ("no-store", "ada")
    assert (await browser.submit())["owner"] == "ada"
    assert await status_of(browser, "GET", "/api/v1/cluster/snapshot") == 403


async def test_failed_logins_are_indistinguishable(api: Api, browser: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    await a_user(api, "invited")
    await a_user(api, "robot", kind=UserKind.SERVICE)
    await a_user(api, "remote", kind=UserKind.SSO)
    checked, check = [], passwords.verify_password
    monkeypatch.setattr(passwords, "verify_password", lambda *given: checked.append(given) or check(*given))
    changes = api.master.context.directory.changes
    answers = [
        await browser.call("POST", path, json={"user": name, "password": "not the password"})
        for name in ("ada", "nobody", "invited", "robot", "remote", "cluster", "\x00\n")
        for path in (SESSION, f"{SESSION}/token")
    ]
    assert answers == [(401, answers[0][1])] * len(checked)
    assert answers[0][1]["detail"] == "the name or the password is wrong"
    assert (api.master.context.directory.changes, len(browser.session.cookie_jar)) == (changes, 0)


async def test_wrong_passwords_are_throttled_per_name_and_address(
    api: Api, browser: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_the_clock(api, monkeypatch)
    await a_person(api, "bob")
    slowed = []
    for name in ("ada", "nobody"):
        for _ in range(FREE_TRIES):
            assert await status_of(browser, "POST", SESSION, user=name, password="wrong") == 401
        for path in (SESSION, f"{SESSION}/token"):
            forged = {"X-Forwarded-For": "192.0.2.7"}  # as from a proxy, but none is trusted
            slowed.append(await browser.call("POST", path, json={"user": name, "password": PASSWORD}, headers=forged))
    assert slowed == [(403, slowed[0][1])] * 4
    assert slowed[0][1]["hint"] == "try again in 1 s"
    await log_in(browser, user="bob", password=PASSWORD)
    async with a_browser(api.url, address="127.0.0.2") as elsewhere:
        await log_in(elsewhere, **ADA)


async def test_login_fails_if_the_password_changes_during_the_check(
    api: Api, browser: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    work = api.master.context.passwords
    check = work.check

    async def check_and_replace(*given: Any) -> bool:
        await propose(api, c.SetPassword(user="ada", password=passwords.hash_of(NEW)))
        return await check(*given)

    monkeypatch.setattr(work, "check", check_and_replace)
    assert await status_of(browser, "POST", SESSION, **ADA) == 401
    assert await status_of(browser, "GET", SESSION) == 401


async def test_login_requires_exactly_one_credential_and_same_origin(browser: Api) -> None:
    for body in ({"user": "ada"}, ADA | {"token": TOKEN}, ADA | {"code": "x"}, {"password": PASSWORD}):
        for path in (SESSION, f"{SESSION}/token"):
            assert await status_of(browser, "POST", path, **body) == 422
    assert await status_of(browser, "POST", f"{SESSION}/token", **ADA, invitation="x") == 422
    for path in (SESSION, f"{SESSION}/token", DEVICE):
        assert (await browser.call("POST", path, json=ADA, headers={"Origin": "http://127.0.0.1:1"}))[0] == 403


async def test_api_token_cannot_be_used_to_obtain_a_login(api: Api, browser: Api) -> None:
    _, asked = await browser.call("POST", DEVICE)
    for ada in (await a_token(api, "ada"), await a_token(api, "ada", project="default", role="viewer")):
        status, refused = await browser.call("POST", SESSION, json={"token": ada.token})
        assert (status, refused["detail"]) == (401, "an API token cannot be used to log in a browser")
        plain = {"url": f"{api.url}/runs", "expires_at": None}
        assert await ada.call("POST", f"{SESSION}/links", json={"path": "/runs"}) == (200, plain)
        assert await status_of(ada, "PUT", f"{SESSION}/password", current=PASSWORD, password=NEW) == 403
        assert await status_of(ada, "POST", f"{DEVICE}/{asked['code']}/confirm") == 403


async def test_revoked_cluster_token_and_its_links_cannot_log_in(api: Api, browser: Api) -> None:
    _, link = await api.call("POST", f"{SESSION}/links")
    await propose(api, c.RevokeClusterToken(digest=api.master.context.gate.cluster_token_digest))
    for shown in ({"token": TOKEN}, {"code": link["url"].partition("#")[2]}):
        status, refused = await browser.call("POST", SESSION, json=shown)
        assert (status, refused["detail"]) == (401, "the cluster token was retired")
    assert (await browser.call("GET", f"{SESSION}/options"))[1]["takes_cluster_token"] is False


async def test_login_options_are_public(tmp_path: Path) -> None:
    nothing = {"takes_passwords": False, "sso": None, "public_projects": []}
    async with a_master(tmp_path / "open", token=None) as api:
        shown = nothing | {"needs_login": False, "takes_cluster_token": False}
        assert await api.call("GET", f"{SESSION}/options") == (200, shown)
        assert await status_of(api, "POST", DEVICE) == 409
    async with a_master(tmp_path / "closed") as api, a_browser(api.url) as browser:
        await a_user(api, "robot", kind=UserKind.SERVICE)
        shown = nothing | {"needs_login": True, "takes_cluster_token": True}
        assert await browser.call("GET", f"{SESSION}/options") == (200, shown)
        await a_user(api, "ada")
        await a_project(api, "open", is_public=True)
        await a_project(api, "closed")
        shown |= {"takes_passwords": True, "public_projects": ["open"]}
        assert await browser.call("GET", f"{SESSION}/options") == (200, shown)


async def test_invitation_resets_the_password_and_ends_earlier_sessions(api: Api, browser: Api) -> None:
    async with a_browser(api.url) as before:
        await log_in(before, **ADA)
        unused = await an_invitation(api, "ada")
        assert (await log_in(browser, code=await an_invitation(api, "ada")))["is_invited"]
        assert (await browser.call("GET", SESSION))[1]["is_invited"]
        assert await status_of(browser, "PUT", f"{SESSION}/password", password="short") == 422
        assert await status_of(browser, "PUT", f"{SESSION}/password", password=NEW) == 204
        assert "is_invited" not in (await browser.call("GET", SESSION))[1]
        assert await status_of(browser, "PUT", f"{SESSION}/password", password=PASSWORD) == 422
        assert await status_of(before, "GET", SESSION) == 401
        assert await status_of(before, "POST", SESSION, code=unused) == 401
        assert await status_of(before, "POST", SESSION, **ADA) == 401
        await log_in(before, user="ada", password=NEW)


async def test_password_change_throttles_wrong_current_passwords(
    api: Api, browser: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_the_clock(api, monkeypatch)
    await log_in(browser, **ADA)
    assert await status_of(browser, "PUT", f"{SESSION}/password", current=PASSWORD, password=NEW) == 204
    old = {"current": PASSWORD, "password": PASSWORD}
    told = [(await browser.call("PUT", f"{SESSION}/password", json=old))[1]["detail"] for _ in range(FREE_TRIES + 1)]
    assert set(told[:-1]) == {"the current password is wrong"}
    assert told[-1].startswith("too many wrong passwords")
    assert await status_of(browser, "GET", SESSION) == 200


async def test_terminal_login_returns_a_token_for_the_requested_project(api: Api, browser: Api) -> None:
    await a_project(api, "closed")
    await a_person(api, "root", is_operator=True)
    for project, is_operator in ((None, True), ("closed", False)):
        status, made = await browser.call("POST", f"{SESSION}/token", json=ADA | {"user": "root", "project": project})
        who = await who_has(api, made)
        assert (status, who["owner"], who["is_operator"], made["project"]) == (201, "root", is_operator, project)
    for project in ("closed", "absent"):
        status, refused = await browser.call("POST", f"{SESSION}/token", json=ADA | {"project": project})
        assert (status, refused["detail"]) == (404, f"ada has no project {project!r}")
    assert not browser.session.cookie_jar


async def test_terminal_login_consumes_an_invitation_only_on_success(api: Api, browser: Api) -> None:
    right = {"invitation": await an_invitation(api, "ada"), "password": NEW}
    assert await status_of(browser, "POST", f"{SESSION}/token", **right | {"password": "short"}) == 422
    assert await status_of(browser, "POST", f"{SESSION}/token", **right, project="absent") == 404
    answers = await asyncio.gather(*(browser.call("POST", f"{SESSION}/token", json=right) for _ in range(3)))
    assert sorted(status for status, _ in answers) == [201, 401, 401]
    await log_in(browser, user="ada", password=NEW)
    code = (await api.call("POST", f"{SESSION}/links"))[1]["url"].partition("#")[2]
    assert await status_of(browser, "POST", f"{SESSION}/token", invitation=code, password=NEW) == 422
    assert "is_invited" not in await log_in(browser, code=code)


async def test_confirmed_code_gives_a_token_to_the_requesting_terminal(api: Api, browser: Api) -> None:
    async with a_browser(api.url, address="127.0.0.2") as terminal:
        _, asked = await terminal.call("POST", DEVICE, json={"project": "default"})
        page, secret = f"{DEVICE}/{asked['code'].lower()}", {"secret": asked["secret"]}
        assert await status_of(browser, "POST", f"{page}/confirm") == 401
        await log_in(browser, token=TOKEN)
        assert await status_of(browser, "POST", f"{page}/confirm") == 403
        await log_in(browser, **ADA)
        _, shown = await browser.call("GET", page)
        assert (shown["address"], shown["is_same_address"], shown["project"]) == ("127.0.0.2", False, "default")
        assert (await browser.call("POST", f"{page}/confirm", headers={"Origin": "http://127.0.0.1:1"}))[0] == 403
        assert await status_of(terminal, "POST", f"{DEVICE}/token", **secret) == 204
        confirmed = await asyncio.gather(*(status_of(browser, "POST", f"{page}/confirm") for _ in range(3)))
        assert sorted(confirmed) == [204, 404, 404]
        assert await status_of(terminal, "POST", f"{DEVICE}/token", secret=asked["code"]) == 404
        status, made = await terminal.call("POST", f"{DEVICE}/token", json=secret)
        assert (status, (await who_has(api, made))["owner"], made["project"]) == (200, "ada", "default")
        # In case the response was lost.
        assert await terminal.call("POST", f"{DEVICE}/token", json=secret) == (200, made)


async def test_code_stays_valid_after_a_failed_confirmation(api: Api, browser: Api) -> None:
    await a_project(api, "closed")
    await a_person(api, "bob", closed="viewer")
    _, asked = await browser.call("POST", DEVICE, json={"project": "closed"})
    for name, status in (("ada", 404), ("bob", 204)):
        await log_in(browser, user=name, password=PASSWORD)
        assert await status_of(browser, "POST", f"{DEVICE}/{asked['code']}/confirm") == status


async def test_audit_log_records_logins_without_passwords(api: Api, browser: Api) -> None:
    await log_in(browser, **ADA)
    await log_in(browser, code=await an_invitation(api, "ada"))
    invited = {"invitation": await an_invitation(api, "ada"), "password": PASSWORD}
    for shown in (ADA, invited):
        assert await status_of(browser, "POST", f"{SESSION}/token", **shown) == 201
    _, asked = await browser.call("POST", DEVICE)
    assert await status_of(browser, "POST", f"{DEVICE}/token", secret=asked["secret"]) == 204
    done = await rows_of(api, outcome="done")
    assert [said(row, "user", "action") for row in done] == [("ada", "login")] * 4
    for name in ("Ada", PASSWORD):
        assert await status_of(browser, "POST", SESSION, user=name, password=NEW) == 401
    refused = await until_refusals(api, 2, action="login")
    assert {row["user"] or None for row in refused} == {"ada", None}
    assert not any(secret in str(done + refused) for secret in (PASSWORD, NEW, "argon2", invited["invitation"]))


async def test_logins_survive_failover_but_terminal_codes_do_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with three_masters(tmp_path) as masters:
        await until(lambda: all(one.context.replica.command_version == versions.NEWEST for one in masters.up.values()))
        leader = await masters.leader()
        leader.master = masters.up[leader.url]
        await a_person(leader, "ada", default="editor")
        stop_the_clock(leader, monkeypatch)
        first, second = (url for url in masters.urls if url != leader.url)
        async with a_browser(first, address="127.0.0.2") as stranger, a_browser(second, address="127.0.0.3") as browser:
            statuses = [await status_of(stranger, "POST", SESSION, user="ada", password="x") for _ in range(6)]
            assert statuses == [401] * FREE_TRIES + [403]
            await log_in(browser, **ADA)
            _, asked = await stranger.call("POST", DEVICE)
            assert (await browser.call("GET", f"{DEVICE}/{asked['code']}"))[1]["address"] == "127.0.0.2"
            await masters.stop(leader.url)
            await masters.leader(other_than=leader.url)
            status, ended = await stranger.call("POST", f"{DEVICE}/token", json={"secret": asked["secret"]})
            assert (status, ended["hint"]) == (404, "run `pistage login` again")
            await log_in(browser, **ADA)
