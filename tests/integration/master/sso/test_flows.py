"""The OIDC login flow for single sign-on, from the browser to a fake provider and back.

Also covers `public_url` and the SSO settings.
"""

import textwrap
from pathlib import Path

import pytest
from yarl import URL

from pistage.client import Client
from pistage.config.layers import load
from pistage.config.services import MasterConfig
from pistage.core.commands import LogIn, SyncSsoUser
from pistage.errors import PistageError
from pistage.master import service
from pistage.master.sso import flows
from tests.support.cases import each
from tests.support.master.api.browsers import SESSION, a_browser
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.sso.fake_provider import FakeProvider
from tests.support.master.sso.logins import GROUPS, callback_of, log_in, redirect_of
from tests.support.master.three_masters import three_masters
from tests.support.paths import ROOT

PUBLIC = "https://ci.example.org/ci"  # nothing is sent there


async def test_login_completes_only_once_in_the_browser_that_started_it(
    api: Api, provider: FakeProvider, browser: Api
) -> None:
    callback = URL(await callback_of(browser))
    async with a_browser(api.url) as other:
        assert (await other.call("GET", str(callback)))[0] == 401
        own = URL(await callback_of(other))
        assert (await other.call("GET", str(callback)))[0] == 401
        for state in ("", "ä.ö", "A" + callback.query["state"], own.query["state"]):
            status, refusal = await browser.call("GET", str(callback.update_query(state=state)))
            assert (status, "not started in this browser" in refusal["detail"]) == (401, True)
        assert not provider.asked["/token"]
        status, refusal = await browser.call("GET", str(callback.update_query(code=own.query["code"])))
        assert (status, "invalid_grant" in refusal["detail"]) == (401, True)  # rejected by PKCE
    assert (await browser.call("GET", str(callback.update_query(iss="https://elsewhere.example.org"))))[0] == 401
    unknown = {"session_state": "1", "scope": "openid", "authuser": "0"}  # to be ignored (RFC 6749, section 4.1.2)
    assert (await browser.call("GET", str(callback.update_query(iss=provider.issuer, **unknown))))[1]["owner"] == "ada"
    assert (await browser.call("GET", str(callback)))[0] == 401


def test_started_login_can_be_resumed_for_15_minutes_with_the_same_key() -> None:
    secret = flows.secret_for("")
    flow = flows.SsoFlows("key", lambda: 0).begin(secret, "/runs")
    assert flows.SsoFlows("key", lambda: 899_999).resume(secret, flow.state) == flow
    with pytest.raises(PistageError, match="took over 15 minutes"):
        flows.SsoFlows("key", lambda: 900_000).resume(secret, flow.state)
    with pytest.raises(PistageError, match="not started"):
        flows.SsoFlows("another", lambda: 0).resume(secret, flow.state)


async def test_each_tab_returns_to_its_own_page(api: Api, browser: Api) -> None:
    first, second = await callback_of(browser, "/runs/7%3Ftask=a%2526b%23l3"), await callback_of(browser, "")
    assert await redirect_of(browser, api.url + first) == f"{api.url}/runs/7?task=a%26b#l3"
    assert await redirect_of(browser, api.url + second) == f"{api.url}/"


@each(
    "page",
    ["runs", "//a.test", "https://a.test", "/\\a.test", "@a.test", "/../a", "/a/%2E./b", "/\ta", "/" + "ä" * 200],
)
async def test_next_parameter_must_be_a_local_path(browser: Api, page: str) -> None:
    status, refusal = await browser.call("GET", "/api/v1/sso/login", params={"next": page}, allow_redirects=False)
    assert (status, refusal["detail"][:5]) == (400, "next:")


async def test_login_error_page_escapes_the_providers_message(browser: Api) -> None:
    callback = URL(await callback_of(browser)).update_query(error="access_denied", error_description="<b>no</b>")
    status, page = await browser.call("GET", str(callback), headers={"Accept": "text/html"})
    assert status == 401
    assert "the provider rejected the login: access_denied: &lt;b&gt;no&lt;/b&gt;" in page
    assert 'href="../../../login"' in page


async def test_rejected_or_unfinished_login_creates_no_user_or_session(
    api: Api, provider: FakeProvider, browser: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica, proposed = api.master.context.replica, []
    propose = replica.propose
    monkeypatch.setattr(replica, "propose", lambda command: proposed.append(type(command)) or propose(command))
    await callback_of(browser)
    provider.user["groups"] = []
    assert (await log_in(browser))[0] == 403
    provider.behave()
    assert (await log_in(browser))[0] == 200
    assert [kind for kind in proposed if kind in {SyncSsoUser, LogIn}] == [SyncSsoUser, LogIn]


async def test_login_can_start_and_finish_on_different_masters(provider: FakeProvider, tmp_path: Path) -> None:
    settings = {"public_url": "http://127.0.0.1", "sso": provider.settings(groups=GROUPS)}
    async with three_masters(tmp_path, **settings) as masters:
        leader = await masters.leader()
        first, second = (url for url in masters.urls if url != leader.url)
        async with a_browser(first) as browser:
            to_provider = await redirect_of(browser, f"{first}/api/v1/sso/login?next=/runs&moved=1")
            back = URL(await redirect_of(browser, to_provider))
            assert await redirect_of(browser, second + back.raw_path_qs) == "http://127.0.0.1/runs"
            for url in masters.urls:
                assert (await Api(browser.session, url).call("GET", SESSION))[1]["owner"] == "ada"


async def test_login_urls_use_a_public_url_with_a_path_prefix(provider: FakeProvider, tmp_path: Path) -> None:
    async with a_master(tmp_path / "m", public_url=PUBLIC + "/", sso=provider.settings(groups=GROUPS)) as api:
        moved = URL(await redirect_of(api, f"{api.url}/api/v1/sso/login?next=/runs"))
        assert moved == URL(f"{PUBLIC}/api/v1/sso/login").with_query(next="/runs", moved=1)
        proxied = {"X-Forwarded-Host": "ci.example.org"}
        async with api.session.get(
            f"{api.url}/api/v1/sso/login?next=/runs", headers=proxied, allow_redirects=False
        ) as begun:
            (cookie,) = begun.cookies.values()
        assert (cookie["path"], cookie["secure"], cookie["httponly"], cookie["samesite"]) == (
            "/ci/api/v1/sso/",
            True,
            True,
            "Lax",
        )
        back = await redirect_of(api, begun.headers["Location"])
        assert back.startswith(f"{PUBLIC}/api/v1/sso/callback?")
        proxied["Cookie"] = f"{cookie.key}={cookie.value}"
        async with api.session.get(back.replace(PUBLIC, api.url), headers=proxied, allow_redirects=False) as ended:
            assert ended.headers["Location"] == f"{PUBLIC}/runs"
            assert [one["secure"] for one in ended.cookies.values()] == [True] * 3  # the session, and those for logout
        async with Client([api.url], TOKEN) as client:
            assert (await client.make_login_link("/runs"))["url"].startswith(f"{PUBLIC}/login#")
            assert (await client.begin_device_login(None))["url"].startswith(f"{PUBLIC}/device?code=")
            await client.add_user("bob")
            assert (await client.invite_user("bob"))["url"].startswith(f"{PUBLIC}/login#")


async def test_trial_restore_does_not_redirect_to_the_real_cluster(
    provider: FakeProvider, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_trial(replica: object) -> bool:
        return True

    monkeypatch.setattr(service, "_is_trial", is_trial)
    async with a_master(tmp_path / "m", public_url=PUBLIC, sso=provider.settings()) as api:
        assert (await api.call("GET", f"{SESSION}/options"))[1]["sso"] is None
        assert (await api.call("GET", "/api/v1/sso/login", allow_redirects=False))[0] == 404
        assert (await api.call("POST", f"{SESSION}/links"))[1]["url"].startswith(api.url)


async def test_sso_login_returns_404_if_not_configured(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        status, refusal = await log_in(api)
    assert (status, refusal["detail"]) == (404, "single sign-on is not configured on this master")


GOOD = "issuer: 'https://git.example.org', client_id: a, client_secret_file: b"


@each(
    ("flags", "words"),
    [
        *(
            ({"public_url": url}, "public_url (flag)")
            for url in ("ci", "ftp://ci", "http://ci?a", "http://a@ci", "http://ci/../a", "http://ci:99999")
        ),
        ({"sso": "{issuer: 'http://git.example.org', client_id: a, client_secret_file: b}"}, "sso.issuer (flag)"),
        ({"sso": "{issuer: 'https://git.example.org', client_id: a}"}, "sso.client_secret_file (flag)"),
        ({"sso": f"{{{GOOD}, client_secret: hunter2}}"}, "sso.client_secret (flag)"),
        ({"sso": f"{{{GOOD}, groups: {{shop: {{default: owner}}}}}}"}, "sso.groups.shop.default (flag)"),
        ({"sso": f"{{{GOOD}, groups: {{shop: editor}}}}"}, "sso.groups.shop (flag)"),
    ],
)
def test_invalid_setting_is_reported_by_name(flags: dict[str, str], words: str) -> None:
    with pytest.raises(PistageError) as refusal:
        load(MasterConfig, flags=flags, environ={})
    assert refusal.value.message.startswith(words)
    assert "hunter2" not in str(refusal.value)


def test_example_settings_from_the_manual_are_valid(tmp_path: Path) -> None:
    shown = (ROOT / "docs/operations/sso.md").read_text(encoding="utf-8").partition("```yaml\n")[2].partition("```")[0]
    (tmp_path / "master.yaml").write_text(textwrap.dedent(shown) + "  scopes: openid email\n")
    sso = load(MasterConfig, environ={}, file=tmp_path / "master.yaml").settings.sso
    assert sso.groups["shop:developers"] == {"default": "editor"}
    assert (sso.operators, sso.scopes) == (("shop:owners",), ("openid", "email"))


async def test_master_does_not_start_with_unusable_sso_settings(provider: FakeProvider, tmp_path: Path) -> None:
    for changed, words in [
        ({"public_url": ""}, "sso needs public_url"),
        ({"token": None}, "sso needs a token"),
        ({"sso": provider.settings(client_secret_file=tmp_path / "none")}, "cannot read sso.client_secret_file"),
        ({"sso": provider.settings(ca=provider.secret_file)}, "has no certificate"),
    ]:
        with pytest.raises(PistageError, match=words):
            async with a_master(tmp_path / "master", **{"public_url": PUBLIC, "sso": provider.settings()} | changed):
                pass
    assert not (tmp_path / "master").exists()
