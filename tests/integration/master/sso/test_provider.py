"""The master's OIDC client against a fake provider: validation of ID tokens, key rotation, discovery, userinfo and
provider failures.
"""

import asyncio
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jwt
import pytest
import trustme
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from pistage.errors import Code, PistageError
from pistage.master.sso import documents
from pistage.master.sso import provider as requests
from tests.support.cases import each
from tests.support.master.api.browsers import SESSION, a_browser
from tests.support.master.fakes import Api
from tests.support.master.sso.fake_provider import CLIENT_ID, CLIENT_SECRET, DISCOVERY, FakeProvider, a_provider
from tests.support.master.sso.logins import a_master_for, callback_of, log_in


async def assert_refused(browser: Api, status: int, words: str) -> None:
    found, refusal = await log_in(browser)
    assert (found, words in refusal.get("detail", "")) == (status, True), refusal
    assert (await browser.call("GET", SESSION))[0] == 401


def answering(make: Callable[[], web.Response]) -> Any:
    async def answer(request: web.Request) -> web.Response:
        return make()

    return answer


@each(
    ("claims", "words"),
    [
        ({"aud": "another"}, "its audience is another client"),
        ({"aud": [CLIENT_ID, "another"]}, "issued to another client"),
        ({"azp": "another"}, "issued to another client"),
        ({"iss": "https://elsewhere.example.org"}, "another issuer"),
        ({"iss": "http://127.0.0.1"}, "another issuer"),  # a prefix of the correct issuer
        ({"nonce": "another"}, "its nonce"),
        ({"nonce": None}, "its nonce"),
        ({"exp": 1_000_000}, "it has expired"),
        ({"iat": 1 << 40}, "dated in the future"),
        ({"nbf": 1 << 40}, "dated in the future"),
        *(({claim: None}, f'"{claim}"') for claim in ("exp", "iat", "sub", "aud", "iss")),
        *(({"exp": value}, "ID token was rejected") for value in ("soon", [], float("inf"), float("nan"))),
        *(({"sub": value}, "ubject") for value in ("", 7, "a" * 256, "a\nb", "\ud800")),
    ],
)
async def test_id_token_with_an_invalid_claim_is_rejected(
    api: Api, provider: FakeProvider, browser: Api, claims: dict[str, Any], words: str
) -> None:
    provider.claims = claims
    await assert_refused(browser, 401, words)
    assert not api.master.context.directory.accounts


async def test_id_token_without_the_providers_signature_is_rejected(provider: FakeProvider, browser: Api) -> None:
    stranger = ec.generate_private_key(ec.SECP256R1())
    own_key = jwt.algorithms.ECAlgorithm.to_jwk(stranger.public_key(), as_dict=True)
    secret = CLIENT_SECRET * 2
    provider.keys.append(jwt.algorithms.HMACAlgorithm.to_jwk(secret, as_dict=True) | {"kid": "shared"})
    for sign, words in [
        (lambda claims: jwt.encode(claims, None, "none"), "it is not signed"),
        (
            lambda claims: jwt.encode(claims, jwt.Key.load(secret, "HS256"), headers={"kid": "shared"}),
            "signed with 'HS256'",
        ),
        (
            lambda claims: jwt.encode(claims, jwt.Key.load(stranger, "ES256"), headers={"kid": "first"}),
            "none of the provider's keys",
        ),
        (
            lambda claims: jwt.encode(claims, jwt.Key.load(stranger, "ES256"), headers={"jwk": own_key}),
            "none of the provider's keys",
        ),
        (lambda claims: provider.signed(claims).rpartition(".")[0] + ".", "none of the provider's keys"),
        (lambda claims: "no token", "ID token was rejected"),
    ]:
        provider.sign = sign
        await assert_refused(browser, 401, words)


async def test_short_key_or_encryption_key_is_not_accepted_for_signing(provider: FakeProvider, browser: Api) -> None:
    provider.keys[0]["use"] = "enc"
    await assert_refused(browser, 401, "none of the provider's keys")
    short = rsa.generate_private_key(65537, 1024)
    provider.keys = [jwt.algorithms.RSAAlgorithm.to_jwk(short.public_key(), as_dict=True)]
    provider.sign = lambda claims: jwt.encode(claims, jwt.Key.load(short, "RS256"))
    with pytest.warns(UserWarning, match="1024"):  # raised when the fake provider signs
        await assert_refused(browser, 401, "2048")


async def test_variations_allowed_by_the_standard_are_accepted(provider: FakeProvider, browser: Api) -> None:
    provider.keys.insert(0, {"kty": "unknown"})
    provider.metadata = {"token_endpoint_auth_methods_supported": ["client_secret_post"]}
    provider.claims = {"aud": [CLIENT_ID, "another"], "azp": CLIENT_ID, "iat": int(time.time()) + 30, "groups": "shop"}
    for algorithm, key in [
        ("PS256", rsa.generate_private_key(65537, 2048)),
        ("EdDSA", ed25519.Ed25519PrivateKey.generate()),
    ]:
        provider.keys.append(jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True))
        provider.sign = lambda claims, key=key, algorithm=algorithm: jwt.encode(
            claims, jwt.Key.load(key, algorithm)
        )  # no kid
        status, session = await log_in(browser)
        assert (status, session.get("owner")) == (200, "ada"), session


async def test_keys_are_cached_until_the_provider_rotates_them(provider: FakeProvider, browser: Api) -> None:
    for _ in range(2):
        assert (await log_in(browser))[0] == 200
    assert provider.asked["/keys"] == 1
    old = provider.key
    for kid in ("second", "second"):  # some providers reuse the key ID
        provider.rotate(kid)
        assert (await log_in(browser))[0] == 200
    assert provider.asked["/keys"] == 3
    provider.sign = lambda claims: jwt.encode(claims, jwt.Key.load(old, "ES256"), headers={"kid": "first"})
    assert (await log_in(browser))[0] == 401


async def test_withdrawn_key_is_rejected_after_the_cache_expires(
    provider: FakeProvider, browser: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await log_in(browser))[0] == 200
    provider.keys = []
    monkeypatch.setattr(requests, "_KEPT_S", 0.0)
    assert (await log_in(browser))[0] == 401


async def test_concurrent_callers_share_one_failed_fetch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "_PAUSE_S", 3600.0)
    fetched = []

    async def fetch() -> str:
        fetched.append(1)
        await asyncio.sleep(0)
        raise PistageError(Code.UNAVAILABLE, "down")

    document = documents.CachedDocument(fetch)
    outcomes = await asyncio.gather(*(document.get(time.monotonic()) for _ in range(50)), return_exceptions=True)
    assert [str(outcome) for outcome in outcomes] == ["down"] * 50
    await asyncio.sleep(0.001)  # the next caller arrives after the failure
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(document.get(time.monotonic()), 0.01)
    assert len(fetched) == 1


async def test_userinfo_supplies_missing_claims_for_the_same_subject(provider: FakeProvider, browser: Api) -> None:
    provider.claims = {"groups": None, "preferred_username": None, "sub": "another"}
    await assert_refused(browser, 401, "userinfo is not about")
    del provider.claims["sub"]
    assert (await log_in(browser))[1]["owner"] == "ada"
    provider.answers["/userinfo"] = answering(lambda: web.Response(status=500))
    assert (await log_in(browser))[0] == 503
    assert (await browser.call("GET", "/api/v1/runs"))[0] == 200  # a failed request must not count as "no groups"
    provider.claims = {}
    assert (await log_in(browser))[0] == 200


async def test_user_whose_role_needs_no_groups_can_log_in_despite_userinfo_errors(
    api: Api, provider: FakeProvider, browser: Api
) -> None:
    provider.claims = {"groups": None}
    provider.answers["/userinfo"] = answering(lambda: web.Response(status=401))
    await assert_refused(browser, 403, "your groups: unknown, since")
    await api.call("PUT", "/api/v1/users/grace", json={"kind": "sso", "subject": "1", "is_operator": True})
    assert (await log_in(browser))[1]["owner"] == "grace"


async def test_userinfo_can_be_turned_off(provider: FakeProvider, tmp_path: Path) -> None:
    provider.claims = {"groups": None}
    async with a_master_for(provider, tmp_path, userinfo=False) as api, a_browser(api.url) as browser:
        await assert_refused(browser, 403, "your groups: none")
    assert provider.asked["/userinfo"] == 0


@pytest.mark.parametrize("listed", [None, ["client_secret_basic", "client_secret_post"]])
async def test_client_authentication_method_is_detected_and_cached(
    provider: FakeProvider, browser: Api, listed: list[str] | None
) -> None:
    provider.wants_post, provider.metadata = True, {"token_endpoint_auth_methods_supported": listed}
    assert [(await log_in(browser))[0] for _ in range(2)] == [200, 200]
    assert provider.asked["/token"] == 3
    provider.wants_post = False
    assert (await log_in(browser))[0] == 200


async def test_rejected_authorization_code_is_not_resent(provider: FakeProvider, browser: Api) -> None:
    provider.answers["/token"] = answering(lambda: web.json_response({"error": "invalid_grant"}, status=400))
    await assert_refused(browser, 401, "invalid_grant")
    assert provider.asked["/token"] == 1


@each(
    ("path", "make", "words"),
    [
        (DISCOVERY, lambda: web.Response(status=404), "did not return its configuration: it answered 404"),
        (DISCOVERY, lambda: web.Response(text="<html>"), "expected JSON"),
        (DISCOVERY, lambda: web.Response(text="[" * 100_000), "expected JSON"),
        (DISCOVERY, lambda: web.json_response({"issuer": "a"}), "authorization_endpoint: this key is required"),
        ("/token", lambda: web.Response(status=307, headers={"Location": "/keys"}), "it answered 307"),
        ("/token", lambda: web.json_response({"access_token": "a"}), "id_token: this key is required"),
        ("/keys", lambda: web.Response(body=b" " * (2 << 20)), "larger than 1 MiB"),
        ("/keys", lambda: web.json_response({"keys": [{}] * 101}), "at most 100"),
    ],
)
async def test_invalid_provider_response_is_explained(
    provider: FakeProvider, browser: Api, path: str, make: Any, words: str
) -> None:
    provider.answers = {path: answering(make)}
    await assert_refused(browser, 503, words)


async def test_discovery_must_match_the_issuer_and_use_https_endpoints(provider: FakeProvider, browser: Api) -> None:
    provider.metadata = {"issuer": provider.issuer + "/"}
    await assert_refused(browser, 503, f"calls itself '{provider.issuer}/'")
    for endpoint in ("authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint"):
        provider.metadata = {endpoint: provider.issuer.replace("http", "ftp")}
        await assert_refused(browser, 503, "not an https:// URL")


async def test_hung_provider_times_out(provider: FakeProvider, browser: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "_ANSWER_S", 0.05)
    provider.answers[DISCOVERY] = lambda request: asyncio.Future()
    await assert_refused(browser, 503, "no answer within")


async def test_provider_outage_affects_only_new_logins(provider: FakeProvider, tmp_path: Path) -> None:
    await provider.stop()
    async with a_master_for(provider, tmp_path) as api, a_browser(api.url) as ada, a_browser(api.url) as late:
        await assert_refused(ada, 503, "does not answer: the connection to its host failed")
        await provider.start()
        assert (await log_in(ada))[0] == 200
        callback = await callback_of(late)
        await provider.stop()
        assert (await late.call("GET", callback))[0] == 503
        await assert_refused(late, 503, f"the provider {provider.issuer} does not answer")
        assert (await ada.call("GET", "/api/v1/runs"))[0] == 200


async def test_wrong_client_secret_is_reported_without_its_value(provider: FakeProvider, tmp_path: Path) -> None:
    provider.secret_file.write_text("an-outdated-secret")
    async with a_master_for(provider, tmp_path) as api, a_browser(api.url) as browser:
        status, refusal = await log_in(browser)
    assert (status, "invalid_client" in refusal["detail"], "client_secret_file" in refusal["hint"]) == (401, True, True)
    assert "outdated" not in str(refusal)


async def test_tls_provider_needs_a_trusted_ca_and_https_endpoints(tmp_path: Path) -> None:
    authority, served = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(served)
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    async with a_provider(tmp_path, served) as provider:
        async with a_master_for(provider, tmp_path) as api:
            assert "sso.ca" in (await log_in(api))[1]["hint"]
        async with a_master_for(provider, tmp_path, ca=tmp_path / "ca.pem") as api, a_browser(api.url) as browser:
            provider.metadata = {"token_endpoint": provider.issuer.replace("https", "http") + "/token"}
            await assert_refused(browser, 503, "not an https:// URL")
            provider.behave()
            trusting = ssl.create_default_context(cafile=tmp_path / "ca.pem")
            assert (await browser.call("GET", f"/api/v1/sso/login?next={SESSION}", ssl=trusting))[1]["owner"] == "ada"
