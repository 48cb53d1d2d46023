"""API routes for environments: deployment rules, history, rollbacks, and the commits that a deployment adds.

Several environments can have one name, and differ in their "scope", which is usually the repository that owns them. A
request selects one with `?repository=`. Without that parameter, `repository` is "".

A "pause" holds deployments back. Its cause is a freeze by an admin, a rollback, a lost attempt, or the restore of the
cluster from a backup. A "retirement" is a deployment that removes a preview environment.
"""

from __future__ import annotations

import asyncio
import hashlib
import shlex
from collections.abc import Callable, Sequence
from functools import partial
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.environments import DeployedCommit, DeploymentChanges, Environment, ShownEnvironment
from pistage.api_types.requests.environments import EnvironmentBody, FreezeBody, ResumeEnvironmentBody, RollbackBody
from pistage.api_types.runs import Run
from pistage.core import codec
from pistage.core.approvals import APPROVERS, is_approver
from pistage.core.commands import (
    DeleteEnvironment,
    FreezeEnvironment,
    PutEnvironment,
    ResumeEnvironment,
    RetryRun,
    versions,
)
from pistage.core.machine.environment_scopes import EnvironmentKey
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.model import State
from pistage.core.partial_retry import kept_when_rolling_back
from pistage.core.reason_sentences import paused_text
from pistage.core.repositories.environments import (
    ENVIRONMENT_NAMES,
    EnvironmentRule,
    PauseKind,
    is_environment_name,
)
from pistage.core.repositories.ref_rules import REF_PATTERNS, is_ref_pattern
from pistage.errors import Code, PistageError
from pistage.master.api.create_only import create_key_of
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers, run_response
from pistage.master.api.idempotency import idempotency_key
from pistage.master.api.pagination import paginated_response
from pistage.master.api.repositories import rollback_targets
from pistage.master.api.views.approver_warnings import unknown_approvers
from pistage.master.api.views.branch_warnings import branch_warnings
from pistage.master.api.views.runs import WhyWaiting
from pistage.master.repositories.watcher import Watcher
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from pistage.master.state.queries.repositories import deployment_queries, environment_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import Frozen

_ENVIRONMENT_PATH: Final = "/api/v1/environments/{name}"
_COMMITS_MAX: Final = 50
_COMMITS_TIMEOUT_S: Final = 20.0


class EnvironmentHandlers(ClientHandlers, kw_only=False, dict=True):
    """The routes under /api/v1/environments, and the route that lists the commits of a deployment."""

    watcher: Watcher
    why_waiting: WhyWaiting
    # Unused, but part of the released constructor. A rollback checks no disk space, because it may use the reserve.
    refuse_unless_space: Callable[[], None]

    def __post_init__(self) -> None:
        self._change_lock = asyncio.Lock()  # held from reading a rule until the change is stored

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
        return await paginated_response(
            self.replica,
            self.callers,
            request,
            load,
            environment_queries.environment_view,
            cursor_of=environment_queries.cursor_of,
        )

    @Route("GET", _ENVIRONMENT_PATH, Permission.VIEWER, By.READ, query="repository", answers={200: ShownEnvironment})
    @summary("""Show an environment with its last 100 deployments, and what a rollback would deploy. In all routes of an
    environment, ?repository= selects one if several repositories use the name.""")
    async def show(self, request: web.Request) -> web.Response:
        return await self._environment_response(request, _repository_in(request))

    async def _environment_response(
        self, request: web.Request, repository: str, rule: EnvironmentRule | None = None
    ) -> web.Response:
        """Respond with the environment, and with warnings about a new `rule`."""
        async with self.replica.reader.snapshot() as snapshot:
            project = self.callers.project_of(request)
            name = request.match_info["name"]
            shown = await environment_queries.shown(snapshot, project, name, repository)
            warnings = await unknown_approvers(snapshot, project, rule.approved_by if rule else (), "approved_by")
        if rule is not None:
            warnings += await branch_warnings(self.replica, self.watcher, project, rule.repositories, rule.branches)
        return http.answer(shown | {"warnings": warnings})

    @Route(
        "PUT",
        _ENVIRONMENT_PATH,
        Permission.ADMIN,
        By.LEADER,
        query="repository",
        not_in_query="repositories branches tags approved_by shared",
        body=EnvironmentBody,
        answers={200: ShownEnvironment},
    )
    @summary("""Set the deployment rule: {"repositories", "branches", "tags", "approved_by", "shared"}. An omitted key
    keeps its value, and `branches` and `tags` count as one list. {"repositories": []} removes the rule.""")
    async def put(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, EnvironmentBody, expected='{"repositories": […], "branches": […]}')
        name = request.match_info["name"]
        if not is_environment_name(name):
            message = f"{name[:200]!r} is not a valid environment name"
            raise PistageError(Code.INVALID, message, hint=ENVIRONMENT_NAMES)
        project = self.callers.project_of(request)
        repository = _repository_in(request)
        async with self._change_lock:
            async with self.replica.reader.snapshot() as snapshot:
                rule = _rule_of(await _with_stored_rule(snapshot, project, name, repository, sent))
            _refuse_conflicting_repositories(rule, repository, is_shared=sent.shared)
            command = PutEnvironment(
                project=project,
                name=name,
                rule=rule,
                repository=repository,
                is_shared=sent.shared,
                create_key=create_key_of(request),
            )
            await self.replica.propose(command)
        # The name alone may be ambiguous. Without `?repository=`, select the environment by a repository of its rule.
        shown_repository = repository or next(iter(rule.repositories), "")
        return await self._environment_response(request, shown_repository, rule)

    @Route("DELETE", _ENVIRONMENT_PATH, Permission.ADMIN, By.LEADER, query="repository", answers={204: None})
    @summary("Delete an environment with its rule and history. 409 while a deployment to it is waiting or running.")
    async def delete(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        await self.replica.propose(DeleteEnvironment(project=project, name=name, repository=_repository_in(request)))
        return web.Response(status=204)

    @Route(
        "PUT",
        _ENVIRONMENT_PATH + "/freeze",
        Permission.ADMIN,
        By.LEADER,
        query="repository",
        not_in_query="reason",
        body=FreezeBody,
        answers={200: ShownEnvironment},
    )
    @summary('Hold back all deployments except rollbacks: {"reason"}. A running deployment continues.')
    async def freeze(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, FreezeBody, expected='{"reason": text}')
        reason = " ".join(sent.reason.split())
        if not reason or not reason.isprintable():
            raise PistageError(
                Code.INVALID, "the reason must be printable text", hint="explain the freeze in a few words"
            )
        return await self._set_freeze(request, reason)

    @Route(
        "DELETE",
        _ENVIRONMENT_PATH + "/freeze",
        Permission.ADMIN,
        By.LEADER,
        query="repository",
        answers={200: ShownEnvironment},
    )
    @summary("End a freeze. Other pauses remain.")
    async def unfreeze(self, request: web.Request) -> web.Response:
        return await self._set_freeze(request, "")

    async def _set_freeze(self, request: web.Request, reason: str) -> web.Response:
        """Freeze the environment, or end its freeze if `reason` is empty."""
        command = FreezeEnvironment(
            project=self.callers.project_of(request),
            name=request.match_info["name"],
            repository=_repository_in(request),
            reason=reason,
            owner=self.callers.owner_of(request),
        )
        await self.replica.propose(command)
        return await self._environment_response(request, command.repository)

    @Route(
        "POST",
        _ENVIRONMENT_PATH + "/resume",
        Permission.RUNNER,
        By.LEADER,
        query="repository",
        not_in_query="kinds only",
        body=ResumeEnvironmentBody,
        needs_body=False,
        answers={200: ShownEnvironment},
    )
    @summary("""End the pauses {"kinds"}, by default all that the caller may end, or let the run {"only"} pass them.
    A freeze and a restore need an admin. 403 for service accounts.""")
    async def resume(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        repository = _repository_in(request)
        sent = bodies.parse(await http.read_body(request), ResumeEnvironmentBody, expected='{"only": run}, or nothing')
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await run_queries.resolve_run(snapshot, sent.only, project) if sent.only else ""
            if run_id:  # let one run pass; its deployment determines the scope, instead of `?repository=`
                repository, pauses = await environment_queries.held_deployment(snapshot, name, run_id)
            else:  # end the pauses for all runs
                row = await environment_queries.named(snapshot, project, name, repository)
                pauses = list(environment_queries.pauses_of(row))
        requested = sent.kinds or pauses
        to_end = [kind for kind in pauses if kind in requested]
        if to_end:
            is_specific_request = bool(run_id or sent.kinds)
            kinds = await self._pauses_caller_may_end(request, to_end, needs_all=is_specific_request)
            await self.replica.propose(
                ResumeEnvironment(project=project, name=name, repository=repository, kinds=kinds, run_id=run_id)
            )
        return await self._environment_response(request, repository)

    async def _pauses_caller_may_end(
        self, request: web.Request, kinds: Sequence[PauseKind], *, needs_all: bool
    ) -> tuple[PauseKind, ...]:
        """Return the `kinds` of pauses that the caller may end.

        Raises PistageError `forbidden` if the caller may end none of them or, with `needs_all`, not all of them.
        """
        async with self.replica.reader.single() as snapshot:
            is_service = await environment_queries.is_service(snapshot, self.callers.owner_of(request))
        if is_service:
            raise PistageError(
                Code.FORBIDDEN, "a service account cannot resume an environment", hint="log in: pistage login"
            )
        forbidden = [kind for kind in kinds if kind.needs_admin and not self.callers.may(request, Permission.ADMIN)]
        if forbidden and (needs_all or len(forbidden) == len(kinds)):
            raise PistageError(
                Code.FORBIDDEN, f"the environment is {paused_text(forbidden)}", hint="ask an admin to resume it"
            )
        return tuple(kind for kind in kinds if kind not in forbidden)

    @Route(
        "POST",
        _ENVIRONMENT_PATH + "/rollback",
        Permission.RUNNER,
        By.LEADER,
        query="repository",
        not_in_query="to",
        body=RollbackBody,
        needs_body=False,
        answers={201: Run, 200: Run},
    )
    @summary("""Pause the environment, and deploy the last different good release, or the one of the run {"to"}.
    ?repository= also selects whose release. 409 if several repositories or tasks could be meant, if the repository,
    the artifacts or the secrets are gone, while another rollback is unfinished, or without "to" while the repository is
    deploying there.""")
    async def roll_back(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        owner = self.callers.owner_of(request)
        key = idempotency_key(request)
        body = await http.read_body(request)
        sent = bodies.parse(body, RollbackBody, expected='{"to": run}, or nothing for the previous success')
        # A repeated request has the same idempotency key and digest, and gets the run that the first one created.
        if key:
            key = f"{project}/{owner}/{key}"
        digest = hashlib.sha256(f"rollback\0{name}\0".encode() + body)
        digest.update(_repository_in(request).encode())
        async with self.replica.reader.snapshot() as snapshot:
            earlier = None
            if key:
                earlier = await run_queries.earlier_request(snapshot, key, [digest.hexdigest()], wire.now_ms())
        if earlier:
            earlier_run_id, _number = earlier[0]
            return await run_response(self.replica, earlier_run_id, self.why_waiting)
        async with self.replica.reader.snapshot() as snapshot:
            target = await _target_of(snapshot, project, name, _repository_in(request), sent.to)
            await rollback_targets.refuse_unless_repeatable(snapshot, target)
            source = await run_queries.run_to_retry(snapshot, target["run_id"])  # a rollback is a retry of that run
        # Masters of older releases can roll back only to a run that has finished.
        if not State(source.state).is_terminal and self.replica.command_version < versions.PAUSES_SINCE:
            hint = f"wait for it, or end it with pistage cancel {shlex.quote(source.title)}; then roll back"
            raise PistageError(Code.CONFLICT, f"the rollback repeats {source.title}, which has not finished", hint=hint)
        # `kept` lists the tasks that keep their results instead of running again: the successful ones that the
        # deployment does not affect. With `keeps_failures`, it also lists the failed tasks that the deployment depends
        # on, so that the deployment gets its original inputs.
        keeps_failures = self.replica.command_version >= versions.ENVIRONMENT_RULES_SINCE
        command = RetryRun(
            run_id=wire.new_id(),
            retry_of=target["run_id"],
            owner=owner,
            kept=kept_when_rolling_back(source.tasks, target["task"], source.title, keeps_failures=keeps_failures),
            known_by=self.callers.known_by_of(request, self.replica.command_version),
            rolls_back=name,
            request_key=key,
            request_sha256=digest.hexdigest(),
        )
        result = (await self.replica.propose(command)).value
        status = 201 if result["is_new"] else 200
        return await run_response(self.replica, str(result["run_id"]), self.why_waiting, status=status)

    @Route(
        "GET",
        "/api/v1/runs/{id}/changes",
        Permission.VIEWER,
        By.LEADER_READ,
        query="task",
        answers={200: DeploymentChanges},
    )
    @summary("List up to 50 commits that ?task= would add to its environment or drop, or that a rollback would revert.")
    async def changes(self, request: web.Request) -> web.Response:
        task = request.query.get("task", "")
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=task or None)
            deployment = await environment_queries.of_task(snapshot, run_id, task)
            if deployment is None:
                raise PistageError(Code.NOT_FOUND, f"no task {task[:200]!r} of this run deploys", hint="give ?task=")
            key = EnvironmentKey(self.callers.project_of(request), deployment["environment"], deployment["scope"])
            current = await environment_queries.current(snapshot, *key)
            history = await deployment_queries.load_history(snapshot, key)
            commits_of_repository = (past.commit for past in history if past.repository == deployment["repository"])
            deployed_commit = next(commits_of_repository, None)
            repository = await deployment_queries.repository_of(snapshot, deployment["repository_id"])
        if deployment["is_retirement"]:  # it deploys no commits
            comparison = _CommitComparison()
        elif repository is None:
            comparison = _CommitComparison(problem="the run does not belong to a repository")
        else:
            comparison = await _compare_commits(self.watcher, repository, deployment, deployed_commit)
        changes = DeploymentChanges(
            environment=deployment["environment"],
            current=environment_queries.optional_view(current),
            is_rollback=bool(deployment["is_rollback"]),
            is_retirement=bool(deployment["is_retirement"]),
            commits=_commit_views(comparison.commits[:_COMMITS_MAX]),
            dropped=_commit_views(comparison.dropped),
            has_more=len(comparison.commits) > _COMMITS_MAX,
            problem=comparison.problem,
        )
        return http.answer(changes)


class _CommitComparison(Frozen):
    """How a deployment differs from the deployed commit. Each entry is a commit's id, author and subject."""

    commits: Sequence[tuple[str, str, str]] = ()  # the commits that it adds, or that a rollback reverts
    dropped: Sequence[tuple[str, str, str]] = ()  # the deployed commits that it lacks
    problem: str = ""  # why the lists are empty or incomplete


async def _compare_commits(
    watcher: Watcher, repository: StoredRepository, deployment: Row, deployed_commit: str | None
) -> _CommitComparison:
    """Compare a deployment with the commit that its repository last deployed to the environment, if there is one."""
    new_commit: str = deployment["commit_id"]
    count = _COMMITS_MAX + 1  # one extra, for `has_more`
    commits: Sequence[tuple[str, str, str]] = ()
    dropped: Sequence[tuple[str, str, str]] = ()
    try:
        async with asyncio.timeout(_COMMITS_TIMEOUT_S):
            history = watcher.history_of(repository)  # `history.log(a, b, …)` is like `git log a..b`
            if not deployed_commit:  # the first deployment adds the whole history
                commits = await history.log(deployed_commit, new_commit, count)
            elif deployment["is_rollback"]:
                commits = await history.log(new_commit, deployed_commit, count)
            else:
                commits = await history.log(deployed_commit, new_commit, count)
                dropped = await history.log(new_commit, deployed_commit, _COMMITS_MAX)
    except (PistageError, TimeoutError) as error:
        problem = f"the repository cannot be read: {str(error) or 'timed out'}"
        return _CommitComparison(commits=commits, dropped=dropped, problem=problem)
    return _CommitComparison(commits=commits, dropped=dropped)


def _repository_in(request: web.Request) -> str:
    return request.query.get("repository", "")


def _commit_views(commits: Sequence[tuple[str, str, str]]) -> list[DeployedCommit]:
    return [{"commit": one, "author": author, "subject": text} for one, author, text in commits]


async def _with_stored_rule(
    snapshot: Snapshot, project: str, name: str, repository: str, sent: EnvironmentBody
) -> EnvironmentBody:
    """Complete a request with the parts of the environment's rule that it omits."""
    row = await environment_queries.to_configure(snapshot, project, name, {*sent.repositories, repository} - {""})
    if row is None:
        return sent
    # Storing a rule binds its names to today's repositories. Only a request that names them may admit a namesake.
    removed = await environment_queries.removed_repositories(snapshot, row)
    if removed and "repositories" not in sent.model_fields_set:
        message = f"the rule of {name!r} names the repository {removed[0]}, which was removed"
        raise PistageError(Code.CONFLICT, message, hint="name all repositories that may deploy with --repo")
    return sent.with_stored_rule(codec.from_json(EnvironmentRule, row["rule"]))


def _rule_of(sent: EnvironmentBody) -> EnvironmentRule:
    has_refs = sent.branches or sent.tags
    if (has_refs or sent.approved_by) and not sent.repositories:
        what = "branches and tags" if has_refs else "approvers"
        raise PistageError(Code.INVALID, f"{what} require a repository", hint="name one with --repo")
    for pattern in (*sent.branches, *sent.tags):
        if not is_ref_pattern(pattern):
            raise PistageError(Code.INVALID, f"{pattern!r} is not a valid branch or tag pattern", hint=REF_PATTERNS)
    for approver in sent.approved_by:
        if not is_approver(approver):
            raise PistageError(Code.INVALID, f"{approver!r} is not a valid approver", hint=f"give {APPROVERS}")
    approved_by = tuple(dict.fromkeys(sent.approved_by))
    return EnvironmentRule(
        repositories=sent.repositories, branches=sent.branches, tags=sent.tags, approved_by=approved_by
    )


def _refuse_conflicting_repositories(rule: EnvironmentRule, repository: str, *, is_shared: bool | None) -> None:
    """Raise PistageError `invalid` unless a new rule agrees with the request's `?repository=` and `shared`.

    `is_shared` is None if the request omits `shared`.
    """
    if repository and rule.repositories and repository not in rule.repositories:
        hint = "keep the environment's own repository in the rule; in the API, you can leave out ?repository="
        raise PistageError(Code.INVALID, f"the rule does not allow {repository[:200]!r}", hint=hint)
    named_repositories = {*rule.repositories, repository} - {""}
    if is_shared is False and len(named_repositories) != 1:
        message = "an environment that is not shared belongs to exactly one repository"
        raise PistageError(Code.INVALID, message, hint="name it with --repo")


async def _target_of(snapshot: Snapshot, project: str, name: str, repository: str, run: str | None) -> Row:
    """Return the deployment that a rollback should repeat. Raises PistageError if there is no eligible deployment."""
    environment = await environment_queries.named(snapshot, project, name, repository)
    rule = codec.from_json(EnvironmentRule, environment["rule"])
    key = EnvironmentKey(project, name, environment["scope"])
    if run is None:
        target = await rollback_targets.load_default(snapshot, key, repository)
    else:
        target = await rollback_targets.load_of_run(snapshot, key, run)
    rollback_targets.refuse_unless_available(target, repository)
    rollback_targets.refuse_unless_allowed(target, name, environment, rule)
    return target
