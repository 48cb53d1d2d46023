"""For whom a request is made, and in which project."""

from __future__ import annotations

from collections.abc import Mapping

from aiohttp import web

from pistage.core.access import CLUSTER, DEFAULT_PROJECT, LOCAL, Project
from pistage.errors import PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from pistage.master.web import client_address
from pistage.master.web.caller import CALLER, NOBODY, PROJECT_OF_RUN, Caller, project_named
from pistage.master.web.permissions import Permission, no_project, refuse_unless_permitted, visible_projects
from pistage.value import Frozen


class Callers(Frozen):
    """Tells the caller and the project of requests that are admitted."""

    has_token: bool
    projects: Mapping[str, Project]

    @property
    def cluster_owner(self) -> str:
        """The name of everybody who shows the token, or needs none."""
        return CLUSTER if self.has_token else LOCAL

    def caller_of(self, request: web.Request) -> Caller:
        """The sender, from the credential and never from a field of the request. `NOBODY` on routes that are open."""
        caller: Caller = request.get(CALLER, NOBODY)
        return caller

    def owner_of(self, request: web.Request) -> str:
        """The name of the sender; `cluster_owner` on routes that are open."""
        caller = request.get(CALLER)
        return self.cluster_owner if caller is None else caller.name

    def address_of(self, request: web.Request) -> str:
        """The IP address of the sender."""
        return client_address.address_of(request)

    def project_of(self, request: web.Request) -> str:
        """The project of a request. PistageError `not_found` if there is no such project."""
        caller = self.caller_of(request)
        project = project_named(request, caller)
        if project not in self.projects:
            raise no_project(project, caller, self.projects)
        return project

    def projects_of(self, request: web.Request) -> list[str]:
        """The names of the projects that the sender can see."""
        return [project.name for project in visible_projects(self.caller_of(request), self.projects)]

    def is_visitor(self, request: web.Request) -> bool:
        """Whether the sender has no role in the project, and so is let in only because that is public."""
        caller = self.caller_of(request)
        return caller.role_in(project_named(request, caller)) is None

    async def run_of(
        self, request: web.Request, snapshot: Snapshot, reference: str | None = None, *, task: str | None = None
    ) -> str:
        """The id of the run in `reference`, else in the path. PistageError `not_found`, also in another project.

        An operator in `default` finds the runs of all projects. From here on the request is in that of the run.
        With `task`, the run must have a task of that name.
        """
        project = self.project_of(request)
        is_anywhere = project == DEFAULT_PROJECT and self.caller_of(request).is_operator
        run_id, request[PROJECT_OF_RUN] = await run_queries.find_run(
            snapshot, request.match_info["id"] if reference is None else reference, project, is_anywhere=is_anywhere
        )
        if task is not None:
            await run_queries.refuse_unless_task(snapshot, run_id, task)
        return run_id

    def require(self, request: web.Request, needed: Permission) -> None:
        """PistageError unless the caller has a permission. For routes that declare that it depends on the body."""
        caller = self.caller_of(request)
        refuse_unless_permitted(caller, needed, project_named(request, caller), self.projects)

    def may(self, request: web.Request, needed: Permission) -> bool:
        """Whether the caller has a permission."""
        try:
            self.require(request, needed)
        except PistageError:
            return False
        return True
