"""API routes for project members: listing them, and granting and removing roles.

A member can have two roles in a project. `role_by_hand` was granted through these routes, and `role_by_group` comes
from a single sign-on (SSO) group. Either may be None, and the higher role applies.
"""

from __future__ import annotations

from sqlite3 import Row

from aiohttp import web

from pistage.api_types.access import ProjectMember, UserDependents
from pistage.api_types.requests.access import MemberBody
from pistage.core.access import Role
from pistage.core.commands import PutMember, RemoveMember
from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.access.token_rules import refuse_foreign_service
from pistage.master.api.access.offboarding import DependentTransfer, dependents_response
from pistage.master.api.create_only import create_key_of
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import paginated_response
from pistage.master.secrets.credentials import Credentials
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access import account_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import replace


class MemberHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/members, which manage the roles of users in a project."""

    # The following fields have defaults, because programs written against earlier releases do not pass them.
    credentials: Credentials | None = None
    directory: Directory | None = None

    @Route(
        "GET", "/api/v1/members", Permission.VIEWER, By.READ, query="limit cursor", answers={200: PageOf(ProjectMember)}
    )
    @summary("List the members of the project with their roles; ?limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        return await paginated_response(self.replica, self.callers, request, account_queries.members, _view)

    @Route(
        "PUT",
        "/api/v1/members/{name}",
        Permission.ADMIN,
        By.LEADER,
        not_in_query="role",
        body=MemberBody,
        answers={200: ProjectMember},
    )
    @summary("""Set a user's {"role"} in the project. A higher role from an SSO group still applies.""")
    async def put(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, MemberBody, expected='{"role": "viewer", "runner", "editor" or "admin"}')
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        owner = self.callers.owner_of(request)
        if self.directory is not None:
            await self.directory.until_current()
            refuse_foreign_service(self.directory.accounts, name, project, self.callers.caller_of(request))
        command = PutMember(
            project=project, user=name, role=Role(sent.role), owner=owner, create_key=create_key_of(request)
        )
        await self.replica.propose(command)
        async with self.replica.reader.single() as snapshot:
            if (row := await account_queries.member(snapshot, project, name)) is None:
                raise PistageError(Code.CONFLICT, f"{name} was removed meanwhile", hint="try again")
            return http.answer(await _view(snapshot, row))

    @Route("GET", "/api/v1/members/{name}/dependents", Permission.ADMIN, By.READ, answers={200: UserDependents})
    @summary("""List what stops if a member is removed: everything that runs as the member, or whose credential they
    have seen.""")
    async def dependents(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        async with self.replica.reader.single() as snapshot:
            row = await account_queries.member(snapshot, project, name)
        assert self.directory is not None
        await self.directory.until_current()
        if row is None or (account := self.directory.accounts.get(name)) is None:
            message = f"{name[:70]!r} is not a member of {project!r}"
            raise PistageError(Code.NOT_FOUND, message, hint="`pistage member ls` lists them")
        # The roles that would remain after the removal. A role from an SSO group stays.
        roles = {other: role for other, role in account.roles.items() if other != project}
        if row["role_by_group"]:
            roles |= {project: Role(row["role_by_group"])}
        return await dependents_response(self.replica, account, replace(account, roles=roles))

    @Route(
        "DELETE",
        "/api/v1/members/{name}",
        Permission.ADMIN,
        By.LEADER,
        query="transfer_to",
        answers={204: None, 200: ProjectMember, 201: UserDependents},
    )
    @summary("""Remove a user's role in the project. A role from an SSO group remains: the response is then 200 with
    that role, or 409 if the user had no other. With ?transfer_to=USER, the resources that depend on the member are
    transferred to that user, and the response is 201 with the new secrets.""")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        async with self.replica.reader.single() as snapshot:
            row = await account_queries.member(snapshot, project, name)
        if row is not None and row["role_by_hand"] is None:
            raise PistageError(
                Code.CONFLICT,
                f"{name} is {row['role_by_group']} of {project!r} through an SSO group",
                hint="remove them from the group at the provider, or the group from `sso` of the masters",
            )
        command = RemoveMember(project=project, user=name)
        if "transfer_to" in request.query:
            assert self.credentials is not None
            return await DependentTransfer(self.replica, self.credentials, request).answer(command)
        await self.replica.propose(command)
        async with self.replica.reader.single() as snapshot:
            left = await account_queries.member(snapshot, project, name)
            return web.Response(status=204) if left is None else http.answer(await _view(snapshot, left))


async def _view(_: Snapshot, row: Row) -> ProjectMember:
    by_hand = row["role_by_hand"]
    by_group = row["role_by_group"]
    is_by_group = by_group is not None and (by_hand is None or Role(by_group).includes(Role(by_hand)))
    return {
        "name": row["name"],
        "kind": row["kind"],
        "project": row["project"],
        "role": by_group if is_by_group else by_hand,
        "is_by_group": is_by_group,
        "is_operator": bool(row["is_operator"]),
    }
