"""API routes that list the repositories of a Git provider ("forge"), and that follow patterns of repositories.

To "follow" a pattern such as `shop/*` means that the leader adds each matching repository to the project as it appears.
`PatternFollower` is the loop that does so.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Sequence
from typing import Final

from aiohttp import web

from pistage.api_types.forges import AvailableRepositories, AvailableRepository
from pistage.api_types.requests.forges import RepositoryBody
from pistage.core import codec, limits
from pistage.core.commands import AuditEntry
from pistage.core.machine.create_only import already_exists
from pistage.core.repositories.addresses import check_name, check_pattern, has_same_owner, matches_pattern
from pistage.core.repositories.settings import FollowedPattern, Forge
from pistage.errors import Code, PistageError
from pistage.master.api.create_only import is_create_only
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.repositories.forge_store import ForgeStore, provider_errors_as_conflict
from pistage.master.api.repositories.forges import why_not_followed
from pistage.master.api.repositories.setup import RepositoryAddition, RepositorySetupHandlers, read_repository_body
from pistage.master.audit.recorder import AuditRecorder, RequestAuditEntry
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.forges.interface import ForgeLocation
from pistage.master.repositories.forges.request_queue import Requester, RequestPriority
from pistage.master.repositories.remotes import Remotes
from pistage.master.repositories.retries import problem_of
from pistage.master.state.queries.repositories import forge_queries, repository_queries
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

_FOLLOWED: Final = "/api/v1/forges/{name}/followed"
_LIST_S: Final = 40.0  # clients wait 45 s for a response
_FOLLOW_EVERY_S = 120.0


class PatternHandlers(ClientHandlers, kw_only=False):
    """The routes that list a Git provider's repositories, and follow patterns of them."""

    remotes: Remotes
    forge_store: ForgeStore

    @Route(
        "GET",
        "/api/v1/forges/{name}/repositories",
        Permission.ADMIN,
        By.LEADER,
        query="pattern",
        answers={200: AvailableRepositories},
    )
    @summary("""List the repositories that a Git provider's credentials can access, except archived ones and mirrors;
    ?pattern= selects some of one owner.""")
    async def list(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        if pattern := request.query.get("pattern"):
            check_pattern(pattern)
        found = await self._fetch(project, name)
        if pattern:
            found = [one for one in found if matches_pattern(one.path, pattern)]
        items = await _compare(self.replica, project, name, found)
        return http.answer(AvailableRepositories(items=sorted(items.values(), key=lambda one: one["path"].lower())))

    @Route("PUT", _FOLLOWED, Permission.OPERATOR, By.LEADER, query="project", body=RepositoryBody, answers={204: None})
    @summary("""Follow a pattern in ?project=: add each matching repository as it appears, unless it was removed. The
    body is that of a repository, with the pattern as its {"path"}. Omitted keys keep their values.""")
    async def follow(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        sent = await read_repository_body(request)
        pattern = sent.path.lower()
        check_pattern(pattern)
        if sent.forge != name or sent.move:
            raise PistageError(Code.INVALID, "expected this Git provider as forge, and no move")
        self.forge_store.refuse_unless_ready()
        listed = await self._fetch(project, name)
        # Look up the provider's ID of the pattern's owner, such as `shop` in `shop/*`, from one of its repositories.
        owner_id = next((one.owner_id for one in listed if has_same_owner(one.path, pattern)), "")
        if not owner_id:
            message = f"the Git provider {name} lists no repository of {pattern.rpartition('/')[0]}"
            raise PistageError(Code.NOT_FOUND, message, hint="check the name, and give the credentials access to one")
        # These are Pistage users: the caller, and then any others who created the caller's API token.
        owners = (self.callers.owner_of(request), *self.callers.known_by_of(request, self.replica.command_version))
        followed = FollowedPattern(pattern=pattern, owner_id=owner_id, owners=owners, request=_settings_text(sent))
        await self._replace(request, pattern, followed)
        return web.Response(status=204)

    @Route("DELETE", _FOLLOWED, Permission.OPERATOR, By.LEADER, query="project pattern", answers={204: None})
    @summary("Stop following ?pattern= in ?project=. Its repositories remain.")
    async def unfollow(self, request: web.Request) -> web.Response:
        await self._replace(request, request.query.get("pattern", "").lower(), new=None)
        return web.Response(status=204)

    async def _replace(self, request: web.Request, pattern: str, new: FollowedPattern | None) -> None:
        """Replace the provider's entry for `pattern` with `new`. If `new` is None, stop following the pattern."""
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        async with self.forge_store.locks.forges:
            forge = (await self.remotes.load_forge(project, name)).settings
            is_followed = any(one.pattern == pattern for one in forge.followed)
            followed = tuple(one for one in forge.followed if one.pattern != pattern)
            if new is not None:
                if is_create_only(request) and is_followed:
                    raise already_exists("pattern", pattern)
                if is_followed:
                    stored = next(one for one in forge.followed if one.pattern == pattern)
                    new = replace(new, request=json.dumps(json.loads(stored.request) | json.loads(new.request)))
                # The new pattern goes first, because a repository gets the settings of the first pattern that matches.
                followed = (new, *followed)
            elif not is_followed:
                raise PistageError(Code.NOT_FOUND, f"{pattern[:100]!r} is not followed", hint="see pistage forge ls")
            if len(followed) > limits.FILTER_PATTERNS_MAX:
                message = f"a Git provider has at most {limits.FILTER_PATTERNS_MAX} followed patterns"
                raise PistageError(Code.CONFLICT, message, hint="remove some with pistage repo unfollow")
            await self.forge_store.put(request, project, name, replace(forge, followed=followed))

    async def _fetch(self, project: str, name: str) -> Sequence[ForgeLocation]:
        api = (await self.remotes.load_forge(project, name)).api
        try:
            async with provider_errors_as_conflict(), asyncio.timeout(_LIST_S):
                return await api.fetch_repositories()
        except TimeoutError:
            message = f"the Git provider did not list its repositories within {_LIST_S:g} s"
            raise PistageError(Code.CONFLICT, message, hint="try again, or add each one by its path") from None


class PatternFollower(Frozen, kw_only=False):
    """Adds the new repositories of followed patterns, on behalf of the administrators who follow them."""

    setup: RepositorySetupHandlers
    audit: AuditRecorder

    async def serve(self) -> None:
        """Look for new repositories until cancelled. Run this on the leader."""
        while True:
            await asyncio.sleep(_FOLLOW_EVERY_S)
            async with self.setup.replica.reader.single() as snapshot:
                forges = await forge_queries.with_patterns(snapshot)
            for project, name in forges:
                with Requester(RequestPriority.POLL).acting():  # sets the priority of the requests to the provider
                    if problem := await problem_of(self._follow(project, name)):
                        log.warning("project=%s provider=%s cannot list repositories: %s", project, name, problem)

    async def _follow(self, project: str, name: str) -> None:
        """Add the repositories of the provider `name` that match a followed pattern and are new to the project."""
        forge = await self.setup.remotes.load_forge(project, name)
        listed = await forge.api.fetch_repositories()
        for followed in forge.settings.followed:
            if not _is_owner_listed(followed, listed):
                reason = "its owner was renamed, or has no repository that the credentials can access"
                log.warning("project=%s provider=%s %s adds nothing: %s", project, name, followed.pattern, reason)
        found = [one for one in listed if _pattern_of(forge.settings, one)]
        compared = await _compare(self.setup.replica, project, name, found)
        for location, item in compared.items():
            if item["name"]:  # the project already has it
                continue
            problem = item["problem"] or await problem_of(self._add(project, name, location))
            if problem:
                log.warning("project=%s provider=%s cannot add %r: %s", project, name, location.path, problem)

    async def _add(self, project: str, name: str, location: ForgeLocation) -> None:
        """Add one repository. The patterns are read again, because adding the previous ones may have taken minutes."""
        check_name(location.path, "a repository", has_slashes=True)
        async with self.setup.alone_with(project, location.path) as known:
            async with self.setup.replica.reader.snapshot() as snapshot:
                row = await forge_queries.named(snapshot, project, name)
                if known or row is None:  # in the meantime, the repository was added or the provider was deleted
                    return
                followed = _pattern_of(codec.from_json(Forge, row["spec"]), location)
                if not followed:
                    return
                if reason := await why_not_followed(snapshot, followed):
                    raise PistageError(Code.FORBIDDEN, reason)
            sent = replace(RepositoryBody.model_validate_json(followed.request), path=location.path)
            token_creators = followed.owners[1:]
            addition = RepositoryAddition(
                project=project,
                name=sent.path,
                owner=followed.owners[0],  # the user who follows the pattern
                known_by=token_creators,
                sent=sent,
                known=None,
            )
            entry = AuditEntry(user=addition.owner, project=project, action="repositories.follow", target=addition.name)
            # There is no HTTP request from which to build the audit log entry, so supply this fixed entry.
            with self.audit.witnessed_by(RequestAuditEntry(lambda _: entry)):
                await self.setup.add_at_forge(addition)


def _settings_text(sent: RepositoryBody) -> str:
    """Return the settings that a request names, as JSON. Null names none, except that it stops polling."""
    given = sent.model_dump(exclude_unset=True)
    return json.dumps({key: value for key, value in given.items() if value is not None or key == "poll_s"})


def _is_owner_listed(followed: FollowedPattern, listed: Sequence[ForgeLocation]) -> bool:
    """Return whether a listed repository belongs to the pattern's owner, both by the owner's ID and by its name."""
    return any(one.owner_id == followed.owner_id and has_same_owner(one.path, followed.pattern) for one in listed)


def _pattern_of(forge: Forge, location: ForgeLocation) -> FollowedPattern | None:
    """Return the first followed pattern that matches a repository. Return None if none does, or if it was removed."""
    of_owner = (one for one in forge.followed if one.owner_id == location.owner_id)
    found = next((one for one in of_owner if matches_pattern(location.path, one.pattern)), None)
    was_removed = location.id in forge.removed_ids or location.path.lower() in forge.removed_ids
    return None if was_removed else found


async def _compare(
    replica: Replica, project: str, forge: str, found: Sequence[ForgeLocation]
) -> dict[ForgeLocation, AvailableRepository]:
    """Match a provider's repositories with the project's, by the provider's ID or, if none is stored, by path.

    An item has a `name` if the project already has the repository. It has a `problem` if the repository has moved, or
    another one has its name. Adding repositories in bulk must not move or replace a stored one, which has secrets.
    """
    async with replica.reader.single() as snapshot:
        stored = await repository_queries.of_project(snapshot, project)
    names = {one.name for one in stored}
    at_forge = [one for one in stored if one.settings.forge == forge]
    by_id_or_path = {one.forge_id or one.settings.path.lower(): one for one in at_forge}
    items = {}
    for location in found:
        path = location.path
        problem = ""
        known = by_id_or_path.get(location.id) or by_id_or_path.get(path.lower())
        if known is None:
            problem = "another repository has this name: see --name of `pistage repo add`" if path in names else ""
        elif known.settings.path.lower() == path.lower():
            path = known.settings.path
        else:
            problem = f"it has moved: see `pistage repo show {known.name}`"
        items[location] = AvailableRepository(path=path, name=known.name if known else None, problem=problem)
    return items
