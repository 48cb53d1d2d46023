"""Access to a repository: its URL and credentials for Git, and the API client of its Git provider."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pkgutil import resolve_name
from typing import Final

import aiohttp

from pistage.core import codec
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.secrets import SECRET_OF_FORGE, SECRET_OF_REPOSITORY
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.http import forge_session
from pistage.master.repositories.forges.interface import ForgeApi, ForgeCredentials, ForgeRepository
from pistage.master.secrets.store import SecretStore
from pistage.master.state.queries.repositories import forge_queries, repository_queries
from pistage.value import Frozen, Hidden
from pistage.wire.git import PROVIDER_OUTAGE, GitRemote

_FOR_AGENT_S: Final = 17.0  # an agent waits 20 s for a master's answer
#: API client classes by provider kind. Each is imported on first use.
_APIS: Final = {
    ForgeKind.GITEA: "pistage.master.repositories.forges.gitea:GiteaApi",
    ForgeKind.GITHUB: "pistage.master.repositories.forges.github:GitHubApi",
    ForgeKind.GITLAB: "pistage.master.repositories.forges.gitlab:GitLabApi",
}


class RepositoryCredentials(Frozen):
    """A repository's encrypted credentials: its webhook secret, or its Git login if it has no Git provider."""

    hook_secret: Hidden[str] = ""
    username: str = ""
    password: Hidden[str] = ""


class RegisteredForge(Frozen, kw_only=False):
    """A registered Git provider ("forge" in identifiers) with its API client.

    The client caches rate limits and tokens, and is shared by all providers with the same server and credentials.
    """

    settings: Forge
    credentials: ForgeCredentials
    api: ForgeApi


def _client_key(forge: Forge, login: ForgeCredentials) -> tuple[str, ...]:
    """Return everything that an API client depends on."""
    return forge.kind, forge.url, forge.authority, forge.app_id, login.token, login.app_key, login.clone_token


@asynccontextmanager
async def asking_for_agent() -> AsyncIterator[None]:
    """Limit the time of the requests to a Git provider that an agent waits for, and mark their temporary errors."""
    try:
        async with asyncio.timeout(_FOR_AGENT_S):
            yield
    except TimeoutError:
        reason = f"the Git provider did not answer within {_FOR_AGENT_S:g} s"
        raise PistageError(Code.UNAVAILABLE, reason, details={PROVIDER_OUTAGE: True}) from None
    except PistageError as error:
        if error.code is Code.UNAVAILABLE:
            raise PistageError(error.code, error.message, hint=error.hint, details={PROVIDER_OUTAGE: True}) from None
        raise


class Remotes:
    """Provides the Git credentials and provider API clients of repositories.

    There is one instance per master; close it on shutdown. Methods raise the same errors as `ForgeRepository`.
    """

    def __init__(self, replica: Replica, secrets: SecretStore) -> None:
        self._replica = replica
        self._secrets = secrets
        self._session: aiohttp.ClientSession | None = None
        self._forges: dict[tuple[str, str], RegisteredForge] = {}

    @property
    def session(self) -> aiohttp.ClientSession:
        """Return the HTTP session for all Git providers."""
        if self._session is None:
            self._session = forge_session()
        return self._session

    async def close(self) -> None:
        """Close the connections to Git providers."""
        if self._session is not None:
            await self._session.close()

    async def credentials_of(self, repository: StoredRepository) -> RepositoryCredentials:
        """Return a repository's own credentials, which are empty if none are stored."""
        async with self._replica.reader.snapshot() as snapshot:
            found = await self._secrets.read(snapshot, repository.project, SECRET_OF_REPOSITORY + repository.name)
        credentials: RepositoryCredentials = codec.from_json(RepositoryCredentials, found.value if found else "{}")
        return credentials

    async def remote_of(self, repository: StoredRepository) -> GitRemote:
        """Return the URL and credentials with which masters and agents fetch a repository.

        The least privileged credentials available are used.
        """
        settings = repository.settings
        if settings.forge:
            forge = await self.load_forge(repository.project, settings.forge)
            if not settings.url.startswith(f"{forge.settings.url}/"):
                await self._refuse_former_url(repository)
            username, password = await forge.api.repository(settings.path).fetch_git_login()
            return GitRemote(url=settings.url, username=username, password=password, authority=forge.settings.authority)
        login = await self.credentials_of(repository)
        return GitRemote(
            url=settings.url, username=login.username, password=login.password, authority=settings.authority
        )

    async def anonymous_remote_of(self, repository: StoredRepository) -> GitRemote:
        """Return a repository's URL and CA certificate, without a request to its Git provider."""
        settings = repository.settings
        if settings.forge:
            forge = await self.load_forge(repository.project, settings.forge)
            return GitRemote(url=settings.url, authority=forge.settings.authority)
        return GitRemote(url=settings.url, authority=settings.authority)

    async def at_forge(self, repository: StoredRepository) -> ForgeRepository | None:
        """Return the provider's API client for a repository, or None if it has no Git provider."""
        settings = repository.settings
        if not settings.forge:
            return None
        return (await self.load_forge(repository.project, settings.forge)).api.repository(settings.path)

    async def load_forge(self, project: str, name: str) -> RegisteredForge:
        """Return a project's Git provider by name. Raises PistageError `not_found` if there is none."""
        async with self._replica.reader.snapshot() as snapshot:
            row = await forge_queries.named(snapshot, project, name)
            sealed = None if row is None else await self._secrets.read(snapshot, project, SECRET_OF_FORGE + name)
        if row is None or sealed is None:
            hint = (
                "each project has its own Git providers, which a cluster administrator adds with pistage forge add; "
                "for a plain Git server, use --url"
            )
            raise PistageError(Code.NOT_FOUND, f"no Git provider {name[:100]!r} in project {project}", hint=hint)
        settings = codec.from_json(Forge, row["spec"])
        credentials = codec.from_json(ForgeCredentials, sealed.value)
        known = self._forges.get((project, name))
        if known is None or (known.settings, known.credentials) != (settings, credentials):
            # The provider is new or has changed. Reuse an API client with the same server and credentials, if any.
            apis = {_client_key(one.settings, one.credentials): one.api for one in self._forges.values()}
            api = apis.get(_client_key(settings, credentials)) or self.api_of(settings, credentials)
            known = self._forges[project, name] = RegisteredForge(settings, credentials, api)
        return known

    async def _refuse_former_url(self, repository: StoredRepository) -> None:
        """Raise PistageError `unavailable` if the repository's URL has changed since `repository` was read.

        That happens when its Git provider gets a new address. The provider's credentials must not go to the old one.
        """
        async with self._replica.reader.single() as snapshot:
            current = await repository_queries.with_id(snapshot, repository.id)
        if current is not None and current.settings.url != repository.settings.url:
            raise PistageError(Code.UNAVAILABLE, "the Git provider's address was changed just now", hint="try again")

    def api_of(self, forge: Forge, credentials: ForgeCredentials) -> ForgeApi:
        """Create an API client for a Git provider, which does not have to be registered yet.

        Raises PistageError `invalid` for a bad private key or CA certificate.
        """
        api: ForgeApi = resolve_name(_APIS[forge.kind])(self.session, forge, credentials)
        return api
