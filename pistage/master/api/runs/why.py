"""The API route behind `pistage why`, which explains each task's state, what it waits for, and its earlier attempts.

The route loads the run (`why_facts`), chooses the tasks to explain (`why_selection`), and converts each of them to its
API form. The reasons why a queued task waits come from the scheduler, and those of a pending task from `why_pending`.

Two fields of the response are called `holds`. Those of a task are its steps that are paused for debugging. Those in
`waiting` are the reasons for the wait that do not depend on an agent.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from sqlite3 import Row
from typing import Any

from aiohttp import web

from pistage.api_types.explanations import Cancellation, ExplainedAttempt, ExplainedTask, Running, Waiting
from pistage.api_types.runs import Why
from pistage.core.model import State
from pistage.core.reason_sentences import cause_of, sentence_of
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.scheduler import Explanation
from pistage.master.agents.dispatch import Dispatcher
from pistage.master.agents.failure_detector import FailureDetector
from pistage.master.agents.sessions import Sessions
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.runs.why_facts import RunFacts, load_run_facts
from pistage.master.api.runs.why_pending import pending_reason
from pistage.master.api.runs.why_selection import select_tasks
from pistage.master.api.views import runs
from pistage.master.api.views.background_steps import background_steps
from pistage.master.api.views.failures import add_failures
from pistage.master.api.views.stops import load_stop_of_run
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import hold_queries, run_queries
from pistage.master.state.queries.approval_queries import with_shortage
from pistage.master.state.queries.problem_queries import contradictions
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.remedies import Remedy, RemedyCode
from pistage.value import replace


class WhyHandlers(ClientHandlers, kw_only=False):
    """The route /api/v1/runs/{id}/why, which explains the state of a run's tasks."""

    dispatcher: Dispatcher
    sessions: Sessions
    failure_detector: FailureDetector

    @Route("GET", "/api/v1/runs/{id}/why", Permission.VIEWER, By.LEADER_READ, query="task", answers={200: Why})
    @summary("""Explain the state of each task that has not succeeded or has `reuse`, or of ?task=; for waiting tasks,
    agent by agent. The first five failed tasks have a `failure` with their step, problems and failed tests.
    A call comes before those of its tasks that explain its state. The run of an invalid file has its `errors`.""")
    async def why(self, request: web.Request) -> web.Response:
        name = request.query.get("task")
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=name)
            head = await run_queries.head(snapshot, run_id)
            facts = await load_run_facts(snapshot, head)
            background_steps_of = await background_steps(snapshot, run_id)
            rows, omitted_count = select_tasks(facts, name)
            tasks = []
            for row in rows:
                tasks.append(self._explain_task(row, facts, background_steps_of.get(row["position"], [])))
                await asyncio.sleep(0)  # each task checks every agent, so yield to other requests
            await self._add_wait_ends(snapshot, tasks)
            await _replace_run_ids_with_titles(snapshot, tasks, head["project"])
            await add_failures(snapshot, head, tasks)
            warnings = await runs.warnings_of(snapshot, head)
            contradicted = await contradictions(snapshot, run_id, name)
            stop = await load_stop_of_run(snapshot, head)
        shown = Why(tasks=tasks, more=omitted_count, applied_index=head["applied_index"])
        if stop:
            shown["stop"] = stop
        if errors := runs.errors_view(head):
            shown["errors"] = errors
        return http.answer({**runs.run_head(head), **shown, "warnings": warnings, "contradictions": contradicted})

    def _explain_task(self, row: Row, facts: RunFacts, in_background: list[str]) -> ExplainedTask:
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
            "reason": with_shortage(sentence_of(row["reason"]) or pending_reason(row, facts), approval),
            "cause": cause_of(row["reason"]),
            "kept_from": row["kept_from"],
            "reuse": facts.reuses.get(row["position"]),
            "retry_limits": json.loads(row["retry_limits"] or "{}"),
            "needs": [{"task": need, "state": facts.states[need]} for need in needs],
            "waiting": None if explanation is None else _waiting_view(row, explanation, self.sessions),
            "approval": approval,
            "running": self._running_view(attempts[-1], in_background) if is_assigned else None,
            "holds": hold_queries.held_now(facts.holds.get(attempts[-1]["id"], [])) if attempts else [],
            "cancelled": facts.cancelled_tasks.get(row["name"]) or _cancelled_with_run(row, facts),
            "attempts": [_attempt_view(attempt, facts.retries.get(attempt["id"], {})) for attempt in attempts],
        }

    async def _add_wait_ends(self, snapshot: Snapshot, tasks: list[ExplainedTask]) -> None:
        """Add to each running task how long it waits for its agent, if the agent is disconnected."""
        for task in tasks:
            if running := task.get("running"):
                end = await self.failure_detector.load_wait_end(
                    snapshot, running["agent_id"], is_accepted=running["is_accepted"]
                )
                running["waits_until"] = None if end is None else rfc3339(end)

    def _running_view(self, attempt: Row, in_background: list[str]) -> Running:
        return {
            "agent_id": attempt["agent_id"],
            "agent_name": attempt["agent_name"],
            "attempt": attempt["number"],
            "is_accepted": attempt["state"] == State.RUNNING,
            "is_connected": self.sessions.is_connected(attempt["agent_id"]),
            "since": rfc3339(attempt["started_at"] or attempt["assigned_at"]),
            "background_steps": in_background,
        }


def _needs_within(call: str | None, row: Row, facts: RunFacts) -> list[str]:
    """Return the task's needs that are members of `call`. If `call` is None, return the needs outside of all calls."""
    tasks_of_run = facts.callers.keys()
    needs = (need for need in json.loads(row["needs"]) if need in tasks_of_run)
    return [need for need in needs if facts.callers[need] == call]


def _waiting_view(row: Row, explanation: Explanation, sessions: Sessions) -> Waiting:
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


def _attempt_view(row: Row, retry: Mapping[str, Any]) -> ExplainedAttempt:
    return {
        **runs.attempt_head(row),
        "retried_at": rfc3339(retry.get("ready_at")),
        "memory_bytes_then": retry.get("memory_bytes"),  # the next attempt's memory, if it was increased
    }


def _cancelled_with_run(row: Row, facts: RunFacts) -> Cancellation | None:
    """Return the details of the run's cancellation if that explains why the task in `row` stops.

    Return None if the run was not cancelled, or if the task finished in a state other than `cancelled`.
    """
    state = State(row["state"])
    return facts.cancelled_run if state is State.CANCELLED or not state.is_terminal else None


async def _replace_run_ids_with_titles(snapshot: Snapshot, tasks: list[ExplainedTask], project: str) -> None:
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
