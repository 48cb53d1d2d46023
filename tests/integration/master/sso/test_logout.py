"""Tests that a logout ends the session at the identity provider, and that the next login needs credentials."""

from pathlib import Path

import jwt
from yarl import URL

from pistage.core import limits
from pistage.master.sso import logout
from pistage.master.sso import provider as requests
from tests.support.master.api.browsers import SESSION, a_browser
from tests.support.master.api.browsers import log_in as log_in_locally
from tests.support.master.fakes import TOKEN, Api
from tests.support.master.sso.fake_provider import CLIENT_ID, FakeProvider
from tests.support.master.sso.logins import GROUPS, callback_of, log_in, redirect_of
from tests.support.master.three_masters import three_masters


async def prompt_of(browser: Api) -> str | None:
    return URL(await redirect_of(browser, f"{browser.url}/api/v1/sso/login")).query.get("prompt")


async def test_logout_leads_to_the_providers_logout_with_the_id_token(provider: FakeProvider, browser: Api) -> None:
    provider.metadata = {"end_session_endpoint": f"{provider.issuer}/logout?tenant=one"}
    for padding, has_hint in (("", True), ("x" * 4000, False)):  # a browser would drop a cookie of that size
        provider.claims = {"padding": padding}
        assert (await log_in(browser))[0] == 200
        status, ended = await browser.call("DELETE", SESSION)
        url = URL(ended["logout_url"])
        assert (status, url.path, url.query["tenant"], url.query["client_id"]) == (200, "/logout", "one", CLIENT_ID)
        assert ("id_token_hint" in url.query) == has_hint
        if has_hint:
            assert jwt.decode(url.query["id_token_hint"], options={"verify_signature": False})["sub"] == "1"
        assert (await browser.call("GET", SESSION))[0] == 401
        assert await prompt_of(browser) == "login"  # the browser may never have arrived there
    await log_in_locally(browser, token=TOKEN)
    assert (await browser.call("DELETE", SESSION))[0] == 204


async def test_without_a_usable_logout_endpoint_logins_are_forced_until_one_succeeds(
    provider: FakeProvider, browser: Api
) -> None:
    for endpoint in (None, "javascript:alert(1)", "http://login.example.org/logout"):
        provider.metadata = {"end_session_endpoint": endpoint}
        assert (await log_in(browser))[0] == 200
        assert await prompt_of(browser) is None
        assert (await browser.call("DELETE", SESSION))[0] == 204
        assert [await prompt_of(browser), await prompt_of(browser)] == ["login", "login"]


async def test_logout_works_while_the_provider_is_down(provider: FakeProvider, browser: Api, monkeypatch) -> None:
    assert (await log_in(browser))[0] == 200
    await provider.stop()
    monkeypatch.setattr(requests, "_KEPT_S", 0.0)
    assert (await browser.call("DELETE", SESSION))[0] == 204
    assert (await browser.call("GET", SESSION))[0] == 401
    await provider.start()
    assert await prompt_of(browser) == "login"


async def test_follower_forwards_every_cookie_of_a_login_and_a_logout(provider: FakeProvider, tmp_path: Path) -> None:
    provider.metadata = {"end_session_endpoint": f"{provider.issuer}/logout"}
    settings = {"public_url": "http://ci.example.org", "sso": provider.settings(groups=GROUPS), "election_timeout": 3.0}
    async with three_masters(tmp_path, **settings) as masters:
        leader = await masters.leader()
        async with a_browser(next(url for url in masters.urls if url != leader.url)) as browser:
            await redirect_of(browser, browser.url + await callback_of(browser, "/&moved=1"))
            assert "id_token_hint" in (await browser.call("DELETE", SESSION))[1]["logout_url"]
            assert "prompt=login" in await redirect_of(browser, f"{browser.url}/api/v1/sso/login?moved=1")


async def test_largest_login_response_fits_the_default_header_buffer_of_nginx(browser: Api) -> None:
    callback = await callback_of(browser, "/" + "x" * (limits.LOGIN_TARGET_CHARS_MAX - 1))
    async with browser.session.get(browser.url + callback, allow_redirects=False) as answer:
        (token,) = (one.value for one in answer.cookies.values() if one.key.startswith("sso_id_"))
        size = sum(len(name + b": " + value + b"\r\n") for name, value in answer.raw_headers)
    spare = 300  # for the status line, a longer public_url, and the headers of a follower
    assert size - len(token) + logout._TOKEN_CHARS_MAX + spare <= 4096
