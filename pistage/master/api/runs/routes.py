"""API routes for runs: submitting, retrying, listing, showing and cancelling them, and changing their priority.

`replica.command_version` is the newest version of Raft commands that all masters support. During an upgrade, a field
that older masters do not know is left at its default, which is what the comparisons with `versions` decide.

A `Submission` is a request to plan a run: a pipeline file or an action's name, with parameters and options. It is
"direct" if a user sent it, rather than a trigger or a repository. A submission or run is "remote" if it is of a working
tree that the user has uploaded.

A caller who is not an editor has the `runner` role, and may only start registered actions, with fewer options.
`Submission.of_runner` and `is_of_runner` apply these restrictions.
"""

from __future__ import annotations

import asyncio
import hashlib
import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from aiohttp import web

from pistage import wire
from pistage.api_types.common import Finding as FindingAnswer
from pistage.api_types.definitions import ShownPlan
from pistage.api_types.requests.runs import BatchBody, ManualRunBody, PriorityBody, RetryBody, ScriptBody
from pistage.api_types.requests.triggers import ScheduleRunBody
from pistage.api_types.runs import MadeRuns, PipelineRuns, RetryPreview, Run, RunHead
from pistage.api_types.triggers import TriggersSet
from pistage.core import limits
from pistage.core.commands import (
    CancelRun,
    CancelTask,
    NewRun,
    RetryRun,
    SetRunPriority,
    SubmitRun,
    SubmitRuns,
    versions,
)
from pistage.core.definition import Finding, PlanningResult
from pistage.core.limits import PRIORITY_MAX
from pistage.core.model import State
from pistage.core.partial_retry import (
    also_repeated,
    kept_when_repeating_rollback,
    kept_when_retrying_failed,
    kept_when_retrying_from,
)
from pistage.core.plans.plan import Plan
from pistage.core.plans.secrets import KEPT_PASSWORD
from pistage.errors import Code, PistageError
from pistage.master.api.callers import Callers
from pistage.master.api.declaration import DEFINITION, By, PageOf, Route, summary
from pistage.master.api.handlers import run_response
from pistage.master.api.idempotency import idempotency_key
from pistage.master.api.leader_proxy import fetch_from_leader
from pistage.master.api.masters import Masters
from pistage.master.api.pagination import limit_in, page
from pistage.master.api.query_checks import refuse_in_body
from pistage.master.api.repositories.pipelines import fetch_commit
from pistage.master.api.run_warnings import (
    for_local_run,
    missing_approvers,
    missing_receivers,
    missing_secrets,
)
from pistage.master.api.runs.lists import last_runs, list_runs, run_filter_in
from pistage.master.api.runs.remote_runs import PlannedRun, RemotePlanner
from pistage.master.api.runs.retry_checks import (
    load_run_to_retry,
    refuse_if_rivalled,
    retry_warnings,
    stored_retry_warnings,
)
from pistage.master.api.runs.scripts import parse_script, script_finding_view, without_lines
from pistage.master.api.triggers.setup import may_have_triggers, set_up_triggers
from pistage.master.api.views import runs
from pistage.master.api.views.runs import plan_view, plan_warning_view
from pistage.master.consensus.replica import Replica
from pistage.master.files.storage import FileStorage
from pistage.master.planning import scheduled
from pistage.master.planning.manual_runs import manual_submission, with_actor
from pistage.master.planning.planner import Planner, Submission, finding_view, parse_submission
from pistage.master.planning.runner_role import hold_needs_editor
from pistage.master.repositories.watcher import Watcher
from pistage.master.secrets.secret_inputs import SecretInputStore
from pistage.master.secrets.store import SecretStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import Frozen, Mutable, replace

_EXPECTED_RETRY = '{"failed": true}, {"from": task}, or nothing for the whole run'
_EXPECTED_SCHEDULE_RUN = '{"at": date or time, "with": {…}}, or nothing'
_PIPELINES_MAX: Final = 100
_LAST_RUNS = 20  # the default of ?last=
_LAST_RUNS_MAX = 100


class _RunRequest(Frozen):
    """An API request that creates runs, with the values needed to recognize a retry of the request.

    `key` is the Idempotency-Key header, scoped to the project and owner. `sha256` is the digest of the request body.
    `known_by` lists the users other than `owner` who created the request's API token.
    """

    project: str
    owner: str
    known_by: tuple[str, ...]
    body: bytes
    key: str | None
    sha256: str


class RunHandlers(Mutable, kw_only=False):
    """The routes under /api/v1/runs, and the routes that start a run from a script, schedule or repository."""

    replica: Replica
    masters: Masters
    callers: Callers
    secrets: SecretStore
    given_values: SecretInputStore  # the secret values sent with runs; its method `name` computes a keyed hash
    planner: Planner
    why_waiting: runs.WhyWaiting
    refuse_unless_space: Callable[[], None]
    watcher: Watcher | None = None
    files: FileStorage | None = None

    @Route(
        "POST",
        "/api/v1/runs",
        Permission.SUBMITTER,
        By.LEADER,
        query="now create_only",
        not_in_query="action with schedules after untrusted fresh hold_s",
        body=DEFINITION,
        answers={201: Run | TriggersSet, 200: Run},
    )
    @summary("""Start a run of a pipeline (YAML or JSON), or of {"action": name, "with": {...}}. For a pipeline with
    a schedule or an `after`, the triggers are set instead, and the response is {"schedules", "after", "changes"}. It
    is run immediately with ?now=1, with "untrusted": true, which marks the run as untrusted, with "fresh": true,
    which reuses no result, or with "hold_s", the seconds for which a failed step pauses. With ?create_only=1, a change
    to existing triggers is refused with 409 and the "changes".""")
    async def submit(self, request: web.Request) -> web.Response:
        sent = await self._read_request(request)

        def parse(body: bytes) -> Submission:
            submission = parse_submission(body, request.content_type)
            return submission if self.callers.may(request, Permission.EDITOR) else submission.of_runner()

        return await self._submit(sent, parse, pipeline_request=request)

    @Route(
        "POST",
        "/api/v1/scripts",
        Permission.EDITOR,
        By.LEADER,
        not_in_query="script",
        body=ScriptBody,
        answers={201: Run, 200: Run},
    )
    @summary("""Create a run of a script: {"script": code}, and language, file, args, stdin, requirements, env,
    timeout …""")
    async def submit_script(self, request: web.Request) -> web.Response:
        sent = await self._read_request(request, kind=b"script\0")
        try:
            return await self._submit(sent, parse_script, view=script_finding_view)
        except PistageError as error:
            # Line numbers refer to the pipeline file that is generated from the script, which the client never sees.
            raise without_lines(error) from None

    @Route(
        "POST",
        "/api/v1/schedules/{name}/run",
        Permission.RUNNER,
        By.LEADER,
        not_in_query="at with",
        body=ScheduleRunBody,
        needs_body=False,
        answers={201: Run, 200: Run},
    )
    @summary("""Run a schedule now, in addition to its scheduled runs. Neither a pause nor `overlap` prevents this
    run. {"at"} names a past time of the schedule, or its date, and {"with"} has parameters for this run alone.""")
    async def run_schedule(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        sent = await self._read_request(request, kind=f"schedule\0{name}\0".encode())
        refuse_in_body(sent.body, ("start_node", "date"), f"send {_EXPECTED_SCHEDULE_RUN}")
        # For compatibility, ignore a body without these keys, as earlier releases did.
        has_known_keys = b'"at"' in sent.body or b'"with"' in sent.body
        asked = bodies.parse(sent.body if has_known_keys else b"", ScheduleRunBody, expected=_EXPECTED_SCHEDULE_RUN)
        refresh = None if self.watcher is None else self.watcher.refresh
        submission = await scheduled.load_scheduled_submission(self.replica, project, name, refresh)
        time = await scheduled.load_requested_time(self.replica, project, name, asked.at)
        is_editor = self.callers.may(request, Permission.EDITOR)
        submission = await scheduled.with_user_parameters(
            self.planner,
            replace(submission, scheduled=time, is_fresh=True),
            project,
            asked.parameters,
            is_editor=is_editor,
        )
        return await self._submit(sent, lambda _: submission, schedule=name)

    @Route(
        "POST",
        "/api/v1/repositories/{name}/runs",
        Permission.RUNNER,
        By.LEADER,
        not_in_query="pipeline branch tag commit with fresh hold_s",
        body=ManualRunBody,
        answers={201: Run, 200: Run},
    )
    @summary("""Start a pipeline that has `on: {manual: true}`: {"pipeline": name, "with": {...}}. It runs at the head
    of the default branch, of "branch" or of "tag", or at an earlier "commit" of the branch. With "fresh": true
    it reuses no result. "hold_s" needs an editor.""")
    async def run_pipeline(self, request: web.Request) -> web.Response:
        assert self.watcher is not None, "the handlers were made without a watcher"
        name = request.match_info["name"]
        sent = await self._read_request(request, kind=f"repository\0{name}\0".encode())
        earlier_run_id = await self._earlier_run_id(sent)
        if earlier_run_id is not None:
            return await self._answer_run(earlier_run_id, [], status=200)
        wanted = bodies.parse(sent.body, ManualRunBody, expected='{"pipeline": name, "with": {…}}')
        if wanted.hold_s and not self.callers.may(request, Permission.EDITOR):
            raise hold_needs_editor()
        repository_id, commit = await fetch_commit(self.replica, self.watcher, sent.project, name, wanted)
        submission = await asyncio.to_thread(manual_submission, commit, wanted.pipeline, wanted.parameters)
        return await self._submit(
            sent,
            lambda _: replace(submission, hold_s=wanted.hold_s, is_fresh=wanted.fresh),
            repository_id=repository_id,
        )

    async def _plan_run(self, submission: Submission, sent: _RunRequest) -> PlannedRun:
        if submission.is_remote:
            assert self.files is not None and self.watcher is not None, "the handlers were made without them"
            remote = RemotePlanner(self.replica, self.planner, sent.project, sent.owner)
            return await remote.plan_run(submission, self.files, self.watcher)
        planned, source = await self.planner.plan_run(submission, sent.project, sent.owner)
        if submission.is_of_working_tree:
            planned = await self._for_working_tree(planned, submission, sent.project)
        return PlannedRun(planned=planned, source=source)

    async def _missing_resources(self, plan: Plan, project: str) -> Sequence[FindingAnswer]:
        warnings = await missing_secrets(self.replica, [plan], project)
        warnings += await missing_approvers(self.replica, [plan], project)
        warnings += await missing_receivers(self.replica, plan.notify, project)
        return warnings

    async def _for_working_tree(self, planned: PlanningResult, submission: Submission, project: str) -> PlanningResult:
        """Adapt a plan to a run of a user's working tree: skip unconfirmed deployments, and steps that lack a secret.

        These rules or the Git context may skip steps (`has_external_skips`). If they skip every step, the run would
        pass without doing anything. `must_run_steps` makes that run fail instead.
        """
        planned = await for_local_run(self.replica, planned, project, may_deploy=submission.may_deploy_tree)
        do_masters_know_field = self.replica.command_version >= versions.WARNINGS_SINCE
        must_run_steps = submission.is_direct and do_masters_know_field and planned.has_external_skips
        return replace(planned, plan=replace(planned.plan, must_run_steps=must_run_steps))

    async def _submit(
        self,
        sent: _RunRequest,
        parse: Callable[[bytes], Submission],
        *,
        pipeline_request: web.Request | None = None,
        view: Callable[[Finding], FindingAnswer] = finding_view,
        schedule: str = "",
        repository_id: str = "",
    ) -> web.Response:
        """Handle a request to start a run: plan the run, create it, and build the HTTP response.

        If the body is a pipeline file, pass the HTTP request as `pipeline_request`. If that file declares triggers such
        as schedules, the triggers are set up and no run is created, unless the request asks for a run.

        `parse` turns the body into a submission, and `view` formats a warning for the response. `schedule` is set for a
        manual run of that schedule, and `repository_id` for a manual run of that repository's pipeline.
        """
        earlier_run_id = await self._earlier_run_id(sent)
        if earlier_run_id is not None:
            return await self._answer_run(earlier_run_id, [], status=200)
        self.refuse_unless_space()
        submission = await with_actor(self.replica, parse(sent.body), sent.project, sent.owner)
        text = await self.given_values.take_passwords(submission.text, sent.project, sent.owner)
        if text is not submission.text:  # passwords were taken out
            submission = replace(submission, text=text)
        if pipeline_request is not None and _should_try_triggers(pipeline_request, submission):
            may_replace = not http.is_set(pipeline_request, "create_only")
            triggers = await self._set_up_triggers(submission, sent, may_replace=may_replace)
            if triggers is not None:
                return http.answer(triggers, status=201)
        run = await self._plan_run(submission, sent)
        planned = run.planned
        if schedule:
            planned = replace(planned, plan=scheduled.plan_for_manual_run(self.replica, submission, planned.plan))
        command = SubmitRun(
            run_id=wire.new_id(),
            project=sent.project,
            owner=sent.owner,
            known_by=sent.known_by,
            plan=planned.plan,
            source=run.source,
            request_key=sent.key,
            request_sha256=self._digest_of(sent, planned.secrets, run.source),
            is_untrusted=submission.is_untrusted,
            repository_id=repository_id,
            schedule=schedule if self.replica.command_version >= versions.PUSHES_SINCE else "",
            tree_files=run.tree_files,
            tree_size=run.tree_size,
        )
        outcome = await self.replica.propose(command)
        warnings = [view(finding) for finding in planned.findings]
        warnings += await self._missing_resources(planned.plan, sent.project)
        status = 201 if outcome.value["is_new"] else 200
        return await self._answer_run(str(outcome.value["run_id"]), warnings, status=status)

    async def _set_up_triggers(
        self, submission: Submission, sent: _RunRequest, *, may_replace: bool
    ) -> TriggersSet | None:
        return await set_up_triggers(
            self.replica,
            self.planner,
            submission,
            sent.project,
            sent.owner,
            may_replace=may_replace,
            known_by=sent.known_by,
        )

    @Route(
        "POST",
        "/api/v1/runs/batch",
        Permission.SUBMITTER,
        By.LEADER,
        not_in_query="action definition runs with",
        body=BatchBody,
        answers={201: MadeRuns, 200: MadeRuns},
    )
    @summary("""Create up to 1,000 runs, all or none: {"action": name or "definition": text, "runs": [{"with": {…}},
    …]}.""")
    async def submit_batch(self, request: web.Request) -> web.Response:
        sent = await self._read_request(request, kind=b"batch\0")
        earlier = await self._earlier_runs(sent)
        if earlier is not None:
            items: object = [{"id": run_id, "number": number} for run_id, number in earlier]
            return await self._answer_batch(items, [], status=200)
        self.refuse_unless_space()
        is_of_runner = not self.callers.may(request, Permission.EDITOR)
        batch = await self.planner.plan_batch(sent.body, sent.project, sent.owner, is_of_runner=is_of_runner)
        command = SubmitRuns(
            project=sent.project,
            owner=sent.owner,
            known_by=sent.known_by,
            plans=batch.plans,
            # For each run, `plan_of` has the index of its plan in `plans`.
            runs=tuple(NewRun(run_id=wire.new_id(), plan=plan_index) for plan_index in batch.plan_of),
            source=batch.source,
            request_key=sent.key,
            request_sha256=self._digest_of(sent, batch.secrets, batch.source),
        )
        outcome = await self.replica.propose(command)
        warnings = [finding_view(finding) for finding in batch.findings]
        warnings += await missing_secrets(self.replica, batch.plans, sent.project)
        warnings += await missing_approvers(self.replica, batch.plans, sent.project)
        status = 201 if outcome.value["is_new"] else 200
        return await self._answer_batch(outcome.value["items"], warnings, status=status)

    @Route(
        "POST",
        "/api/v1/runs/{id}/retry",
        Permission.RUNNER,
        By.LEADER,
        not_in_query="failed from hold_s",
        body=RetryBody,
        needs_body=False,
        answers={201: Run, 200: Run},
    )
    @summary("""Retry a finished run: all tasks, the failed ones with {"failed": true}, or a task and those after it
    with {"from": task}. With "hold_s", which needs an editor, a failed step pauses for that many seconds. The
    "warnings" name newer versions of actions. The answer is 409 while another retry of the run is unfinished, or if its
    scheduled time has a newer run that has succeeded or is unfinished.""")
    async def retry(self, request: web.Request) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
        sent = await self._read_request(request, kind=f"retry\0{run_id}\0".encode())
        earlier_run_id = await self._earlier_run_id(sent)
        if earlier_run_id is not None:
            async with self.replica.reader.snapshot() as snapshot:
                stored = await stored_retry_warnings(snapshot, earlier_run_id)
            return await self._answer_run(earlier_run_id, [plan_warning_view(one) for one in stored], status=200)
        self.refuse_unless_space()
        wanted = parse_retry(sent.body)
        if wanted.hold_s and not self.callers.may(request, Permission.EDITOR):
            raise hold_needs_editor()
        async with self.replica.reader.snapshot() as snapshot:
            kept = await tasks_to_keep(
                snapshot,
                run_id,
                wanted,
                keeps_failures=self.replica.command_version >= versions.ENVIRONMENT_RULES_SINCE,
            )
            if self.replica.command_version < versions.RETRY_RULES_SINCE:  # the state machine does not check yet
                await refuse_if_rivalled(snapshot, run_id)
            warnings = await retry_warnings(snapshot, run_id)
        command = RetryRun(
            run_id=wire.new_id(),
            retry_of=run_id,
            owner=sent.owner,
            known_by=sent.known_by,
            kept=kept,
            warnings=warnings if self.replica.command_version >= versions.ACCEPTED_RUNS_SINCE else (),
            hold_s=wanted.hold_s,
            request_key=sent.key,
            request_sha256=sent.sha256,
        )
        outcome = await self.replica.propose(command)
        shown = [plan_warning_view(one) for one in warnings]
        status = 201 if outcome.value["is_new"] else 200
        return await self._answer_run(str(outcome.value["run_id"]), shown, status=status)

    @Route("GET", "/api/v1/runs/{id}/retry", Permission.VIEWER, By.READ, query="from all", answers={200: RetryPreview})
    @summary("""Preview a retry of the failed tasks, one with ?from=, or with ?all=1 one of all tasks: its warnings, and
    the succeeded tasks that a partial retry would also repeat.""")
    async def preview_retry(self, request: web.Request) -> web.Response:
        start = request.query.get("from")
        is_partial = not http.is_set(request, "all")
        if start is not None and not is_partial:
            raise PistageError(Code.INVALID, "expected either all or from, not both", hint="omit one of them")
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
            kept = await tasks_to_keep(snapshot, run_id, RetryBody(failed=is_partial, start=start), keeps_failures=True)
            await refuse_if_rivalled(snapshot, run_id)
            ended = await run_queries.run_to_retry(snapshot, run_id)
            warnings = [plan_warning_view(one) for one in await retry_warnings(snapshot, run_id)]
        repeated = also_repeated(ended.tasks, kept, start) if is_partial else []
        return http.answer({"also_repeated": repeated, "warnings": warnings})

    async def _read_request(self, request: web.Request, *, kind: bytes = b"") -> _RunRequest:
        project = self.callers.project_of(request)
        key = idempotency_key(request)
        body = await http.read_body(request)
        owner = self.callers.owner_of(request)
        return _RunRequest(
            project=project,
            owner=owner,
            known_by=self.callers.known_by_of(request, self.replica.command_version),
            body=body,
            key=None if key is None else f"{project}/{owner}/{key}",
            # `kind` distinguishes routes: the same body sent to another route is a different request.
            sha256=hashlib.sha256(kind + body).hexdigest(),
        )

    async def _earlier_run_id(self, sent: _RunRequest) -> str | None:
        """Return the id of the run that an earlier request with the same Idempotency-Key created, or None."""
        earlier = await self._earlier_runs(sent)
        if earlier is None:
            return None
        run_id, _number = earlier[0]
        return run_id

    async def _earlier_runs(self, sent: _RunRequest) -> list[tuple[str, int]] | None:
        """Return the id and number of each run that an earlier request with the same Idempotency-Key created."""
        # A retried request gets the original response, even if its action is gone or the disk is full. If two arrive at
        # once, the state machine creates only one run.
        if sent.key is None:
            return None
        digests = [sent.sha256]
        if self.secrets.has_key:
            digests.append(self.given_values.name(sent.sha256))  # the keyed hash that `_digest_of` may have stored
        async with self.replica.reader.snapshot() as snapshot:
            return await run_queries.earlier_request(snapshot, sent.key, digests, wire.now_ms())

    def _digest_of(self, sent: _RunRequest, secrets: Mapping[str, str], source: str) -> str:
        """Return the digest to store for a request, so that a retry of the request can be recognized.

        If the request contains a secret, a keyed hash is used. With a plain hash, someone who knows the rest of the
        body could use the digest to check guesses of the secret.

        `KEPT_PASSWORD` starts the name of a stored registry password, which has replaced the password in `source`.
        """
        has_secret = bool(secrets) or KEPT_PASSWORD in source
        return self.given_values.name(sent.sha256) if has_secret else sent.sha256

    async def _answer_run(self, run_id: str, warnings: Sequence[FindingAnswer], *, status: int) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            run = await runs.show_run(snapshot, run_id, self.why_waiting)
        headers = {"Location": http.in_project(f"/api/v1/runs/{run['id']}", run["project"])}
        return http.answer(run | {"warnings": list(warnings)}, status=status, headers=headers)

    async def _answer_batch(self, items: object, warnings: Sequence[FindingAnswer], *, status: int) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            applied_index = await snapshot.applied_index()
        return http.answer({"items": items, "warnings": list(warnings), "applied_index": applied_index}, status=status)

    @Route(
        "GET",
        "/api/v1/runs",
        Permission.VISITOR,
        By.READ,
        query="limit cursor state started_by name name_part queue owner mine since until waiting"
        " repository branch tag commit pull_request event",
        answers={200: PageOf(RunHead)},
    )
    @summary("""List runs, the newest first, in pages of &limit= from &cursor= on. ?state= and &started_by= (api,
    retry, schedule, webhook, run or repository) take several values, with commas. &name= is the whole name,
    &name_part= a part of it; &queue= &owner= &project= are names, &since= &until= times. Runs of commits are found by
    &repository= &branch= &tag= &commit= &pull_request= &event=. &waiting=true lists only the runs that are waiting
    for an approval or have a paused step. &mine=true lists only those that the caller started, retried or pushed.""")
    async def list(self, request: web.Request) -> web.Response:
        wanted = run_filter_in(request, self.callers.project_of(request), self.callers.owner_of(request))
        wanted = replace(wanted, hides_remote=self.callers.is_visitor(request))
        limit = limit_in(request)
        cursor = request.query.get("cursor")
        async with self.replica.reader.snapshot() as snapshot:
            return http.answer(await list_runs(snapshot, wanted, limit=limit, cursor=cursor))

    @Route(
        "GET", "/api/v1/pipelines", Permission.VISITOR, By.READ, query="name last", answers={200: PageOf(PipelineRuns)}
    )
    @summary("Show the last runs of up to 100 pipelines, with their times; ?name= for each, &last= &project=.")
    async def pipelines(self, request: web.Request) -> web.Response:
        names = list(dict.fromkeys(request.query.getall("name", [])))
        if not 0 < len(names) <= _PIPELINES_MAX:
            raise PistageError(Code.USAGE, f"name: expected 1 to {_PIPELINES_MAX} pipeline names, got {len(names)}")
        last = http.number_in(request, "last", _LAST_RUNS, least=1, most=_LAST_RUNS_MAX)
        project = self.callers.project_of(request)
        async with self.replica.reader.snapshot() as snapshot:
            found = await last_runs(snapshot, project, names, last, hides_remote=self.callers.is_visitor(request))
            return await page(snapshot, found)

    @Route("GET", "/api/v1/runs/{id}", Permission.VISITOR, By.READ, query="task", answers={200: Run, 304: None})
    @summary("""Show a run with its tasks, attempts and steps; {id} may be a prefix of the id, or name#number.
    ?task= shows only that task, with all its outputs; large outputs may otherwise be omitted.""")
    async def show(self, request: web.Request) -> web.Response:
        task_name = request.query.get("task")
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=task_name)
            run = await runs.show_run(snapshot, run_id, self.why_waiting, task_name=task_name)
        queued = {task["name"]: task for task in run["tasks"] if task["state"] == State.QUEUED}
        # Only the leader knows why a task is still queued. The loop updates the tasks in place, and so changes `run`.
        leaders_view = await fetch_from_leader(self.masters, request) if queued else None
        if leaders_view is not None:
            for task in leaders_view["tasks"]:
                if task["name"] in queued:
                    queued[task["name"]] |= {"waiting": task["waiting"], "is_placeable": task["is_placeable"]}
        shown = dict(run)
        if self.callers.is_visitor(request):
            runs.hide_from_visitor(shown)
        return http.answer_cached(request, shown)

    @Route("GET", "/api/v1/runs/{id}/plan", Permission.VIEWER, By.READ, query="task", answers={200: ShownPlan})
    @summary("""Show the plan that the run executes, with credentials masked by asterisks. With ?task= only that task;
    for a matrix job, its matrix.""")
    async def plan(self, request: web.Request) -> web.Response:
        task = request.query.get("task")
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=task)
            if task is None:
                plan = await run_queries.plan_of(snapshot, run_id)
            else:
                plan = await run_queries.plan_of_task(snapshot, run_id, task)
        return http.answer({"plan": plan_view(plan)})

    @Route(
        "POST", "/api/v1/runs/{id}/cancel", Permission.RUNNER, By.LEADER, query="task now reason", answers={202: Run}
    )
    @summary("""Cancel the run, or with ?task= one task; it is `cancelled` when its containers are gone. Cleanup
    steps may still run; ?now=1 ends them at once, even in a run that is being cancelled already. ?reason= is
    recorded with the cancellation.""")
    async def cancel(self, request: web.Request) -> web.Response:
        task = request.query.get("task")
        refuse_in_body(await http.read_body(request), ("task", "step"), "use ?task=NAME to cancel one task")
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=task)
        at = wire.now_ms()
        owner = self.callers.owner_of(request)
        reason = request.query.get("reason", "")[: limits.REASON_CHARS_MAX] or f"cancelled by {owner}"
        # The first Raft command version does not support `is_final`. While a cluster uses that version, only the agents
        # limit the cleanup time.
        is_final = http.is_set(request, "now") and self.replica.command_version > versions.FIRST
        command: CancelRun | CancelTask
        if task is None:
            command = CancelRun(at=at, run_id=run_id, owner=owner, reason=reason, is_final=is_final)
        else:
            command = CancelTask(at=at, run_id=run_id, task=task, owner=owner, reason=reason, is_final=is_final)
        await self.replica.propose(command)
        return await run_response(self.replica, run_id, self.why_waiting, status=202)

    @Route(
        "POST",
        "/api/v1/runs/{id}/priority",
        Permission.EDITOR,
        By.LEADER,
        not_in_query="priority",
        body=PriorityBody,
        answers={200: Run},
    )
    @summary('Set the priority of a run that has not ended: {"priority": n}; it affects tasks that still wait.')
    async def set_priority(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, PriorityBody, expected=f'{{"priority": 0 to {PRIORITY_MAX}}}')
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot)
        owner = self.callers.owner_of(request)
        try:
            await self.replica.propose(SetRunPriority(run_id=run_id, priority=sent.priority, owner=owner))
        except PistageError as error:
            if error.code is Code.CONFLICT:
                again = f"pistage retry {shlex.quote(request.match_info['id'])}"
                error.hint = f"{again} starts a new run, whose priority can be changed while it waits"
            raise
        return await run_response(self.replica, run_id, self.why_waiting)


def parse_retry(body: bytes) -> RetryBody:
    """Parse the body of a retry request. Raises PistageError `invalid` if it is malformed."""
    sent = bodies.parse(body, RetryBody, expected=_EXPECTED_RETRY)
    if sent.failed and sent.start is not None:
        raise PistageError(
            Code.INVALID, "expected either failed or from, not both", hint="from also retries the failed tasks"
        )
    return sent


async def tasks_to_keep(
    snapshot: Snapshot, run_id: str, sent: RetryBody, *, keeps_failures: bool = False
) -> tuple[str, ...]:
    """Return the tasks whose results the retry reuses.

    `keeps_failures` matters only if the run is a rollback. It also keeps the failed tasks that the deployment depends
    on, so that the deployment gets exactly its earlier inputs.

    Raises PistageError if the run has not finished, or if there is nothing to run again.
    """
    ended = await load_run_to_retry(snapshot, run_id)
    if not State(ended.state).is_terminal:
        raise PistageError(
            Code.CONFLICT,
            f"{ended.title} is {ended.state}: only a finished run can be retried",
            hint=f"wait for it, or cancel it first: pistage cancel '{ended.title}'",
        )
    if sent.start is not None:
        kept = kept_when_retrying_from(ended.tasks, sent.start)
    elif sent.failed:
        kept = kept_when_retrying_failed(ended.tasks)
    else:
        kept = ()
    if not ended.rollback_task:  # the run is not a rollback
        return kept
    return kept_when_repeating_rollback(
        ended.tasks, kept, ended.rollback_task, ended.title, keeps_failures=keeps_failures
    )


def _should_try_triggers(request: web.Request, submission: Submission) -> bool:
    """Return whether to set up the triggers of a submitted pipeline file, if it has any, instead of starting a run."""
    if http.is_set(request, "now"):
        return False
    # Options such as "fresh", and a user's working tree, make sense only for a run that starts at once.
    if submission.is_for_one_run or submission.is_of_working_tree:
        return False
    return may_have_triggers(submission)
