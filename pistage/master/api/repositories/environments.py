"""API routes for environments: deployment rules, history, rollbacks, and the commits that a deployment adds."""

from __future__ import annotations

import asyncio
import hashlib
import shlex
from collections.abc import Callable
from functools import partial
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.environments import DeploymentChanges, Environment, ShownEnvironment
from pistage.api_types.requests.environments import EnvironmentBody, RollbackBody
from pistage.api_types.runs import Run
from pistage.core import codec
from pistage.core.commands import DeleteEnvironment, PutEnvironment, RetryRun
from pistage.core.model import State
from pistage.core.partial_retry import kept_when_rolling_back
from pistage.core.repositories.environments import ENVIRONMENT_NAMES, EnvironmentRule, is_environment_name
from pistage.core.repositories.ref_rules import REF_PATTERNS, is_ref_pattern
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers, run_response
from pistage.master.api.idempotency import idempotency_key
from pistage.master.api.pagination import paginated_response
from pistage.master.api.views.runs import WhyWaiting
from pistage.master.repositories.watcher import Watcher
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from pistage.master.state.queries.repositories import deployment_queries, environment_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission

_ONE: Final = "/api/v1/environments/{name}"
_COMMITS_MAX: Final = 50
_COMMITS_S: Final = 20.0


class EnvironmentHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/environments, and the route that lists the commits of a deployment."""

    watcher: Watcher
    why_waiting: WhyWaiting
    refuse_unless_space: Callable[[], None]

    @Route(
        "GET",
        "/api/v1/environments",
        Permission.VIEWER,
        By.READ,
        query="pipeline limit cursor",
        answers={200: PageOf(Environment)},
    )
    @summary("List environments with their current deployments; ?pipeline= selects a pipeline's; &limit= &cursor=.")
    async def list(self, request: web.Request) -> web.Response:
        load = partial(environment_queries.page, pipeline=request.query.get("pipeline"))
        return await paginated_response(self.replica, self.callers, request, load, environment_queries.environment_view)

    @Route("GET", _ONE, Permission.VIEWER, By.READ, answers={200: ShownEnvironment})
    @summary("Show an environment with its last 100 deployments, and what a rollback would deploy.")
    async def show(self, request: web.Request) -> web.Response:
        return await self._answer(request)

    async def _answer(self, request: web.Request) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            project, name = self.callers.project_of(request), request.match_info["name"]
            return http.answer(await environment_queries.shown(snapshot, project, name))

    @Route(
        "PUT",
        _ONE,
        Permission.ADMIN,
        By.LEADER,
        not_in_query="repositories branches tags",
        body=EnvironmentBody,
        answers={200: ShownEnvironment},
    )
    @summary('Replace the deployment rule: {"repositories", "branches", "tags"}. {} removes the rule.')
    async def put(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, EnvironmentBody, expected='{"repositories": […], "branches": […]}')
        if not is_environment_name(name := request.match_info["name"]):
            message = f"{name[:200]!r} is not a valid environment name"
            raise PistageError(Code.INVALID, message, hint=ENVIRONMENT_NAMES)
        for pattern in (*sent.branches, *sent.tags):
            if not sent.repositories:
                raise PistageError(Code.INVALID, "branches and tags require a repository", hint="name one with --repo")
            if not is_ref_pattern(pattern):
                raise PistageError(Code.INVALID, f"{pattern!r} is not a valid branch or tag pattern", hint=REF_PATTERNS)
        rule = EnvironmentRule(repositories=sent.repositories, branches=sent.branches, tags=sent.tags)
        await self.replica.propose(PutEnvironment(project=self.callers.project_of(request), name=name, rule=rule))
        return await self._answer(request)

    @Route("DELETE", _ONE, Permission.ADMIN, By.LEADER, answers={204: None})
    @summary("Delete an environment with its rule and history. 409 while a deployment to it is waiting or running.")
    async def delete(self, request: web.Request) -> web.Response:
        project, name = self.callers.project_of(request), request.match_info["name"]
        await self.replica.propose(DeleteEnvironment(project=project, name=name))
        return web.Response(status=204)

    @Route(
        "POST",
        _ONE + "/rollback",
        Permission.RUNNER,
        By.LEADER,
        not_in_query="to",
        body=RollbackBody,
        needs_body=False,
        answers={201: Run, 200: Run},
    )
    @summary("""Repeat the previous successful deployment, or the one in the run {"to"}, as a retry with that run's
    artifacts. 409 if the artifacts are gone, or while another rollback is unfinished.""")
    async def roll_back(self, request: web.Request) -> web.Response:
        project, name = self.callers.project_of(request), request.match_info["name"]
        owner, key = self.callers.owner_of(request), idempotency_key(request)
        body = await http.read_body(request)
        sent = bodies.parse(body, RollbackBody, expected='{"to": run}, or nothing for the previous success')
        key, digest = key and f"{project}/{owner}/{key}", hashlib.sha256(f"rollback\0{name}\0".encode() + body)
        async with self.replica.reader.snapshot() as snapshot:
            earlier = key and await run_queries.earlier_request(snapshot, key, [digest.hexdigest()], wire.now_ms())
        if earlier:
            return await run_response(self.replica, earlier[0][0], self.why_waiting)
        self.refuse_unless_space()
        async with self.replica.reader.snapshot() as snapshot:
            target = await _target_of(snapshot, project, name, sent.to)
            ended = await run_queries.run_to_retry(snapshot, target["run_id"])
        if not State(ended.state).is_terminal:  # for example, it awaits approval for another environment
            hint = f"wait for it, or end it with pistage cancel {shlex.quote(ended.title)}; then roll back"
            raise PistageError(Code.CONFLICT, f"the rollback repeats {ended.title}, which has not finished", hint=hint)
        command = RetryRun(
            run_id=wire.new_id(),
            retry_of=target["run_id"],
            owner=owner,
            kept=kept_when_rolling_back(ended.tasks, target["task"], ended.title),
            rolls_back=name,
            request_key=key,
            request_sha256=digest.hexdigest(),
        )
        made = (await self.replica.propose(command)).value
        status = 201 if made["is_new"] else 200
        return await run_response(self.replica, str(made["run_id"]), self.why_waiting, status=status)

    @Route(
        "GET",
        "/api/v1/runs/{id}/changes",
        Permission.VIEWER,
        By.LEADER_READ,
        query="task",
        answers={200: DeploymentChanges},
    )
    @summary("List up to 50 commits that ?task= would add to its environment, or that a rollback would revert.")
    async def changes(self, request: web.Request) -> web.Response:
        task = request.query.get("task", "")
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=task or None)
            if (own := await environment_queries.of_task(snapshot, run_id, task)) is None:
                raise PistageError(Code.NOT_FOUND, f"no task {task[:200]!r} of this run deploys", hint="give ?task=")
            current = await environment_queries.current(snapshot, self.callers.project_of(request), own["environment"])
            repository = await deployment_queries.repository_of(snapshot, own["repository_id"])
        found, problem = [], "the run does not belong to a repository"
        if repository is not None:
            since = current["commit_id"] if current and current["repository"] == own["repository"] else None
            span = (own["commit_id"], since) if own["is_rollback"] and since else (since, own["commit_id"])
            try:
                async with asyncio.timeout(_COMMITS_S):
                    found, problem = await self.watcher.history_of(repository).log(*span, _COMMITS_MAX + 1), ""
            except (PistageError, TimeoutError) as error:
                problem = f"the repository cannot be read: {str(error) or 'timed out'}"
        changes = DeploymentChanges(
            environment=own["environment"],
            current=environment_queries.optional_view(current),
            is_rollback=bool(own["is_rollback"]),
            commits=[{"commit": one, "author": author, "subject": text} for one, author, text in found[:_COMMITS_MAX]],
            has_more=len(found) > _COMMITS_MAX,
            problem=problem,
        )
        return http.answer(changes)


async def _target_of(snapshot: Snapshot, project: str, name: str, run: str | None) -> Row:
    """Return the deployment that a rollback should repeat. Raises PistageError if there is no eligible deployment."""
    environment = await environment_queries.named(snapshot, project, name)
    rule = codec.from_json(EnvironmentRule, environment["rule"])
    hint = "pistage environment show lists the successful deployments; select one with --to"
    if run is None:
        target = await environment_queries.previous_success(snapshot, project, name)
    else:
        run_id = await run_queries.resolve_run(snapshot, run, project)
        target = await environment_queries.success_of(snapshot, name, run_id)
    if target is None:
        message = (
            f"{name!r} has no earlier successful deployment"
            if run is None
            else f"{run[:200]} has no successful deployment to {name!r}"
        )
        raise PistageError(Code.CONFLICT, message, hint=hint)
    title = f"{target['pipeline']}#{target['number']}"
    if not target["has_run"]:
        raise PistageError(
            Code.CONFLICT, f"the previous successful deployment is in run {title}, which was removed", hint=hint
        )
    if rule.repositories:
        is_allowed, allowed = rule.allows(target["repository_id"], target["ref"] or ""), rule.text
    else:
        is_allowed, allowed = target["is_protected"] or environment["home_id"] is None, "a default branch"
    if not is_allowed:  # fail here, because a deployment that is rejected later would mark its commit as failed
        message = f"{title} may no longer deploy to {name!r}, which is for {allowed}"
        raise PistageError(Code.CONFLICT, message, hint=f"{hint}, or allow its ref with pistage environment set")
    return target
