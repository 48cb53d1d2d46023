"""API routes that list, add, change and remove projects, including their quotas and strict project settings."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from aiohttp import web

from pistage.api_types.projects import ListedProject, PurgedRuns, Strictness
from pistage.api_types.requests.projects import ProjectBody
from pistage.config.services import MasterConfig
from pistage.core import codec
from pistage.core.access import DEFAULT_PROJECT, check_project_name
from pistage.core.commands import PutProject, RemoveProject
from pistage.core.machine.create_only import already_exists
from pistage.core.quotas import Quota
from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.access.permissive_defaults import load_open_defaults, load_warnings
from pistage.master.api.create_only import create_key_of, is_create_only
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import page
from pistage.master.repositories.branch_protection import unprotected_branches
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.access import project_queries
from pistage.master.state.queries.repositories import repository_queries
from pistage.master.web import bodies, http
from pistage.master.web.caller import Caller
from pistage.master.web.permissions import Permission
from pistage.value import replace

_EXPECTED: Final = (
    '{"is_public": boolean, "is_strict": boolean, "uses_shared_agents": boolean,'
    ' "quota": {"runs", "cpus_milli", "memory_bytes", "gpus", "stored_bytes": number or null}}'
)
#: One `RemoveProject` command deletes a limited number of runs. A request repeats the command at most this often,
#: because the request must finish within seconds.
_PURGES_MAX: Final = 10


class ProjectHandlers(ClientHandlers, kw_only=False):
    """The routes that manage projects and report what strict mode changes in them."""

    directory: Directory
    settings: MasterConfig

    @Route("GET", "/api/v1/projects", Permission.USER, By.READ, answers={200: PageOf(ListedProject)})
    @summary("List the projects in which the caller has a role, each with its quota and usage.")
    async def list(self, request: web.Request) -> web.Response:
        caller = self.callers.caller_of(request)
        await self.directory.until_current()
        names = sorted(name for name in self.directory.projects if caller.role_in(name) is not None)
        async with self.replica.reader.snapshot() as snapshot:
            return await page(snapshot, await self._views(snapshot, names, caller))

    @Route(
        "PUT",
        "/api/v1/projects/{name}",
        Permission.OPERATOR,
        By.LEADER,
        body=ProjectBody,
        needs_body=False,
        answers={200: ListedProject, 201: ListedProject},
    )
    @summary("""Add or change a project: {"is_public", "is_strict", "uses_shared_agents", "quota": {"runs",
    "cpus_milli", "memory_bytes", "gpus", "stored_bytes"}}. An omitted key stays unchanged; null means no limit.""")
    async def put(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        caller = self.callers.caller_of(request)
        sent = await bodies.read(request, ProjectBody, expected=_EXPECTED)
        is_new = name not in self.directory.projects
        if is_new:
            check_project_name(name)
        elif is_create_only(request) and (name == DEFAULT_PROJECT or name in self.settings.projects):
            # These projects exist even without a row in the database, so `PutProject` would not notice the conflict.
            raise already_exists("project", name)
        async with self.replica.reader.single() as snapshot:
            known = (await project_queries.settings_of(snapshot, [name]))[name]
        given = sent.model_dump(exclude_unset=True)
        command = PutProject(
            name=name,
            owner=caller.name,
            is_public=given.get("is_public", known.is_public),
            is_strict=given.get("is_strict", known.is_strict),
            uses_shared_agents=given.get("uses_shared_agents", known.uses_shared_agents),
            quota=replace(known.quota, **given.get("quota", {})),
            create_key=create_key_of(request),
        )
        await self.replica.propose(command)
        async with self.replica.reader.snapshot() as snapshot:
            (shown,) = await self._views(snapshot, [name], caller)
        return http.answer(shown, status=201 if is_new else 200)

    @Route(
        "DELETE",
        "/api/v1/projects/{name}",
        Permission.OPERATOR,
        By.LEADER,
        query="purge",
        answers={202: PurgedRuns, 204: None},
    )
    @summary("""Remove an empty project; 409 lists what it still contains. ?purge=1 also removes the contents, once
    all runs have finished. After 202, some runs are left: repeat the request.""")
    async def remove(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        if name in self.settings.projects and name != DEFAULT_PROJECT:
            raise PistageError(
                Code.CONFLICT,
                f"project {name} is listed in the masters' `projects` setting",
                hint="see docs/operations/projects.md for how to remove such a project",
            )
        removed = 0
        for _ in range(_PURGES_MAX):
            outcome = await self.replica.propose(RemoveProject(name=name, is_purged=http.is_set(request, "purge")))
            if outcome.value["is_removed"]:
                return web.Response(status=204)
            removed += len(outcome.dropped)
        return http.answer(PurgedRuns(runs_removed=removed), status=202)

    @Route("GET", "/api/v1/strictness", Permission.ADMIN, By.READ, answers={200: Strictness})
    @summary("List the risks that the permissive defaults allow in the project, and how strict mode changes each.")
    async def strictness(self, request: web.Request) -> web.Response:
        name = self.callers.project_of(request)
        async with self.replica.reader.snapshot() as snapshot:
            settings = (await project_queries.settings_of(snapshot, [name]))[name]
            items = await load_open_defaults(snapshot, name)
            warnings = await load_warnings(snapshot, name)
            for repository in await repository_queries.every(snapshot):
                if repository.project == name:
                    warnings += await unprotected_branches(snapshot, repository)
        return http.answer(Strictness(is_strict=settings.is_strict, items=items, warnings=warnings))

    async def _views(self, snapshot: Snapshot, names: Sequence[str], caller: Caller) -> Sequence[ListedProject]:
        settings = await project_queries.settings_of(snapshot, names)
        used = await project_queries.use_of(snapshot, names)
        return [
            {
                "name": name,
                "role": caller.role_in(name) or "",
                "is_configured": name in self.settings.projects,
                "is_public": settings[name].is_public,
                "is_strict": settings[name].is_strict,
                "uses_shared_agents": settings[name].uses_shared_agents,
                "quota": codec.to_plain(Quota, settings[name].quota),
                "used": used[name],
            }
            for name in names
        ]
