"""Loads a repository's row from the state, for the commands that update its refs."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from pistage.core import codec
from pistage.core.machine.outcome import Transaction
from pistage.core.repositories.settings import Repository
from pistage.errors import Code, PistageError
from pistage.value import Frozen

#: The columns for `StoredRepository.of`.
COLUMNS: Final = (
    "id, project, name, owner, fence, default_branch, has_heads, problem, is_lost, is_restored, status_scope, "
    "forge_id, standing, organization_id, spec"
)


class RepositoryStanding(StrEnum):
    """Whether the repository at the configured URL is still the one that was originally added."""

    SAME = "same"
    UNCONFIRMED = "unconfirmed"  # refs changed while the Git provider did not confirm the repository's id
    REPLACED = "replaced"
    TRANSFERRED = "transferred"  # to another owner, whom no admin has accepted yet


class StoredRepository(Frozen):
    """A Git repository's settings and sync status, as stored in the `repository` table."""

    id: str
    project: str
    name: str
    owner: str
    fence: int  # the Raft log index of the repository's last change
    default_branch: str
    has_heads: bool  # false until its initial refs are recorded
    problem: str
    settings: Repository
    is_lost: bool = False  # its server reports it as moved or unknown, or denies access
    is_restored: bool = False  # its refs come from a backup, so newer commits may have run already
    status_scope: str = ""  # added to the names of its commit statuses if another repository had the URL first
    forge_id: str = ""  # its id at the Git provider; "" until the provider reports it
    standing: RepositoryStanding = RepositoryStanding.SAME
    organization_id: str = ""

    @staticmethod
    def of(row: tuple[object, ...]) -> StoredRepository:
        """Create a `StoredRepository` from a row with `COLUMNS`."""
        plain = dict(zip(COLUMNS.split(", "), row, strict=True))
        settings = codec.from_json(Repository, str(plain.pop("spec")))
        stored: StoredRepository = codec.from_plain(StoredRepository, plain | {"settings": settings})
        return stored


def repository_with_id(tx: Transaction, repository_id: str) -> StoredRepository:
    """Return the repository with this id. Raise PistageError `not_found` if it was removed."""
    row = tx.db.execute(f"SELECT {COLUMNS} FROM repository WHERE id = ?", (repository_id,)).fetchone()
    if row is None:
        raise PistageError(Code.NOT_FOUND, "the repository was removed")
    return StoredRepository.of(tuple(row))
