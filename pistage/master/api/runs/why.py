"""The API route behind `pistage why`, which explains each task's state, what it waits for, and its earlier attempts.

A task's row refers to another task by its position in the run. Two kinds of task contain other tasks:

- A *matrix* has jobs, which the columns call "legs". Each job has the matrix's position in `leg_of`. In the matrix's
  row, `legs_open` counts the unfinished jobs, and `legs_max` is how many may run at once.
- A *call* adds another pipeline's tasks to the run. Each of these *members* has the call's position in `call_of`. A
  call with a matrix runs several copies of the pipeline, called *items*, and `legs_max` is how many may run at once.

`late_state` tracks what the leader must resolve before a task starts, such as runtime expressions. It goes from
"waiting" through "due" to "known". `reuse_state` goes from "waiting" through "due" to "hit" or "miss". Each is NULL for
a task that does not need it.

"Hold" has three meanings here. A task's `holds` are its steps that are paused for debugging. The `holds` of a waiting
task are the reasons that do not depend on an agent. The column `is_held` says that the run waits for its concurrency
group.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Mapping
from sqlite3 import Row
from typing import Any, Final

from aiohttp import web

from pistage.api_types.approvals import Approval
from pistage.api_types.explanations import Cancellation, ExplainedAttempt, ExplainedTask, Running, TaskReuse, Waiting
from pistage.api_types.holds import Hold
from pistage.api_types.runs import Why
from pistage.core.machine.runs.calls import CallKind
from pistage.core.model import State
from pistage.core.plans.calls import calls_around
from pistage.core.reason_sentences import cause_of, sentence_of
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.scheduler import Explanation
from pistage.master.agents.dispatch import Dispatcher
from pistage.master.agents.sessions import Sessions
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.views import runs
from pistage.master.api.views.background_steps import background_steps
from pistage.master.api.views.failures import add_failures
from pistage.master.api.views.stops import load_stop_of_run
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import hold_queries, reuse_queries, run_queries, task_queries
from pistage.master.state.queries.approval_queries import with_shortage
from pistage.master.state.queries.problem_queries import contradictions
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.remedies import Remedy, RemedyCode
from pistage.value import Frozen, replace

_TASKS_MAX: Final = 100  # each task lists every agent; ?task= shows an omitted task


class WhyHandlers(ClientHandlers, kw_only=False):
    """The route /api/v1/runs/{id}/why, which explains the state of a run's tasks."""

    dispatcher: Dispatcher
    sessions: Sessions

    @Route("GET", "/api/v1/runs/{id}/why", Permission.VIEWER, By.LEADER_READ, query="task", answers={200: Why})
    @summary("""Explain the state of each task that has not succeeded or has `reuse`, or of ?task=; for waiting tasks,
    agent by agent. The first five failed tasks have a `failure` with their step, problems and failed tests.
    A call comes before those of its tasks that explain its state. The run of an invalid file has its `errors`.""")
    async def why(self, request: web.Request) -> web.Response:
        name = request.query.get("task")
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=name)
            head = await run_queries.head(snapshot, run_id)
            facts = await _read_facts(snapshot, head)
            in_background = await background_steps(snapshot, run_id)
            chosen, more = _chosen(facts, name)
            tasks = []
            for task in chosen:
                tasks.append(self._task(task, facts, in_background.get(task["position"], [])))
                await asyncio.sleep(0)  # each task checks every agent, so yield to other requests
            await _name_runs(snapshot, tasks, head["project"])
            await add_failures(snapshot, head, tasks)
            warnings = await runs.warnings_of(snapshot, head)
            contradicted = await contradictions(snapshot, run_id, name)
            stop = await load_stop_of_run(snapshot, head)
        shown = Why(tasks=tasks, more=more, applied_index=head["applied_index"])
        if stop:
            shown["stop"] = stop
        if errors := runs.errors_view(head):
            shown["errors"] = errors
        return http.answer({**runs.run_head(head), **shown, "warnings": warnings, "contradictions": contradicted})

    def _task(self, row: Row, facts: _RunFacts, in_background: list[str]) -> ExplainedTask:
        attempts = facts.attempts.get(row["position"], [])
        approval = facts.approvals.get(row["position"])
        state = facts.states[row["name"]]
        is_assigned = row["state"] == State.RUNNING and attempts
        explanation = self.dispatcher.explain((row["run_id"], row["position"])) if state == "queued" else None
        call = facts.callers[row["name"]]
        needs = _needs_within(call, row, facts)
        return {
            "name": row["name"],
            "called_by": call,
            "state": state,
            "reason": with_shortage(sentence_of(row["reason"]) or _pending_reason(row, facts), approval),
            "cause": cause_of(row["reason"]),
            "kept_from": row["kept_from"],
            "reuse": facts.reuses.get(row["position"]),
            "retry_limits": json.loads(row["retry_limits"] or "{}"),
            "needs": [{"task": need, "state": facts.states[need]} for need in needs],
            "waiting": None if explanation is None else _waiting(row, explanation, self.sessions),
            "approval": approval,
            "running": self._running(attempts[-1], in_background) if is_assigned else None,
            "holds": hold_queries.held_now(facts.holds.get(attempts[-1]["id"], [])) if attempts else [],
            "cancelled": facts.cancelled_tasks.get(row["name"]) or _cancelled_with_run(row, facts),
            "attempts": [_attempt(attempt, facts.retries.get(attempt["id"], {})) for attempt in attempts],
        }

    def _running(self, attempt: Row, in_background: list[str]) -> Running:
        return {
            "agent_id": attempt["agent_id"],
            "agent_name": attempt["agent_name"],
            "attempt": attempt["number"],
            "is_accepted": attempt["state"] == State.RUNNING,
            "is_connected": self.sessions.is_connected(attempt["agent_id"]),
            "since": rfc3339(attempt["started_at"] or attempt["assigned_at"]),
            "background_steps": in_background,
        }


def _needs_within(call: str | None, row: Row, facts: _RunFacts) -> list[str]:
    """Return the task's needs that are members of `call`. If `call` is None, return the needs outside of all calls."""
    tasks_of_run = facts.callers.keys()
    needs = (need for need in json.loads(row["needs"]) if need in tasks_of_run)
    return [need for need in needs if facts.callers[need] == call]


def _pending_reason(row: Row, facts: _RunFacts) -> str:
    """Explain why a pending task has not started, if the cause is reuse, a matrix or a call. Return "" otherwise.

    For example, the leader may still be checking for an earlier result to reuse, a matrix job may be waiting for its
    matrix's approval, or a matrix may be waiting for its jobs.
    """
    if row["state"] != State.PENDING:
        return ""
    if row["reuse_state"] == "due":
        return "waits for its concurrency group" if row["is_held"] else "the leader is checking for an earlier result"
    if _is_open_call(row):
        return _wait_for_members(row, facts)
    return _wait_in_matrix(row, facts) or _wait_in_call(row, facts)


def _wait_for_members(call: Row, facts: _RunFacts) -> str:
    """Say how many members of a started call are unfinished, as in "3 of its items have not finished"."""
    count = facts.unfinished[call["position"]]
    most = call["legs_max"]
    is_limited = call["call_kind"] == CallKind.ITEMS and count > most
    limit = f"; at most {most} run at one time" if is_limited else ""
    return f"{count} of its {call['call_kind']} {'has' if count == 1 else 'have'} not finished{limit}"


def _wait_in_matrix(row: Row, facts: _RunFacts) -> str:
    """Explain what a pending matrix job, or a pending matrix, waits for. Return "" for any other task."""
    if runs.is_waiting(facts.approvals.get(row["leg_of"])):
        return "waits for the approval of its matrix"
    if matrix := facts.tasks.get(row["leg_of"]):
        if matrix["reason"]:
            return f"its matrix {sentence_of(matrix['reason'])}"  # the matrix waits for its environment
        return f"waits for other matrix jobs: at most {matrix['legs_max']} run at one time"
    # The task is not a matrix job, but it may be a matrix itself.
    return f"{row['legs_open']} of its matrix jobs have not finished" if row["legs_open"] else ""


def _is_open_call(row: Row) -> bool:
    """Return whether a task is a call that has started and is waiting for its members."""
    return bool(row["call_kind"] and row["state"] == State.PENDING and row["late_state"] == "known")


def _wait_in_call(row: Row, facts: _RunFacts) -> str:
    """Explain how a call holds back a pending task or item. Return "" if it does not."""
    if row["state"] != State.PENDING:
        return ""
    call = facts.tasks.get(row["call_of"])
    if call is None:
        return ""
    if not _is_open_call(call):
        # The call may itself be held back by an outer call. That is then the real cause.
        return _wait_in_call(call, facts) or f"waits for the call {call['name']!r} to start"
    if call["call_kind"] == CallKind.ITEMS and row["late_state"] == "waiting":
        return f"waits for other items of {call['name']!r}: at most {call['legs_max']} run at one time"
    return ""


def _chosen(facts: _RunFacts, requested: str | None) -> tuple[list[Row], int]:
    """Return the tasks to explain, each after the calls around it, and the number of omitted tasks.

    `requested` is the name from ?task=, or None for the whole run. Only the innermost tasks are sorted and count
    towards `_TASKS_MAX`. The calls around them are shown with them.
    """
    rows = {row["name"]: row for row in facts.tasks.values()}
    paths = _paths_to_explain(rows, facts, requested)
    enclosing_calls = {call for path in paths.values() for call in path[1:]}
    innermost = [rows[name] for name in paths if name not in enclosing_calls]
    outermost_of = {name: rows[path[-1]] for name, path in paths.items()}
    innermost.sort(key=lambda task: (_relevance(task), outermost_of[task["name"]]["position"]))
    shown = {}  # by name, so that a call around several tasks appears once
    for task in innermost[:_TASKS_MAX]:
        for name in reversed(paths[task["name"]]):
            shown[name] = rows[name]
    return list(shown.values()), len(innermost[_TASKS_MAX:])


def _paths_to_explain(rows: Mapping[str, Row], facts: _RunFacts, requested: str | None) -> dict[str, list[str]]:
    """Map the name of each task to explain to its path: its own name, then the calls around it from the inside out.

    If the call `release` contains the call `deploy`, which contains `upload`, the path is [upload, deploy, release].
    With `requested`, only that task and the tasks within it are considered, and each path ends at `requested`.
    """
    paths = {}
    for name, row in rows.items():
        path = [name, *calls_around(name, facts.callers)]
        is_in_scope = requested is None or requested in path
        if name == requested or (is_in_scope and _needs_explanation(row, facts)):
            paths[name] = path if requested is None else path[: path.index(requested) + 1]
    return paths


def _needs_explanation(row: Row, facts: _RunFacts) -> bool:
    """Return whether to list a task. Plain successes are left out, and so are tasks whose call explains their state."""
    if row["state"] == State.SUCCEEDED:
        return row["reuse_state"] in {"hit", "miss"}
    call = facts.tasks.get(row["call_of"])
    if call is None:
        return True
    if row["state"] == call["state"] == State.CANCELLED and row["reason"] == call["reason"]:
        # The task was cancelled with its call. It has more to show only if it had an attempt or an approval.
        return row["position"] in facts.attempts or row["position"] in facts.approvals
    has_ended_with_call = call["state"] == State.SKIPPED or Reason.load(row["reason"]).code is ReasonCode.CALL_ENDED
    return not has_ended_with_call and not _wait_in_call(row, facts)


def _relevance(task: Row) -> tuple[bool, ...]:
    """Return a sort key for this order: failed tasks, other tasks, succeeded tasks, and reused tasks."""
    is_failed = task["state"] == State.FAILED
    is_succeeded = task["state"] == State.SUCCEEDED
    is_reused = task["reuse_state"] == "hit"
    return not is_failed, is_succeeded, is_reused  # False sorts first


def _waiting(row: Row, explanation: Explanation, sessions: Sessions) -> Waiting:
    timeout_ms = row["queue_timeout_ms"]
    turn = explanation.turn
    if Reason.load(row["reason"]).code is ReasonCode.WAITS_FOR_PROVIDER:
        explanation = replace(explanation, holds=(sentence_of(row["reason"]), *explanation.holds))
    return {
        "since": rfc3339(row["ready_at"]),
        "until": None if timeout_ms is None else rfc3339(row["ready_at"] + timeout_ms),
        "holds": list(explanation.holds),
        "turn": None if turn is None else {"place": turn.place, "count": turn.count, "behind": turn.behind},
        "is_placeable": explanation.is_placeable,
        "agents": [
            {"id": one.agent_id, "name": one.agent, "reasons": list(one.reasons), "is_own": one.is_own}
            for one in explanation.agents
        ],
        "other_agents": explanation.other_agents,
        "brief": explanation.brief,
        "remedies": [{"hint": one.hint, "remedy": one.as_json()} for one in _remedies_of(explanation, sessions)],
    }


def _remedies_of(explanation: Explanation, sessions: Sessions) -> list[Remedy]:
    """Return what an operator can do for a task that no agent can take.

    If enabling settings would help on several agents, only the first is named, because the task needs only one agent.
    """
    if explanation.is_placeable:
        return []
    if not explanation.agents and not explanation.other_agents:
        return [RemedyCode.ADD_AGENT.of()]
    candidates = [one for one in explanation.agents if one.settings_to_enable and sessions.is_connected(one.agent_id)]
    if not candidates:
        return []
    agent = candidates[0]
    file = sessions.config_file_of(agent.agent_id)
    return [RemedyCode.ENABLE_SETTING.of(agent=agent.agent, setting=one, file=file) for one in agent.settings_to_enable]


def _attempt(row: Row, retry: Mapping[str, Any]) -> ExplainedAttempt:
    return {
        **runs.attempt_head(row),
        "retried_at": rfc3339(retry.get("ready_at")),
        "memory_bytes_then": retry.get("memory_bytes"),  # the next attempt's memory, if it was increased
    }


class _RunFacts(Frozen):
    """The stored data from which `pistage why` explains the state of a run's tasks.

    This includes the tasks and their attempts, approvals, retries and cancellations.
    """

    tasks: dict[int, Row]  # by position, like every mapping here with integer keys
    callers: dict[str, str | None]  # for every task's name, the name of the call that it is a member of, or None
    unfinished: Counter[int]  # the number of unfinished members of each call
    states: dict[str, State]
    attempts: dict[int, list[Row]]
    approvals: dict[int, Approval]
    reuses: dict[int, TaskReuse]
    holds: dict[str, list[Hold]]  # by attempt
    retries: dict[str, dict[str, Any]]  # by attempt
    cancelled_tasks: dict[str, Cancellation]
    cancelled_run: Cancellation | None


async def _read_facts(snapshot: Snapshot, head: Row) -> _RunFacts:
    tasks = await task_queries.tasks_to_explain(snapshot, head["id"])
    attempts = await task_queries.attempts_by_position(snapshot, head["id"])
    approvals = await runs.approvals_of(snapshot, head["id"])
    retries: dict[str, dict[str, Any]] = {}
    cancelled_tasks: dict[str, Cancellation] = {}
    cancelled_run = None
    for event in await run_queries.retries_and_cancellations(snapshot, head["id"]):
        fields = json.loads(event["fields"])
        reason = sentence_of(fields.get("reason", ""))
        by: Cancellation = {"at": rfc3339(event["at"]), "by": fields.get("owner"), "reason": reason}
        match event["kind"]:
            case "task_retried":
                retries[fields["attempt"]] = fields
            case "task_cancelling":
                cancelled_tasks.setdefault(fields["task"], by | {"of": "task"})
            case "run_cancelling":
                cancelled_run = cancelled_run or (by | {"of": "run"})  # a second cancellation only ends the cleanup
    rows = {task["position"]: task for task in tasks}
    return _RunFacts(
        tasks=rows,
        callers={one["name"]: None if one["call_of"] is None else rows[one["call_of"]]["name"] for one in tasks},
        unfinished=Counter(
            one["call_of"] for one in tasks if one["leg_of"] is None and not State(one["state"]).is_terminal
        ),
        states={task["name"]: _state_of(task) for task in tasks},
        attempts=attempts,
        approvals=approvals,
        reuses=await reuse_queries.of_run(snapshot, head["id"]) if any(one["reuse_state"] for one in tasks) else {},
        holds=await hold_queries.holds_by_attempt(snapshot, head["id"]),
        retries=retries,
        cancelled_tasks=cancelled_tasks,
        cancelled_run=cancelled_run,
    )


def _state_of(row: Row) -> State:
    """Return the state to display for a task.

    A pending matrix task is shown as `running` if it has unfinished jobs and nothing blocks it, and so is an open call.
    """
    if row["unplaced_at"] is not None:  # the task is assigned, but its attempt waits for capacity on the agent
        return State.QUEUED
    has_running_jobs = row["legs_open"] and row["state"] == State.PENDING and not row["reason"]
    return State.RUNNING if has_running_jobs or _is_open_call(row) else State(row["state"])


def _cancelled_with_run(row: Row, facts: _RunFacts) -> Cancellation | None:
    """Return the details of the run's cancellation if that explains why the task in `row` stops.

    Return None if the run was not cancelled, or if the task finished in a state other than `cancelled`.
    """
    state = State(row["state"])
    return facts.cancelled_run if state is State.CANCELLED or not state.is_terminal else None


async def _name_runs(snapshot: Snapshot, tasks: list[ExplainedTask], project: str) -> None:
    """Replace run ids with titles such as `ci#42` in the reasons why `tasks` are waiting, in place.

    Only runs of `project` are replaced.
    """
    waiting = [task["waiting"] for task in tasks if task["waiting"] is not None]
    with_titles = await run_queries.run_titles(
        snapshot, (text for one in waiting for text in (*one["holds"], one["brief"])), project
    )
    for one in waiting:
        one["holds"] = [with_titles(hold) for hold in one["holds"]]
        one["brief"] = with_titles(one["brief"])
