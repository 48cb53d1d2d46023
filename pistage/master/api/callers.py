"""Resolves the caller and the project of an API request, and checks permissions inside handlers."""

from __future__ import annotations

from collections.abc import Mapping

from aiohttp import web

from pistage.core.access import CLUSTER, DEFAULT_PROJECT, LOCAL, RESERVED_NAMES, Project
from pistage.core.commands import versions
from pistage.errors import PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from pistage.master.web import client_address
from pistage.master.web.caller import ANONYMOUS_CALLER, CALLER, PROJECT_OF_RUN, Caller, project_named
from pistage.master.web.permissions import Permission, no_project, refuse_unless_permitted, visible_projects
from pistage.value import Frozen


class Callers(Frozen):
    """Gives handlers the caller, project and permissions of a request that has passed authentication."""

    has_token: bool
    projects: Mapping[str, Project]

    @property
    def cluster_owner(self) -> str:
        """Return the name that is recorded as the owner, for example of a run, when the caller is not a user.

        The name is `CLUSTER` for callers with the cluster token, or `LOCAL` if the master requires no token.
        """
        return CLUSTER if self.has_token else LOCAL

    def caller_of(self, request: web.Request) -> Caller:
        """Return the authenticated caller, or `ANONYMOUS_CALLER` on routes that need no credential.

        The identity comes from the credential, never from a field of the request.
        """
        caller: Caller = request.get(CALLER, ANONYMOUS_CALLER)
        return caller

    def owner_of(self, request: web.Request) -> str:
        """Return the name to record as the owner of an object that the request creates, such as a run.

        This is the caller's name. Routes that need no credential have no caller, and use the default name
        `cluster_owner`.
        """
        caller = request.get(CALLER)
        return self.cluster_owner if caller is None else caller.name

    def known_by_of(self, request: web.Request, command_version: int) -> tuple[str, ...]:
        """Return the other users who have seen the request's API token, and so could have sent the request.

        If Alice created the token for the service account `ci`, the caller is `ci` and the result is ("alice",). These
        users also count as starters and owners of what the request creates. The result is empty until the cluster's
        `command_version` is new enough to record them.
        """
        if command_version < versions.ENVIRONMENT_RULES_SINCE:
            return ()
        caller = self.caller_of(request)
        return tuple(name for name in caller.witnesses if name != caller.name and name not in RESERVED_NAMES)

    def address_of(self, request: web.Request) -> str:
        """Return the client's IP address."""
        return client_address.address_of(request)

    def project_of(self, request: web.Request) -> str:
        """Return the project of a request. Raises PistageError `not_found` if the project does not exist."""
        caller = self.caller_of(request)
        project = project_named(request, caller)
        if project not in self.projects:
            raise no_project(project, caller, self.projects)
        return project

    def projects_of(self, request: web.Request) -> list[str]:
        """Return the names of the projects that the caller can see."""
        return [project.name for project in visible_projects(self.caller_of(request), self.projects)]

    def is_visitor(self, request: web.Request) -> bool:
        """Return whether the caller has no role in the project, and so has access only because it is public."""
        caller = self.caller_of(request)
        return caller.role_in(project_named(request, caller)) is None

    async def run_of(
        self, request: web.Request, snapshot: Snapshot, reference: str | None = None, *, task: str | None = None
    ) -> str:
        """Return the id of the run that `reference` names. By default, the reference comes from the request path.

        Raises PistageError `not_found` if the run does not exist or is in another project. If `task` is given, the run
        must also have a task with that name. Remote runs, which test a user's working tree, are hidden from a visitor
        of a public project.

        As an exception, a cluster administrator who uses the `default` project can refer to the runs of all projects.
        The request is then attributed to the run's project.
        """
        project = self.project_of(request)
        is_anywhere = project == DEFAULT_PROJECT and self.caller_of(request).is_operator
        reference = request.match_info["id"] if reference is None else reference
        run_id, request[PROJECT_OF_RUN] = await run_queries.find_run(
            snapshot, reference, project, is_anywhere=is_anywhere, hides_remote=self.is_visitor(request)
        )
        if task is not None:
            await run_queries.refuse_unless_task(snapshot, run_id, task)
        return run_id

    def require(self, request: web.Request, needed: Permission) -> None:
        """Raise PistageError unless the caller has the permission `needed`.

        This is for routes whose required permission depends on the request body.
        """
        caller = self.caller_of(request)
        refuse_unless_permitted(caller, needed, project_named(request, caller), self.projects)

    def may(self, request: web.Request, needed: Permission) -> bool:
        """Return whether the caller has the permission `needed`."""
        try:
            self.require(request, needed)
        except PistageError:
            return False
        return True
