"""API routes for manual approvals: listing the pending ones, approving and rejecting."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping, Sequence
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage.api_types.approvals import Approval, WaitingApproval
from pistage.api_types.requests.runs import ApprovalBody
from pistage.api_types.runs import Run, RunHead
from pistage.core import codec, limits
from pistage.core.access import Role
from pistage.core.approvals import ApprovalTerms, Approver, approver_of, refusal_of
from pistage.core.commands import DecideApproval
from pistage.core.definition.inputs import schema_of
from pistage.core.definition.readers.approvals import checked_inputs, declared_inputs
from pistage.core.machine.access.group_expiry import as_approver
from pistage.core.model import Starter
from pistage.core.plans.plan import Task
from pistage.core.reason_sentences import sentence_of
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers, run_response
from pistage.master.api.pagination import limit_in
from pistage.master.api.views import runs
from pistage.master.repositories.push_attribution import ask_who_pushed
from pistage.master.repositories.remotes import Remotes
from pistage.master.state.queries import approval_queries, run_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission

_EXPECTED: Final = '{"task": name, "reject": false, "with": {…}, "comment": text}'
# A cursor has the run id and the task position of the last approval on the previous page.
_CURSOR: Final = re.compile(r"([0-9a-z]{26})-([0-9]{1,9})")
_FIRST_PAGE: Final = ("", 0)  # sorts before every pair of a run id and a position


class ApprovalHandlers(ClientHandlers, kw_only=False):
    """The routes that list pending approvals and record decisions on them."""

    directory: Directory
    why_waiting: runs.WhyWaiting
    remotes: Remotes | None = None

    @Route(
        "GET",
        "/api/v1/approvals",
        Permission.VIEWER,
        By.READ,
        query="run limit cursor",
        answers={200: PageOf(WaitingApproval)},
    )
    @summary("""List the tasks that wait for an approval, of all runs or of ?run=, the oldest run first; &limit=
    &cursor=. "may_approve" is true if the caller may approve or reject the task.""")
    async def list(self, request: web.Request) -> web.Response:
        run = request.query.get("run")
        limit = limit_in(request)
        async with self.replica.reader.snapshot() as snapshot:
            run_id = None if run is None else await self.callers.run_of(request, snapshot, run)
            project = self.callers.project_of(request)
            found = await approval_queries.waiting(snapshot, project, _cursor_in(request), limit + 1, run_id=run_id)
            rows = found[:limit]
            demands = [await approval_queries.demands_of(snapshot, row) for row in rows]
            views = await approval_queries.approval_views(snapshot, rows)
            has_people = await approval_queries.has_people(snapshot)
            heads = await runs.runs_of(snapshot, sorted({row["run_id"] for row in rows}))
            applied_index = await snapshot.applied_index()
        name = self.callers.owner_of(request)
        is_strict = project in self.directory.projects and self.directory.projects[project].is_strict
        # `as_approver` drops the account's single sign-on groups if they have expired, which they do only if strict.
        account = as_approver(self.directory.accounts.get(name), is_strict=is_strict, at=self.replica.now_ms())
        approver = approver_of(name, account, project, self._role_of(request, project))
        # Use a thread, because this compiles patterns.
        items = await asyncio.to_thread(
            _waiting_approvals, rows, heads, approver, demands, views, has_people=has_people
        )
        cursor = f"{rows[-1]['run_id']}-{rows[-1]['position']}" if len(found) > limit else None
        return http.answer({"items": items, "next": cursor, "applied_index": applied_index})

    @Route(
        "POST",
        "/api/v1/runs/{id}/approve",
        Permission.RUNNER,
        By.LEADER,
        not_in_query="task reject with comment",
        body=ApprovalBody,
        answers={200: Run},
    )
    @summary("""Approve or reject a waiting task: {"task", "reject", "with", "comment"}. 403 if the caller is not an
    approver; 409 if another decision came first. A task that needs two approvers still waits after the first. 409
    also if one of the task's secrets was set after the approval was requested: approval is then requested again.""")
    async def decide(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, ApprovalBody, expected=_EXPECTED)
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=sent.task)
            task = await approval_queries.planned_task(snapshot, run_id, sent.task)
        command = DecideApproval(
            run_id=run_id,
            task=sent.task,
            owner=self.callers.owner_of(request),
            role_max=self._role_of(request, self.callers.project_of(request)),
            is_approved=not sent.reject,
            comment=sent.comment.strip(),
            inputs=await asyncio.to_thread(_inputs_in, sent, task),
        )
        if command.is_approved and self.remotes is not None:
            # A user who caused the run may be barred from approving it, so ask the Git provider who that was.
            await ask_who_pushed(self.replica, self.remotes, run_id, sent.task)
        outcome = await self.replica.propose(command)
        change = outcome.value.get("change")  # describes what changed after the approval was requested
        if change:
            hint = "if that change is expected, approve the task again; otherwise reject it"
            raise PistageError(Code.CONFLICT, f"{change}, so approval was requested again", hint=hint)
        return await run_response(self.replica, run_id, self.why_waiting)

    def _role_of(self, request: web.Request, project: str) -> Role:
        """Return the highest role that the request's credential allows, which may be below that of its user."""
        return self.callers.caller_of(request).role_in(project) or Role.VIEWER


def _cursor_in(request: web.Request) -> tuple[str, int]:
    if not (text := request.query.get("cursor")):
        return _FIRST_PAGE
    if (found := _CURSOR.fullmatch(text)) is None:
        raise PistageError(Code.USAGE, "cursor: expected the `next` of an earlier page")
    run_id, position = found.groups()
    return run_id, int(position)


def _terms_of(row: Row) -> ApprovalTerms:
    terms: ApprovalTerms = codec.from_json(ApprovalTerms, row["terms"])
    return terms


def _waiting_approvals(
    rows: Iterable[Row],
    heads: Mapping[str, RunHead],
    approver: Approver,
    demands: Iterable[Mapping[str, Sequence[str]]],
    views: Iterable[Approval],
    *,
    has_people: bool,
) -> list[WaitingApproval]:
    """Build the list of pending approvals, with whether `approver` may decide each one.

    `demands` and `views` have one item for each row. A demand names whose approval the task's secrets and environment
    require. `heads` holds the runs by id. `has_people` is false if the cluster has only service accounts.
    """
    items: list[WaitingApproval] = []
    for row, task_demands, view in zip(rows, demands, views, strict=True):
        terms = _terms_of(row)
        refusal = refusal_of(approver, terms, task_demands, has_people=has_people)
        schema = None  # of the inputs that the approver may supply
        if not refusal:
            schema = schema_of(name=row["task"], description="", inputs=declared_inputs(row["declared"] or "{}"))
        git = heads[row["run_id"]]["git"]
        opened_by, pushed_by = _people_at_forge(heads[row["run_id"]])
        items.append(
            {
                **view,
                **run_queries.caption_view(row),
                "run_id": row["run_id"],
                "name": row["name"],
                "number": row["number"],
                "owner": row["owner"],
                # `with_shortage` appends the remedy if nobody can approve the task.
                "reason": approval_queries.with_shortage(sentence_of(row["reason"]), view),
                "environment": row["environment"],
                "demands": {name: list(by) for name, by in task_demands.items()},
                "debugged": run_queries.debugged_view(row["debugged"]),
                "may_approve": refusal is None,
                "refusal": "" if refusal is None else displayed(refusal.message),
                "schema": schema,
                "git": None if git is None else dict(git),
                "opened_by": opened_by,
                "pushed_by": pushed_by,
            }
        )
    return items


def _people_at_forge(run: RunHead) -> tuple[str | None, str | None]:
    """Return (pull request author, pusher) for a run, as user names at the Git provider.

    Each is None if it does not apply. The run's `owner` field cannot be used for this, because it names the user who
    added the repository.
    """
    git = run["git"]
    pull = git["pull_request"] if git else None
    is_pushed = not pull and run["started_by"]["kind"] == Starter.REPOSITORY
    author = pull["author"] if pull else None
    pusher = git["sender"] if git and is_pushed else None
    return author, pusher


def _inputs_in(sent: ApprovalBody, task: Task | None) -> dict[str, str]:
    """Validate the input values that a user supplied when approving `task`, and return them.

    `task` is None if the request named a single job of a matrix. That is an error, because only a whole matrix can be
    approved.
    """
    if task is None:
        raise PistageError(
            Code.CONFLICT, f"{sent.task!r} is a matrix job", hint="one approval covers all jobs: name the matrix task"
        )
    if task.approval is None:
        message = f"the task {sent.task!r} does not require approval"
        if task.deploys is not None:  # its environment may require one later
            message = f"the task {sent.task!r} has not asked for an approval"
        raise PistageError(Code.CONFLICT, message, hint="pistage approve lists the pending approvals")
    if sent.reject:
        if sent.parameters:
            raise PistageError(Code.INVALID, "a rejection takes no inputs", hint="give the reason in the comment")
        return {}
    # The inputs may use half of the size limit for parameters. They count once for each step of the task.
    bytes_for_inputs = limits.PARAMETERS_SPREAD_BYTES_MAX // 2
    step_count = sum(1 for _ in task.steps())
    bytes_per_step = bytes_for_inputs // max(1, step_count)
    bytes_max = min(limits.APPROVAL_INPUTS_BYTES_MAX, bytes_per_step)
    return checked_inputs(declared_inputs(task.approval.inputs), sent.parameters, bytes_max)
