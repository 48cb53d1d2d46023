"""Reads the IDs and paths of repositories from the responses of any Git provider."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.http import ForgeHttp, ForgeItem
from pistage.master.repositories.forges.interface import ForgeLocation
from pistage.validation import AlternativeKeys, Model


class LocatedRepository(ForgeItem):
    """A repository, as returned by any Git provider."""

    path: Annotated[str, AlternativeKeys(("full_name", "path_with_namespace"))] = ""
    owner: ForgeItem | None = None
    namespace: ForgeItem | None = None  # GitLab's owner
    archived: bool = False
    mirror: bool = False
    marked_for_deletion_on: str | None = None  # GitLab's
    marked_for_deletion_at: str | None = None  # the same field in older versions of GitLab

    @property
    def location(self) -> ForgeLocation:
        owner = self.namespace or self.owner
        owner_id = str(owner.id) if owner else ""
        return ForgeLocation(
            id=str(self.id),
            path=self.path,
            is_marked_for_deletion=bool(self.marked_for_deletion_on or self.marked_for_deletion_at),
            owner_id=owner_id,
            organization_id="" if self.mirror else owner_id,
        )


class _WrappedPage(Model):
    repositories: Annotated[list[LocatedRepository], AlternativeKeys(("data", "repositories"))]


async def fetch_locations(http: ForgeHttp, path: str, token: str) -> list[ForgeLocation]:
    """Return the active repositories of a list whose `path` asks for pages of 100."""
    return _active(await http.fetch_all(LocatedRepository, path, token, per_page=100, most=limits.REPOSITORIES_MAX))


async def fetch_wrapped_locations(http: ForgeHttp, path: str, token: str) -> list[ForgeLocation]:
    """Return the active repositories of a list whose pages are objects instead of arrays."""
    found = list[LocatedRepository]()
    number = 1
    while page := (await http.fetch(_WrappedPage, f"{path}&page={number}", token)).repositories:
        found = found + page
        number = number + 1
        if len(found) > limits.REPOSITORIES_MAX:
            raise PistageError(Code.TOO_LARGE, f"the Git provider lists over {limits.REPOSITORIES_MAX} repositories")
    return _active(found)


def _active(listed: Iterable[LocatedRepository]) -> list[ForgeLocation]:
    """Return the locations of the repositories that are not archived, marked for deletion, or mirrors.

    Mirrors are omitted because whoever can push to the original would run code in the project.
    """
    active = []
    for one in listed:
        if not (one.archived or one.mirror or one.location.is_marked_for_deletion):
            active.append(one.location)
    return active
