"""The way to a repository: its address and credentials for Git, and the API of its forge."""

from __future__ import annotations

from dataclasses import dataclass, field

from pistage.core import codec
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.secrets import SECRET_OF_REPOSITORY
from pistage.master.group.replica import Replica
from pistage.master.repositories.forges.interface import ForgeRepository
from pistage.master.secrets.store import SecretStore
from pistage.wire.git import GitRemote


@dataclass(frozen=True, slots=True, kw_only=True)
class RepositoryCredentials:
    """What is sealed of a repository: the secret of its hook, or the login of one without a forge."""

    hook_secret: str = field(default="", repr=False)
    username: str = ""
    password: str = field(default="", repr=False)


class Remotes:
    """One per master; close it at the end. Its calls raise PistageError as those of `ForgeRepository` do."""

    def __init__(self, replica: Replica, secrets: SecretStore) -> None:
        self._replica, self._secrets = replica, secrets

    async def close(self) -> None:
        """Close the connections to forges."""

    async def credentials_of(self, repository: StoredRepository) -> RepositoryCredentials:
        """Its own credentials; empty ones if it has none."""
        async with self._replica.reader.snapshot() as snapshot:
            found = await self._secrets.read(snapshot, repository.project, SECRET_OF_REPOSITORY + repository.name)
        credentials: RepositoryCredentials = codec.from_json(RepositoryCredentials, found.value if found else "{}")
        return credentials

    async def remote_of(self, repository: StoredRepository) -> GitRemote:
        """For Git on masters and agents, with the least rights that can be had."""
        login, settings = await self.credentials_of(repository), repository.settings
        return GitRemote(
            url=settings.url, username=login.username, password=login.password, authority=settings.authority
        )

    async def at_forge(self, repository: StoredRepository) -> ForgeRepository | None:
        """The repository at its forge; None if it has none."""
        return None
