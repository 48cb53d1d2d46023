"""Reads a run from the state, and converts it to its API form. `tasks` converts the rows of its tasks and steps.

`show_run` skips each query for which the rows at hand show that it would find nothing.

"Head" has nothing to do with Git here. A variable `head` is a run's database row. The types `RunHead` and `AttemptHead`
are the API's summaries of a run without its tasks, and of an attempt without its steps.
"""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from sqlite3 import Row
from typing import Any

from pistage.api_types.approvals import Approval
from pistage.api_types.common import Finding
from pistage.api_types.explanations import AttemptHead, TaskReuse
from pistage.api_types.runs import (
    Attempt,
    ConcurrencyGroup,
    NoticeOfRun,
    Run,
    RunHead,
    ShownUsage,
    StartedBy,
    TaskPhase,
    TestCounts,
    WithheldWork,
)
from pistage.api_types.runs import Task as TaskAnswer
from pistage.core import codec
from pistage.core.approvals import ApprovalState
from pistage.core.definition import Finding as DefinitionFinding
from pistage.core.definition.readers.captions import supplied_parameters
from pistage.core.failed_steps import first_failed_step_of
from pistage.core.model import State, Trigger
from pistage.core.notices import Notify, redacted_url
from pistage.core.phases import PhaseInterval
from pistage.core.plans.captions import Caption, caption_of
from pistage.core.plans.plan import Plan, PlanWarning, Resources, Task
from pistage.core.plans.service_steps import service_step
from pistage.core.plans.shared_parameters import plan_for_display, with_shared_parameters
from pistage.core.plans.withheld import Withheld
from pistage.core.reason_sentences import cause_of, sentence_of
from pistage.core.usage import StepLoad, StepUsage, usage_hint
from pistage.core.wording import displayed
from pistage.master.api import anonymous_fields
from pistage.master.api.views.approver_warnings import IN_PIPELINE, unknown_approvers
from pistage.master.api.views.awaited_runs import add_awaited_runs
from pistage.master.api.views.background_steps import background_steps
from pistage.master.api.views.git import git_view
from pistage.master.api.views.run_deployments import add_deployment_facts
from pistage.master.api.views.stops import load_stop_of_run
from pistage.master.api.views.tasks import WaitExplanation, planned_steps, service_view, spec_of, step_result, task_view
from pistage.master.planning.planner import finding_view
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import (
    approval_queries,
    hold_queries,
    notice_queries,
    phase_queries,
    reuse_queries,
    run_queries,
    task_queries,
)
from pistage.master.state.queries.artifact_queries import counts_of_tests
from pistage.master.state.queries.retry_obstacles import load_retry_obstacle
from pistage.master.state.timestamps import rfc3339
from pistage.value import Frozen, asdict

#: Takes a run id and the position of a queued task. Returns why the task has not started, and whether any known agent
#: could ever run it.
WhyWaiting = Callable[[str, int], tuple[str, bool]]
_EXPLAINED_MAX = 20  # waiting tasks to explain; the `why` route explains all of them
_NO_WAIT = WaitExplanation()


# --- Runs ---


async def show_run(snapshot: Snapshot, run_id: str, why_waiting: WhyWaiting, *, task_name: str | None = None) -> Run:
    """Return a run with its tasks, attempts and steps. If `task_name` is given, include only that task."""
    head = await run_queries.head(snapshot, run_id)
    if head["finished_at"] is None:
        snapshot.note_unfinished(run_id)  # saves the later queries a check for compressed history

    attempts = await task_queries.attempts_by_position(snapshot, run_id)
    steps = await task_queries.steps_by_attempt(snapshot, run_id) if attempts else {}
    task_rows = await task_queries.tasks_to_show(snapshot, run_id, task_name)
    waits = await _explain_waits(task_rows, why_waiting)
    tasks = [_task_with_attempts(row, attempts.get(row["position"], []), steps, waits) for row in task_rows]

    await _add_holds(snapshot, run_id, tasks)
    details = await _load_task_details(snapshot, run_id, task_rows, task_name=task_name, has_attempts=bool(attempts))
    for task, row in zip(tasks, task_rows, strict=True):
        details.add_to(task, row["position"])
    await _insert_run_titles(snapshot, tasks, head["project"])

    # Notifications announce approval requests and the run's end.
    may_have_notices = bool(details.approvals) or State(head["state"]).is_terminal
    notices = await notices_of(snapshot, run_id) if may_have_notices else []
    # With `task_name`, the other tasks were not loaded, so any of them might need an approval.
    may_need_approval = task_name is not None or _may_need_approval(task_rows)
    warnings = await warnings_of(snapshot, head) if may_need_approval else warnings_view(head)
    if any(row["has_awaited_runs"] for row in task_rows):  # a task waits for scheduled runs of other pipelines
        awaited_run_warnings = await add_awaited_runs(snapshot, head, tasks)
        warnings += map(plan_warning_view, awaited_run_warnings)

    body = Run(tasks=tasks, notices=notices, warnings=warnings, applied_index=head["applied_index"])
    await _add_optional_fields(snapshot, head, task_rows, body)
    await add_deployment_facts(snapshot, head, body)  # marks a rollback, and explains waits for paused environments
    body["critical_path"] = details.times.graph.critical_path()
    # The caption is what is displayed about a run besides its name: its title, parameters and scheduled time.
    fallback_caption = _former_caption(task_rows) if head["caption"] is None else None
    caption = run_queries.caption_view(head, fallback_caption)
    # `caption` and `git` replace the versions in the summary, which lack the fallback and the commit message.
    return {**run_head(head), **caption, "git": git_view(head["git"], with_message=True), **body}


async def runs_of(snapshot: Snapshot, run_ids: Sequence[str]) -> dict[str, RunHead]:
    """Return the summaries of the given runs, by id. Runs that do not exist are omitted."""
    return {row["id"]: run_head(row) for row in await run_queries.heads(snapshot, run_ids)}


def run_head(row: Row) -> RunHead:
    """Convert a run to its API form, without its tasks."""
    return {
        "id": row["id"],
        "number": row["number"],
        "name": row["name"],
        **run_queries.caption_view(row),
        "project": row["project"],
        "owner": row["owner"],
        "started_by": _started_by(row),
        "git": git_view(row["git"]),
        "is_untrusted": bool(row["is_untrusted"]),
        "debugged": run_queries.debugged_view(row["debugged"]),
        "state": row["state"],
        "reason": sentence_of(row["reason"]),
        "cause": cause_of(row["reason"]),
        "is_cancelling": row["cancel_reason"] is not None and not State(row["state"]).is_terminal,
        "is_undeployed": bool(row["is_undeployed"]),
        "awaits_approval": json.loads(row["awaits_approval"]),
        "held": list(dict.fromkeys(json.loads(row["held"]))),
        "awaits_person": bool(row["awaits_person"]),
        "priority": row["priority"],
        "queue": row["queue"],
        "concurrency": _concurrency(row),
        "retry_of": row["retry_of"],
        "retry_of_number": row["retry_of_number"],
        "notes": [displayed(note) for note in json.loads(row["notes"])],
        "is_pinned": bool(row["is_pinned"]),
        "output_bytes": row["output_bytes"],
        "output_dropped_at": rfc3339(row["output_dropped_at"]),
        "output_dropped_reason": row["output_dropped_reason"],
        "created_at": rfc3339(row["created_at"]),
        "started_at": rfc3339(row["started_at"]),
        "finished_at": rfc3339(row["finished_at"]),
        "idle_s": row["idle_ms"] / 1000,
        "idle_since": rfc3339(row["idle_since"]),
        "task_counts": {state: count for state, count in json.loads(row["task_counts"]).items() if count},
    }


def group_title(group: str) -> str:
    """Return a concurrency group's name as written in the pipeline file, without the stored project prefix."""
    return group.partition("/")[2]


def hide_from_visitor(run: dict[str, Any]) -> None:
    """Remove from `run`, in place, the fields that visitors of a public project may not see.

    Call this before computing the response's ETag. Otherwise a visitor could use the ETag to confirm a guess about a
    hidden value.
    """
    seen = anonymous_fields.RUN(run)
    run.clear()
    run |= seen


def plan_view(plan: Plan) -> Any:
    """Convert a plan to JSON, with credentials masked."""
    return codec.to_jsonable(Plan, plan_for_display(plan))


def _started_by(row: Row) -> StartedBy:
    trigger: Trigger = codec.from_json(Trigger, row["started_by"])
    nominal = rfc3339(trigger.nominal)  # the time for which a schedule started the run
    return {"kind": trigger.kind, "name": trigger.name, "nominal": nominal, "run": trigger.run_id or None}


def _concurrency(row: Row) -> ConcurrencyGroup | None:
    if row["concurrency"] is None:
        return None
    return {"group": group_title(row["concurrency"]), "limit": row["concurrency_limit"]}


async def _add_optional_fields(snapshot: Snapshot, head: Row, task_rows: list[Row], body: Run) -> None:
    """Add to `body` the fields that the response includes only if they are not empty.

    - `withheld`: the work that a run of an uploaded working tree skips, because it needs a secret, for example.
    - `stop`: for a refused run, why its repository still starts no runs, such as an owner who has lost their role.
    - `retry_obstacle`: what stands in the way of retrying the run.
    """
    # The plan pins the versions of actions and called files. Only the pin of a file has a commit.
    called_commits = {pin["name"]: pin["commit"] for pin in json.loads(head["pins"]) if pin.get("commit")}
    if called_commits:
        body["called_commits"] = called_commits
    if errors := errors_view(head):
        body["errors"] = errors
    if withheld := _withheld_view(head):
        body["withheld"] = withheld
    if stop := await load_stop_of_run(snapshot, head):
        body["stop"] = stop
    if obstacle := await load_retry_obstacle(snapshot, head, task_rows):
        body["retry_obstacle"] = obstacle


def _withheld_view(head: Row) -> list[WithheldWork]:
    stored: tuple[Withheld, ...] = codec.from_json(tuple[Withheld, ...], head["withheld"])
    return [{"task": one.task, "need": one.need, "name": one.name, "is_whole": one.is_whole} for one in stored]


def _former_caption(tasks: Sequence[Row]) -> Caption | None:
    """Build a caption, with only the parameters, for a run that an older version of Pistage created.

    Older versions stored the parameters only inside the steps of the run's `tasks`. Run lists do not load tasks, so
    they cannot use this function.
    """
    # Only the first task is read, if there is one. `has_origins` keeps the record of where each parameter came from.
    specs = [with_shared_parameters(codec.from_json(Task, row["spec"]), has_origins=True) for row in tasks[:1]]
    parameters = {name: value for name, value in supplied_parameters(specs).items() if isinstance(value, str)}
    return caption_of(title="", parameters=parameters)


# --- Warnings, approvals and notifications ---


async def warnings_of(snapshot: Snapshot, head: Row) -> list[Finding]:
    """Return the stored warnings of a run, and warnings about the unknown approvers of its pending tasks."""
    named = [] if State(head["state"]).is_terminal else await approval_queries.named_approvers(snapshot, head["id"])
    return [*warnings_view(head), *await unknown_approvers(snapshot, head["project"], named, IN_PIPELINE)]


def warnings_view(head: Row) -> list[Finding]:
    """Convert the stored warnings of a run to diagnostics."""
    stored = (codec.from_plain(PlanWarning, one) for one in json.loads(head["warnings"]))
    return [plan_warning_view(one) for one in stored]


def errors_view(head: Row) -> list[Finding]:
    """Convert the stored errors of a run's invalid pipeline file to diagnostics."""
    stored = (codec.from_plain(PlanWarning, one) for one in json.loads(head["errors"]))
    return [finding_view(DefinitionFinding(severity="error", **asdict(one))) for one in stored]


def plan_warning_view(warning: PlanWarning) -> Finding:
    return finding_view(DefinitionFinding(severity="warning", **asdict(warning)))


async def approvals_of(snapshot: Snapshot, run_id: str) -> dict[int, Approval]:
    """Return the approvals that were requested in a run, by task position."""
    rows_by_position = await approval_queries.of_run(snapshot, run_id)
    approvals = await approval_queries.approval_views(snapshot, list(rows_by_position.values()))
    return dict(zip(rows_by_position, approvals, strict=True))


def is_waiting(approval: Approval | None) -> bool:
    """Return whether a task is waiting for a user to approve or reject it.

    `approval` is None if no approval was requested for the task.
    """
    return approval is not None and approval["state"] == ApprovalState.WAITING


async def notices_of(snapshot: Snapshot, run_id: str) -> list[NoticeOfRun]:
    """Return the notifications of a run with their delivery state. URLs are reduced to their host."""
    found: list[NoticeOfRun] = []
    for row in await notice_queries.of_run(snapshot, run_id):
        # A notification goes to a channel (`receiver`), or else to a URL in the plan's `notify` list. The column
        # `notifies` is that list, and `notify` is the index of the notification's entry.
        notify_list: tuple[Notify, ...] = codec.from_json(tuple[Notify, ...], row["notifies"] or "[]")
        index = row["notify"]
        has_url_in_plan = row["receiver"] is None and index < len(notify_list)
        url = redacted_url(notify_list[index].url) if has_url_in_plan else None
        found.append(
            {
                "delivery": f"{run_id}-{row['position']}",
                "receiver": row["receiver"],
                "url": url,
                "state": row["state"],
                "tries": row["tries"],
                "status": row["status"],
                "reason": displayed(row["reason"]),
                "due_at": rfc3339(row["due_at"]),
                "created_at": rfc3339(row["created_at"]),
                "ended_at": rfc3339(row["ended_at"]),
            }
        )
    return found


# --- Tasks ---


async def _explain_waits(task_rows: Sequence[Row], why_waiting: WhyWaiting) -> dict[int, WaitExplanation]:
    """Explain why the first few queued tasks have not started, by position.

    Checking all agents for a task is slow, so this yields to the event loop between tasks.
    """
    queued = [row for row in task_rows if row["state"] == State.QUEUED]
    waits: dict[int, WaitExplanation] = {}
    for index, row in enumerate(queued[:_EXPLAINED_MAX]):
        if index > 0:
            await asyncio.sleep(0)
        waits[row["position"]] = WaitExplanation(*why_waiting(row["run_id"], row["position"]))
    return waits


def _task_with_attempts(
    row: Row, attempt_rows: list[Row], steps: dict[str, dict[str, Row]], waits: Mapping[int, WaitExplanation]
) -> TaskAnswer:
    """Convert a task to its API form. `steps` has the step rows by attempt id and then by step id."""
    spec = spec_of(row)
    attempts = [_attempt(attempt, spec, steps.get(attempt["id"], {})) for attempt in attempt_rows]
    return task_view(row, spec, attempts, waits.get(row["position"], _NO_WAIT))


async def _add_holds(snapshot: Snapshot, run_id: str, tasks: Sequence[TaskAnswer]) -> None:
    """Add the pauses for debugging, in place. An attempt gets all of its pauses, and a task only its current ones."""
    # A task that a retry has kept from an earlier run (`kept_from`) may have been paused in that run.
    may_have_any = any(task["hold_s"] or task["kept_from"] for task in tasks)
    holds = await hold_queries.holds_by_attempt(snapshot, run_id) if may_have_any else {}
    for task in tasks:
        for attempt in task["attempts"]:
            attempt["holds"] = holds.get(attempt["id"], [])
        task["holds"] = hold_queries.held_now(task["attempts"][-1]["holds"]) if task["attempts"] else []


class _TaskDetails(Frozen):
    """The facts about a run's tasks that come from other tables. The keys are the tasks' positions or names."""

    background_steps: Mapping[int, list[str]]
    test_counts: Mapping[str, TestCounts]
    approvals: Mapping[int, Approval]
    reuses: Mapping[int, TaskReuse]
    times: phase_queries.RunTimes

    def add_to(self, task: TaskAnswer, position: int) -> None:
        task["phases"] = [_phase(interval) for interval in self.times.phases_of(task["name"])]
        task["reuse"] = self.reuses.get(position)
        task["approval"] = self.approvals.get(position)
        # If nobody can approve the task (a "shortage" of approvers), the reason also gives the remedy.
        task["reason"] = approval_queries.with_shortage(task["reason"], task["approval"])
        task["background_steps"] = self.background_steps.get(position, [])
        task["tests"] = self.test_counts.get(task["name"])


async def _load_task_details(
    snapshot: Snapshot, run_id: str, task_rows: Sequence[Row], *, task_name: str | None, has_attempts: bool
) -> _TaskDetails:
    has_reuse = any(row["reuse_state"] for row in task_rows)
    has_times = any(row["finished_at"] for row in task_rows)
    return _TaskDetails(
        background_steps=await background_steps(snapshot, run_id) if has_attempts else {},
        test_counts=await counts_of_tests(snapshot, run_id) if has_attempts else {},
        approvals=await approvals_of(snapshot, run_id) if _may_need_approval(task_rows) else {},
        reuses=await reuse_queries.of_run(snapshot, run_id) if has_reuse else {},
        times=await phase_queries.load_times(snapshot, run_id, task_name) if has_times else phase_queries.RunTimes(()),
    )


def _may_need_approval(task_rows: Sequence[Row]) -> bool:
    """Return whether a task `is_late`: a part of it, such as an approval, is decided only during the run."""
    return any(row["is_late"] for row in task_rows)


def _phase(interval: PhaseInterval) -> TaskPhase:
    shown = TaskPhase(name=interval.phase, duration_s=(interval.end - interval.start) / 1000)
    return {**shown, "step": interval.step} if interval.step else shown


async def _insert_run_titles(snapshot: Snapshot, tasks: Sequence[TaskAnswer], project: str) -> None:
    """Replace the run ids in each task's reason for waiting with titles such as "CI#12", in place."""
    replace_ids_with_titles = await run_queries.run_titles(snapshot, (task["waiting"] for task in tasks), project)
    for task in tasks:
        task["waiting"] = replace_ids_with_titles(task["waiting"])


# --- Attempts ---


def attempt_head(row: Row) -> AttemptHead:
    """Return the summary of an attempt: its agent, times and result."""
    return {
        "number": row["number"],
        "agent_id": row["agent_id"],
        "agent_name": row["agent_name"],
        "is_returned": bool(row["is_returned"]),  # the agent gave the task back before any step started
        "is_not_yet": bool(row["is_not_yet"]),  # a task that polls with `wait.every` asked to be tried again later
        "state": row["state"],
        "failure": row["failure"],
        "exit_code": row["exit_code"],
        "reason": displayed(row["reason"]),
        "started_at": rfc3339(row["started_at"]),
        "finished_at": rfc3339(row["finished_at"]),
    }


def usage_by_step(spec: Task, steps: Mapping[str, Row], attempt_state: str) -> dict[str, ShownUsage]:
    """Return the resource usage of each measured step, by step id."""
    measured = {
        step_id: StepUsage(cpu_ms=row["cpu_ms"], memory_bytes=row["memory_bytes"])
        for step_id, row in steps.items()
        if row["cpu_ms"] is not None and row["started_at"] is not None
    }
    if not measured:
        return {}
    resources_by_context = {context.id: context.resources for context in spec.contexts}
    reserved = {step.id: resources_by_context[step.context] for step in spec.steps() if step.id in measured}
    loads = {step_id: StepLoad.of(measured[step_id], _ran_ms(steps[step_id])) for step_id in reserved}
    # Steps with the same reservation get a hint that is based on the highest load among them.
    peak_loads: dict[Resources, StepLoad] = defaultdict(StepLoad)
    for step_id, resources in reserved.items():
        peak_loads[resources] = peak_loads[resources].or_more(loads[step_id])
    # The peak is used only if the attempt succeeded. Otherwise the step that needs the most may not have run.
    all_steps_ran = attempt_state == State.SUCCEEDED
    return {
        step_id: {
            "cpu_s": measured[step_id].cpu_ms / 1000,
            "memory_bytes": measured[step_id].memory_bytes,
            "cpus_reserved": resources.cpus_milli and resources.cpus_milli / 1000,  # None stays None
            "memory_reserved_bytes": resources.memory_bytes,
            "hint": usage_hint(loads[step_id], resources, peak_loads[resources] if all_steps_ran else None),
        }
        for step_id, resources in reserved.items()
    }


def _attempt(row: Row, spec: Task, steps: dict[str, Row]) -> Attempt:
    usage = usage_by_step(spec, steps, row["state"])
    failed = first_failed_step_of(spec, row, steps) if row["failure"] else None
    images = json.loads(row["images"] or "{}")  # image name -> [digest, whether the jobs of the matrix share it]
    return {
        "id": row["id"],
        "failed_step": failed.id if failed else None,
        **attempt_head(row),
        "runtime": row["runtime"],
        "images": [{"name": name, "digest": digest or None} for name, (digest, _is_shared) in images.items()],
        "fence": row["fence"],
        "assigned_at": rfc3339(row["assigned_at"]),
        "steps": [
            {**planned, **step_result(steps.get(planned["id"]), row["state"]), "usage": usage.get(planned["id"])}
            for planned in planned_steps(spec)
        ],
        "services": [service_view(one, service_step(at), steps, row) for at, one in enumerate(spec.services)],
        "holds": [],
    }


def _ran_ms(step: Row) -> int:
    """Return how long a finished step ran, excluding paused time, during which it used no CPU."""
    return int(step["finished_at"] - step["started_at"] - (step["held_ms"] or 0))
