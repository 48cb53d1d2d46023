"""Builds the single sign-on client for masters without the setting `sso`.

Users then log in through the Git provider whose stored settings have a `login`, if there is one.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import TYPE_CHECKING, Final

from pistage.config.services import SingleSignOn
from pistage.core.repositories.settings import ForgeKind
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.http import ForgeRefusalError, forge_ssl_context
from pistage.master.repositories.forges.interface import ForgeApi
from pistage.master.repositories.remotes import RegisteredForge, Remotes
from pistage.master.sso.claims import ProviderUser
from pistage.master.sso.roles import organization_of
from pistage.master.state.queries.repositories import forge_queries
from pistage.value import replace
lazy from pistage.master.repositories.forges.github import api_url_of

if TYPE_CHECKING:
    from pistage.master.sso.provider import IdentityProvider

log = logging.getLogger(__name__)

# The time allowed for confirming organizations. It must stay well below a minute, after which a login that was
# forwarded to the leader times out.
_CONFIRM_S: Final = 10.0
_LABELS: Final = {ForgeKind.GITEA: "Gitea", ForgeKind.GITHUB: "GitHub", ForgeKind.GITLAB: "GitLab"}


class StoredSso:
    """Provides the identity provider that the cluster's state describes. Close it on shutdown."""

    def __init__(self, replica: Replica, remotes: Remotes, public_url: str) -> None:
        self._replica = replica
        self._remotes = remotes
        self._public_url = public_url
        self._source: tuple[str, RegisteredForge] | None = None  # the project and Git provider behind `_provider`
        self._provider: IdentityProvider | None = None

    async def close(self) -> None:
        """Close the connections."""
        if self._provider is not None:
            await self._provider.close()

    async def load(self) -> IdentityProvider | None:
        """Return the provider, or None. Unreadable credentials count as none, so that passwords keep working."""
        async with self._replica.reader.single() as snapshot:
            row = await forge_queries.with_login(snapshot)
        try:
            source = None if row is None else (row["project"], await self._remotes.load_forge(*row))
        except PistageError as error:
            log.error("cannot offer the login with the Git provider: %s", error)
            return None
        if source != self._source:
            former = self._provider
            self._provider = None if source is None else self._client_of(*source)
            self._source = source
            if former is not None:
                await former.close()
        return self._provider

    async def with_confirmed_groups(self, provider: IdentityProvider, user: ProviderUser) -> ProviderUser:
        """Return `user` with only those groups whose organization the Git provider confirms.

        The login's settings store an ID for each organization that grants roles. For example, the group `shop/devs` is
        kept only if the organization `shop` still has its stored ID. Otherwise, whoever takes the name of a renamed or
        deleted organization would get its roles.
        """
        if self._source is not None:
            _project, forge = self._source
            user = await _without_unconfirmed_groups(user, forge)
        if await self.load() is not provider:  # the former settings may grant a role that has just been revoked
            raise PistageError(Code.CONFLICT, "the Git provider's settings have just changed", hint="log in again")
        return user

    def _client_of(self, project: str, registered: RegisteredForge) -> IdentityProvider | None:
        from pistage.master.sso import github, provider  # noqa: PLC0415 - most masters have no single sign-on

        forge = registered.settings
        if forge.login is None:
            return None
        settings = SingleSignOn(
            kind="github" if forge.kind is ForgeKind.GITHUB else "oidc",
            issuer=forge.url,
            client_id=forge.login.client_id,
            client_secret_file=Path(),  # not read
            groups={group: {project: role} for group, role in forge.login.groups.items()},
            label=_LABELS[forge.kind],
            # Forgejo can omit private memberships without `read:organization`.
            scopes=("profile", "groups", "read:organization") if forge.kind is ForgeKind.GITEA else ("profile",),
        )
        stored = provider.StoredClient(
            secret=registered.credentials.client_secret, tls=forge_ssl_context(forge.authority)
        )
        if forge.kind is ForgeKind.GITHUB:
            return github.GitHubLogin(settings, self._public_url, stored, api_url=api_url_of(forge.url))
        return provider.IdentityProvider(settings, self._public_url, stored)


async def _without_unconfirmed_groups(user: ProviderUser, forge: RegisteredForge) -> ProviderUser:
    login = forge.settings.login
    if login is None:
        return user
    api = forge.api
    stored_ids = login.organization_ids
    try:
        async with asyncio.timeout(_CONFIRM_S):
            claimed = stored_ids.keys() & map(organization_of, user.groups)
            confirmed = {name for name in sorted(claimed) if await _has_id(api, name, stored_ids[name])}
        return replace(user, groups=tuple(one for one in user.groups if organization_of(one) in confirmed))
    except (PistageError, TimeoutError) as error:
        log.warning("cannot confirm the organizations of a login: %s", str(error) or "timeout")
        return replace(user, groups=(), why_no_groups="the Git provider did not confirm their organizations")


async def _has_id(api: ForgeApi, organization: str, stored_id: str) -> bool:
    try:
        if await api.fetch_group_id(organization) == stored_id:
            return True
    except ForgeRefusalError as refusal:
        # 404 means that the name is gone, and so does a redirect, which Gitea sends for a former name.
        is_name_gone = refusal.status == 404 or refusal.status < 400
        if not is_name_gone:
            raise
    log.warning("the groups of %s grant nothing: the organization was renamed, deleted or hidden", organization)
    return False


async def provider_in_use(configured: IdentityProvider | None, stored: StoredSso | None) -> IdentityProvider | None:
    """Return the provider of the setting `sso`, or else the Git provider that has a login, if any."""
    if configured:
        return configured
    return await stored.load() if stored else None
