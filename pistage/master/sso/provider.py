"""The OIDC client: requests to the identity provider for discovery, signing keys, and redeeming a login's code."""

from __future__ import annotations

import logging
import ssl
import time
from base64 import b64encode
from collections.abc import Callable, Mapping
from typing import Any, Final
from urllib.parse import quote

import aiohttp
from yarl import URL

from pistage.client.aio import through_proxy
from pistage.config.addresses import is_loopback
from pistage.config.services import MasterConfig, SingleSignOn
from pistage.core import limits
from pistage.core.values.text import truncate_end
from pistage.errors import Code, PistageError
from pistage.files import read_token_file, tls_trusting_file
from pistage.master.sso.claims import ProviderUser, lacks_claims, user_in
from pistage.master.sso.documents import CachedDocument, ProviderKeys, ProviderMetadata, ProviderTokens
from pistage.master.sso.flows import CALLBACK_PATH, SsoFlow
from pistage.validation import InvalidValueError, validated_json
from pistage.value import Frozen, Hidden, replace

log = logging.getLogger(__name__)

_ANSWER_S: Final = 10.0  # a login makes up to five requests, and forwarding to the leader times out after a minute
_ANSWER_BYTES_MAX: Final = limits.MIB
_REQUESTS_AT_ONCE: Final = 20  # further requests wait for a connection, within their timeout
_ALIVE_S: Final = 5.0  # users are redirected only to a provider that responded this recently
_KEPT_S: Final = 600.0  # cache lifetime, which bounds how long a revoked key is accepted
_BASIC = "client_secret_basic"
_POST = "client_secret_post"
_OUTAGE_HINT: Final = "try again later; existing logins and tokens continue to work"


class StoredClient(Frozen):
    """The client secret and trusted CAs for logging in with a Git provider.

    They are stored with the Git provider, and are used instead of the files `sso.client_secret_file` and `sso.ca`.
    """

    secret: Hidden[str]
    tls: ssl.SSLContext | bool


class IdentityProvider:
    """A client for the configured OIDC identity provider. It sends no request before the first login.

    Section numbers without a source refer to OpenID Connect Core 1.0.

    Call `close` when done. The constructor raises PistageError `usage` if a configured file is unusable. Requests raise
    `unavailable` if the provider gives no valid response, and `unauthenticated` if a login fails.
    """

    def __init__(self, settings: SingleSignOn, public_url: str, stored: StoredClient | None = None) -> None:
        self.settings = settings
        self._redirect_uri = public_url + CALLBACK_PATH
        self.is_git_provider = stored is not None
        self._secret = (
            stored.secret if stored else read_token_file(settings.client_secret_file, what="sso.client_secret_file")
        )
        self._tls = stored.tls if stored else tls_trusting_file(settings.ca, what="sso.ca")
        self._session: aiohttp.ClientSession | None = None
        self._metadata = CachedDocument(self._fetch_metadata)
        self._keys = CachedDocument(self._fetch_keys)
        self._methods = [_BASIC, _POST]  # client authentication methods, the last successful one first

    async def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()

    async def login_url(self, flow: SsoFlow, *, is_forced: bool = False) -> str:
        """Return the authorization URL to redirect the browser to (OpenID Connect Core 1.0, section 3.1.2.1).

        With `is_forced`, the provider must ask for credentials even if the browser has a session there.
        """
        metadata = await self._recent_metadata(age_max_s=_ALIVE_S)
        scope = " ".join(dict.fromkeys(("openid", *self.settings.scopes)))
        asked = self._authorization_query(flow) | {"scope": scope, "nonce": flow.nonce}
        if is_forced:
            asked["prompt"] = "login"
        return str(URL(metadata.authorization_endpoint).update_query(asked))

    async def _recent_metadata(self, *, age_max_s: float) -> ProviderMetadata:
        """Return the provider's discovery document, and fetch it unless the cached copy is at most this old."""
        return await self._metadata.get(time.monotonic() - age_max_s)

    def _authorization_query(self, flow: SsoFlow) -> dict[str, str]:
        return {
            "response_type": "code",
            "client_id": self.settings.client_id,
            "redirect_uri": self._redirect_uri,
            "state": flow.state,
            "code_challenge": flow.challenge,
            "code_challenge_method": "S256",
        }

    async def logout_url(self, id_token: str) -> str | None:
        """Return the URL that ends the browser's session at the provider, or None if there is none or it is unknown.

        It has no `post_logout_redirect_uri`: providers refuse the whole logout unless that URI is registered.
        """
        try:
            metadata = await self._recent_metadata(age_max_s=_KEPT_S)
        except PistageError as error:
            log.warning("a logout did not end the session at the provider: %s", error)
            return None
        endpoint = metadata.end_session_endpoint
        if not (endpoint and _is_protected(endpoint, self.settings.issuer)):
            return None
        hint = {"id_token_hint": id_token} if id_token else {}
        return str(URL(endpoint).update_query({"client_id": self.settings.client_id} | hint))

    async def fetch_user(self, flow: SsoFlow, answer: Mapping[str, str]) -> ProviderUser:
        """Redeem the code in the callback's query `answer`, and return the user who logged in.

        Claims that the ID token lacks are taken from the userinfo endpoint.
        """
        metadata = await self._recent_metadata(age_max_s=_KEPT_S)
        code = self._code_in(answer, issuer=metadata.issuer)
        tokens = await self._redeem(metadata, flow, code)
        return replace(await self._user_of(metadata, tokens, flow.nonce), id_token=tokens.id_token)

    async def _user_of(self, metadata: ProviderMetadata, tokens: ProviderTokens, nonce: str) -> ProviderUser:
        settings = self.settings
        claims = await self._verified(tokens.id_token, metadata.issuer, nonce)
        if not settings.userinfo or not metadata.userinfo_endpoint or not lacks_claims(settings, claims):
            return user_in(settings, claims, {})
        headers = {"Authorization": f"Bearer {tokens.access_token}"}
        try:
            more = await self._ask(dict[str, Any], "userinfo", metadata.userinfo_endpoint, headers)
        except PistageError as error:  # AD FS rejects ordinary clients here, and the login may not need userinfo
            return user_in(settings, claims, {}, error.message)
        if more.get("sub") != claims["sub"]:  # section 5.3.2
            raise PistageError(Code.UNAUTHENTICATED, "the provider's userinfo is not about the user of its ID token")
        return user_in(settings, claims, more)

    def _code_in(self, answer: Mapping[str, str], *, issuer: str) -> str:
        if answer.get("iss", issuer) != issuer:  # RFC 9207
            raise PistageError(Code.UNAUTHENTICATED, "this response is from another issuer", hint="log in again")
        if "error" in answer or not answer.get("code"):
            hint = "see sso.scopes of the masters" if answer.get("error") == "invalid_scope" else None
            reason = _reason_in(answer) or "it sent no code"
            raise PistageError(Code.UNAUTHENTICATED, f"the provider rejected the login: {reason}", hint=hint)
        return answer["code"]

    async def _redeem(self, metadata: ProviderMetadata, flow: SsoFlow, code: str) -> ProviderTokens:
        """Exchange a code for tokens. If the provider rejects one way to authenticate the client, try the next."""
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": self._redirect_uri,
            "code_verifier": flow.verifier,
        }
        # Discovery lists all methods that the provider supports, but a client is registered for only one (section 9).
        listed = metadata.token_endpoint_auth_methods_supported or ()
        supported = [one for one in self._methods if one in listed]
        *earlier, last = supported or self._methods  # if discovery lists neither method, try both
        for method in earlier:
            try:
                return await self._redeem_by(method, metadata.token_endpoint, form)
            except PistageError as error:
                # After any other error, the provider may have used up the single-use code, so do not try again.
                is_client_rejected = error.code is Code.UNAUTHENTICATED and "invalid_grant" not in error.message
                if not is_client_rejected:
                    raise
        return await self._redeem_by(last, metadata.token_endpoint, form)

    async def _redeem_by(self, method: str, url: str, form: dict[str, str]) -> ProviderTokens:
        client_id = self.settings.client_id
        if method == _POST:
            headers = {}
            form = form | {"client_id": client_id, "client_secret": self._secret}
        else:  # RFC 6749, section 2.3.1
            pair = f"{quote(client_id, safe='')}:{quote(self._secret, safe='')}"
            headers = {"Authorization": f"Basic {b64encode(pair.encode()).decode()}"}
        tokens = await self._ask(ProviderTokens, "tokens", url, headers, form)
        # Move the method that worked to the front, because some providers lock a client out after repeated failures.
        self._methods.sort(key=lambda one: one != method)
        return tokens

    async def _verified(self, token: str, issuer: str, nonce: str) -> dict[str, Any]:
        """Verify an ID token and return its claims.

        If no cached key signed it, the keys are fetched again, since the provider may have rotated them (section
        10.1.1).
        """
        from pistage.master.sso import id_token  # noqa: PLC0415 - slow to import

        settings = self.settings
        began_s = time.monotonic()
        for oldest_s in (began_s - _KEPT_S, began_s):  # first the cached keys, then ones fetched since this call began
            keys = (await self._keys.get(oldest_s)).keys
            claims = id_token.verified_claims(token, keys, issuer=issuer, client_id=settings.client_id, nonce=nonce)
            if claims is not None:
                return claims
        raise id_token.refusal("none of the provider's keys has signed it")

    async def _fetch_keys(self) -> ProviderKeys:
        metadata = await self._recent_metadata(age_max_s=_KEPT_S)
        return await self._ask(ProviderKeys, "keys", metadata.jwks_uri)

    async def _fetch_metadata(self) -> ProviderMetadata:
        """Fetch and validate the provider's discovery document (OpenID Connect Discovery 1.0, section 4)."""
        issuer = self.settings.issuer
        url = issuer.removesuffix("/") + "/.well-known/openid-configuration"
        found = await self._ask(ProviderMetadata, "its configuration", url)
        # Only some versions of Gitea report their issuer with a trailing slash. Users are identified by the configured
        # issuer, so it must keep working after an upgrade of Gitea.
        reported_issuer = found.issuer.removesuffix("/") if self.is_git_provider else found.issuer
        if reported_issuer != issuer:
            setting = "the Git provider's URL" if self.is_git_provider else "sso.issuer of the masters"
            raise PistageError(
                Code.UNAVAILABLE,
                f"the provider at {issuer} calls itself {found.issuer[:200]!r}",
                hint=f"{setting} must be exactly that, including any trailing slash",
            )
        for endpoint in (found.authorization_endpoint, found.token_endpoint, found.jwks_uri, found.userinfo_endpoint):
            if endpoint is not None and not _is_protected(endpoint, issuer):
                raise PistageError(
                    Code.UNAVAILABLE,
                    f"the provider names {endpoint[:200]!r}, which is not an https:// URL",
                    hint="behind a proxy, tell the provider its public URL",
                )
        return found

    async def _ask[Answer](
        self,
        kind: type[Answer],
        what: str,
        url: str,
        headers: Mapping[str, str] | None = None,
        form: Mapping[str, str] | None = None,
    ) -> Answer:
        """Send one request and parse the JSON response as `kind`.

        With a `form`, it is a POST to the token endpoint. `what` names the expected content in errors. Redirects could
        leak credentials, so none is followed.
        """
        try:
            async with self._client().request(
                "GET" if form is None else "POST", url, headers=headers, data=form, allow_redirects=False
            ) as response:
                status = response.status
                body = await _bounded_body(response)
        except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
            raise self._connection_error(error) from None
        if form is not None and status in {400, 401}:  # RFC 6749, section 5.2
            raise refused_code(_error_in(body))
        problem = f"it answered {status}"
        if status == 200:
            try:
                return validated_json(kind, body)
            except InvalidValueError as error:
                problem = str(error)
        is_outage = status >= 429  # too many requests, or a server error
        raise PistageError(
            Code.UNAVAILABLE,
            f"the provider {self.settings.issuer} did not return {what}: {problem}",
            hint=_OUTAGE_HINT if is_outage else "see sso of the masters, and the provider's log",
        )

    def _connection_error(self, error: Exception) -> PistageError:
        reason = truncate_end(str(error), 200) or type(error).__name__
        hint = _OUTAGE_HINT
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            reason = "its certificate is not trusted"
            hint = "set sso.ca of the masters to the file with its CA certificate"
        elif isinstance(error, aiohttp.ClientConnectorError):
            reason = "the connection to its host failed"
        elif isinstance(error, TimeoutError):
            reason = f"no answer within {_ANSWER_S:g} s"
        elif isinstance(error, aiohttp.ClientError):  # its message may name a proxy or quote the response
            reason = "the connection broke, or the response was not HTTP"
        return PistageError(
            Code.UNAVAILABLE, f"the provider {self.settings.issuer} does not answer: {reason}", hint=hint
        )

    def _client(self) -> aiohttp.ClientSession:
        if self._session is None:
            # Never reuse connections. The provider may have closed an idle one, and the failed request could not be
            # retried, because an authorization code is single-use.
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=self._tls, force_close=True, limit=_REQUESTS_AT_ONCE),
                timeout=aiohttp.ClientTimeout(total=_ANSWER_S),
                headers={"Accept": "application/json", "Accept-Encoding": "identity"},
                auto_decompress=False,
                cookie_jar=aiohttp.DummyCookieJar(),
                middlewares=[through_proxy],
            )
        return self._session


def provider_of(
    settings: MasterConfig,
    *,
    has_token: bool,
    make: Callable[[SingleSignOn, str], IdentityProvider] = IdentityProvider,
) -> IdentityProvider | None:
    """Create the master's identity provider, or return None without SSO.

    Raises PistageError `usage` if the settings are unusable.
    """
    if settings.sso is None:
        return None
    if not settings.public_url:
        hint = "set public_url to the address at which users open the console, such as https://ci.example.org"
        raise PistageError(Code.USAGE, "sso needs public_url: the provider sends browsers back there", hint=hint)
    if not has_token:
        hint = "set token_file or PISTAGE_TOKEN"
        raise PistageError(Code.USAGE, "sso needs a token: without one, all requests have full access", hint=hint)
    return make(settings.sso, settings.public_url)


async def _bounded_body(response: aiohttp.ClientResponse) -> bytes:
    body = bytearray()
    async for piece in response.content.iter_any():
        body += piece
        if len(body) > _ANSWER_BYTES_MAX:
            raise ValueError(f"the response is larger than {_ANSWER_BYTES_MAX // limits.MIB} MiB")
    return bytes(body)


def _is_protected(endpoint: str, issuer: str) -> bool:
    """Return whether an endpoint is safe from eavesdropping. Only a provider on loopback may omit TLS."""
    try:
        url = URL(endpoint)
        host = url.host or ""
    except ValueError:
        return False
    if not host:
        return False
    return url.scheme == "https" or (url.scheme == URL(issuer).scheme and is_loopback(host))


def _error_in(body: bytes) -> dict[str, Any]:
    try:
        return validated_json(dict[str, Any], body)
    except InvalidValueError:
        return {}


def refused_code(said: Mapping[str, Any]) -> PistageError:
    """Build the error for the token endpoint's error response (RFC 6749, section 5.2)."""
    return PistageError(
        Code.UNAUTHENTICATED,
        f"the provider rejected the authorization code: {_reason_in(said) or 'it gave no reason'}",
        hint="log in again; if that does not help, see sso.client_id and sso.client_secret_file of the masters, or the"
        " Git provider's login settings in the console",
    )


def _reason_in(answer: Mapping[str, Any]) -> str:
    """Format the error in an OAuth response as one printable line."""
    text = ": ".join(str(answer[key]) for key in ("error", "error_description") if answer.get(key))
    return "".join(char if char.isprintable() else " " for char in truncate_end(text, 300))
