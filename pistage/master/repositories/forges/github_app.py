"""Installation access tokens of a GitHub App. Each token is limited to one repository and lasts an hour."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Mapping
from datetime import datetime
from typing import Annotated, Final

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from msgspec import Meta

from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.common import ForgeUser
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem, ForgeRefusalError
from pistage.master.repositories.forges.interface import ForgeLocation
from pistage.master.repositories.forges.locations import fetch_wrapped_locations
from pistage.validation import Model
from pistage.value import Frozen, Hidden, field, replace

_KEPT_S = 25 * 60.0  # a token is renewed at this age, so that the rest of its life covers an outage of half an hour
_LIFE_S: Final = 3600.0  # GitHub's documented lifetime, for an answer without `expires_at`
_RENEWAL_S: Final = 5.0  # how long a caller waits for a new token while the old one is valid
_RENEWAL_PAUSE_S: Final = 60.0  # after a renewal failed
# Allowance for clock drift. GitHub rejects a JWT that is issued in the future or expires in over ten minutes.
_DRIFT_S: Final = 60
_JWT_S: Final = 5 * 60
_INSTALLATIONS_MAX: Final = 100
_KEY_BITS_MIN: Final = 2048


class _Token(Model):
    token: Hidden[Annotated[str, Meta(pattern=r"^[!-~]+$")]]
    permissions: dict[str, str] = field(default_factory=dict)
    expires_at: datetime | None = None


class _CachedToken(Frozen):
    """A token with its times. They are wall times, because a monotonic clock stops during suspend."""

    token: _Token
    asked_at: float
    usable_until: float
    retry_at: float = 0.0  # set after a renewal failed

    def is_usable(self, now: float) -> bool:
        """Return whether the token is still valid. If the clock was set back, its age is unknown, so it is not used."""
        return self.asked_at <= now < self.usable_until

    def is_due_for_renewal(self, now: float) -> bool:
        return now >= max(self.asked_at + _KEPT_S, self.retry_at)


class _App(Model):
    slug: str


class _Installation(ForgeItem):
    account: ForgeUser | None = None
    suspended_at: str | None = None


class _OrganizationInstallation(ForgeItem):
    account: ForgeItem


class _Delivery(ForgeItem):
    delivered_at: datetime
    status: str
    status_code: int


class GitHubApp:
    """Fetches and caches the installation tokens of a GitHub App.

    The constructor raises PistageError `invalid` if `key` is not a valid private key for an App.
    """

    def __init__(self, http: ForgeHttp, app_id: str, key: str) -> None:
        self._http = http
        self._app_id = app_id
        self._key = _key_in(key)
        # Both are keyed by the repository's path, and by whether the token is the read-only one for Git.
        self._tokens: dict[tuple[str, bool], _CachedToken] = {}
        self._fetching: defaultdict[tuple[str, bool], asyncio.Lock] = defaultdict(asyncio.Lock)

    async def check(self) -> None:
        """Raise PistageError unless GitHub accepts the App's id and key."""
        await self._http.fetch(ForgeItem, "/app", self._jwt())

    async def fetch_login(self, http: ForgeHttp) -> str:
        """Return the login under which the App writes comments."""
        return f"{(await http.fetch(_App, '/app', self._jwt())).slug}[bot]"

    async def fetch_repositories(self, clients: Mapping[str, ForgeHttp]) -> list[ForgeLocation]:
        """Return the repositories of all installations. `clients` has the HTTP client of each lowercase account."""
        found = list[ForgeLocation]()
        path = "/app/installations?per_page=100"
        for one in await self._http.fetch_all(_Installation, path, self._jwt(), per_page=100, most=_INSTALLATIONS_MAX):
            if one.account and one.account.login and not one.suspended_at:
                where = f"/app/installations/{one.id}/access_tokens"
                scope = {"permissions": {"metadata": "read"}}
                token = (await self._http.fetch(_Token, where, self._jwt(), scope)).token
                http = clients[one.account.login.lower()]
                found += await fetch_wrapped_locations(http, "/installation/repositories?per_page=100", token)
        return found

    async def fetch_group_id(self, organization: str, team: str) -> str:
        """Return the ID of an organization that has installed the App, or of its `team`. Both names are URL-encoded."""
        found = await self._http.fetch(_OrganizationInstallation, f"/orgs/{organization}/installation", self._jwt())
        if not team:
            return str(found.account.id)
        where = f"/app/installations/{found.id}/access_tokens"
        scope = {"permissions": {"members": "read"}}
        token = (await self._http.fetch(_Token, where, self._jwt(), scope)).token
        return str((await self._http.fetch(ForgeItem, f"/orgs/{organization}/teams/{team}", token)).id)

    async def fetch_any_token(self) -> str:
        """Return a token that reads only the metadata of some installation, or "" if the App is not installed."""
        listed = await self._http.fetch(list[_Installation], "/app/installations?per_page=100", self._jwt())
        installation = next((one for one in listed if not one.suspended_at), None)
        if installation is None:
            return ""
        where = f"/app/installations/{installation.id}/access_tokens"
        return (await self._http.fetch(_Token, where, self._jwt(), {"permissions": {"metadata": "read"}})).token

    async def fetch_delivery_problem(self) -> str | None:
        """Return why all recent deliveries of the App's webhook failed, "" if one arrived, or None if there were none.

        GitHub cannot send this webhook a test, and lists only three days of deliveries.
        """
        listed = await self._http.fetch(list[_Delivery], "/app/hook/deliveries?per_page=100", self._jwt())
        last = max(listed, key=lambda one: (one.delivered_at, one.id), default=None)
        if last is None:
            return None
        has_arrived = any(200 <= one.status_code < 300 for one in listed)
        return "" if has_arrived else f"every recent delivery has failed: {last.status[:200]!r}"

    async def fetch_token(self, path: str, *, is_for_git: bool = False) -> str:
        """Return a token for a repository. With `is_for_git`, the token can only read the repository's contents."""
        return (await self._token(path, is_for_git=is_for_git)).token

    async def create_token(self, path: str, forge_id: str, permissions: Mapping[str, str]) -> str:
        """Create an uncached token for a step. The id is preferred, because another repository can take the path."""
        scope = {"repository_ids": [int(forge_id)]} if forge_id else {"repositories": [_name_in(path)]}
        try:
            return (await self._create(path, {**scope, "permissions": permissions})).token
        except ForgeRefusalError as refusal:
            if refusal.status == 422:
                refusal.hint = "give the App these permissions on GitHub, and accept them in its installation"
            raise

    async def fetch_permissions(self, path: str) -> Mapping[str, str]:
        """Return the App's permissions in a repository, each with its level."""
        return (await self._token(path, is_for_git=False)).permissions

    async def may_post(self, path: str, permission: str = "statuses") -> bool:
        """Return whether the App has write access to a `permission`. This is kept for code written against 0.6.0."""
        return (await self.fetch_permissions(path)).get(permission) == "write"

    async def configure_hook(self, url: str, secret: str) -> None:
        """Set the URL of the App's webhook, and its secret unless that is ""."""
        config = {"url": url, "content_type": "json"} | ({"secret": secret} if secret else {})
        await self._http.send("PATCH", "/app/hook/config", self._jwt(), config)

    def forget(self, path: str) -> None:
        """Discard the cached tokens for a repository."""
        for is_for_git in (False, True):
            self._tokens.pop((path, is_for_git), None)

    async def _token(self, path: str, *, is_for_git: bool) -> _Token:
        """Return the cached token, or a new one if there is none that is usable.

        Once a token is `_KEPT_S` old, it is renewed, but stays in use if GitHub is unavailable.
        """
        async with self._fetching[path, is_for_git]:
            cached = self._tokens.get((path, is_for_git))
            now = time.time()
            if cached is None or not cached.is_usable(now):
                cached = await self._fetch_new(path, is_for_git=is_for_git)
            elif cached.is_due_for_renewal(now):
                cached = await self._renewed(cached, path, is_for_git=is_for_git)
            self._tokens[path, is_for_git] = cached
            return cached.token

    async def _renewed(self, cached: _CachedToken, path: str, *, is_for_git: bool) -> _CachedToken:
        """Return a new token, or the valid token `cached` if GitHub has a temporary error."""
        try:
            async with asyncio.timeout(_RENEWAL_S):
                return await self._fetch_new(path, is_for_git=is_for_git)
        except (TimeoutError, PistageError) as error:
            if isinstance(error, PistageError) and error.code is not Code.UNAVAILABLE:
                raise
            return replace(cached, retry_at=time.time() + _RENEWAL_PAUSE_S)

    async def _fetch_new(self, path: str, *, is_for_git: bool) -> _CachedToken:
        scope: dict[str, object] = {"repositories": [_name_in(path)]}
        if is_for_git:
            scope["permissions"] = {"contents": "read"}
        now = time.time()
        token = await self._create(path, scope)
        expires_at = token.expires_at.timestamp() if token.expires_at else now + _LIFE_S
        return _CachedToken(token=token, asked_at=now, usable_until=expires_at - _DRIFT_S)

    async def _create(self, path: str, body: object) -> _Token:
        where = f"/app/installations/{await self._fetch_installation(path)}/access_tokens"
        return await self._http.fetch(_Token, where, self._jwt(), body)

    async def _fetch_installation(self, path: str) -> int:
        try:
            return (await self._http.fetch(ForgeItem, f"/repos/{path}/installation", self._jwt())).id
        except ForgeRefusalError as refusal:
            if refusal.status == 404:
                refusal.hint = "check that the repository exists, and that the App is installed for it"
            raise

    def _jwt(self) -> str:
        now = int(time.time())
        claims = {"iat": now - _DRIFT_S, "exp": now + _JWT_S, "iss": self._app_id}
        return jwt.encode(claims, jwt.Key.load(self._key, "RS256"))


def _name_in(path: str) -> str:
    """Return NAME of a repository's path OWNER/NAME."""
    _, _, name = path.partition("/")
    return name


def _key_in(text: str) -> RSAPrivateKey:
    try:
        key = load_pem_private_key(text.encode(), password=None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, RSAPrivateKey) or key.key_size < _KEY_BITS_MIN:
        hint = "use the .pem file that the App's page generates under Private keys"
        raise PistageError(Code.INVALID, "the key of the App is not a private RSA key in PEM format", hint=hint)
    return key
