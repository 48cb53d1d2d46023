"""Loads the stored data from which `pistage why` explains the state of a run's tasks.

A task's row refers to another task by its position in the run. Two kinds of task contain other tasks:

- A *matrix* has jobs, which the columns call "legs". Each job has the matrix's position in `leg_of`.
- A *call* adds another pipeline's tasks to the run. Each of these *members* has the call's position in `call_of`.
"""

from __future__ import annotations

import json
from collections import Counter
from sqlite3 import Row
from typing import Any

from pistage.api_types.approvals import Approval
from pistage.api_types.explanations import Cancellation, TaskReuse
from pistage.api_types.holds import Hold
from pistage.core.model import State
from pistage.core.reason_sentences import sentence_of
from pistage.master.api.views import runs
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import hold_queries, reuse_queries, run_queries, task_queries
from pistage.master.state.timestamps import rfc3339
from pistage.value import Frozen


class RunFacts(Frozen):
    """A run's tasks, with their attempts, approvals, retries and cancellations."""

    tasks: dict[int, Row]  # by position, like every mapping here with integer keys
    callers: dict[str, str | None]  # for every task's name, the name of the call that it is a member of, or None
    unfinished: Counter[int]  # the number of unfinished members of each call
    states: dict[str, State]  # the state to display, by task name
    attempts: dict[int, list[Row]]
    approvals: dict[int, Approval]
    reuses: dict[int, TaskReuse]
    holds: dict[str, list[Hold]]  # the pauses for debugging, by attempt id
    retries: dict[str, dict[str, Any]]  # the fields of each `task_retried` event, by attempt id
    cancelled_tasks: dict[str, Cancellation]  # by task name
    cancelled_run: Cancellation | None


async def load_run_facts(snapshot: Snapshot, head: Row) -> RunFacts:
    """Load the facts of the run whose row is `head`."""
    tasks = await task_queries.tasks_to_explain(snapshot, head["id"])
    attempts = await task_queries.attempts_by_position(snapshot, head["id"])
    approvals = await runs.approvals_of(snapshot, head["id"])
    retries: dict[str, dict[str, Any]] = {}
    cancelled_tasks: dict[str, Cancellation] = {}
    cancelled_run = None
    for event in await run_queries.retries_and_cancellations(snapshot, head["id"]):
        fields = json.loads(event["fields"])
        reason = sentence_of(fields.get("reason", ""))
        details: Cancellation = {"at": rfc3339(event["at"]), "by": fields.get("owner"), "reason": reason}
        match event["kind"]:
            case "task_retried":
                retries[fields["attempt"]] = fields
            case "task_cancelling":
                cancelled_tasks.setdefault(fields["task"], details | {"of": "task"})
            case "run_cancelling":  # a second cancellation only ends the cleanup
                cancelled_run = cancelled_run or (details | {"of": "run"})
    by_position = {task["position"]: task for task in tasks}
    return RunFacts(
        tasks=by_position,
        callers={
            task["name"]: None if task["call_of"] is None else by_position[task["call_of"]]["name"] for task in tasks
        },
        unfinished=Counter(
            task["call_of"] for task in tasks if task["leg_of"] is None and not State(task["state"]).is_terminal
        ),
        states={task["name"]: _state_of(task) for task in tasks},
        attempts=attempts,
        approvals=approvals,
        reuses=await reuse_queries.of_run(snapshot, head["id"]) if any(task["reuse_state"] for task in tasks) else {},
        holds=await hold_queries.holds_by_attempt(snapshot, head["id"]),
        retries=retries,
        cancelled_tasks=cancelled_tasks,
        cancelled_run=cancelled_run,
    )


def is_open_call(row: Row) -> bool:
    """Return whether a task is a call that has started and is waiting for its members."""
    # `late_state` of a call is "known" once the call has started its members.
    return bool(row["call_kind"] and row["state"] == State.PENDING and row["late_state"] == "known")


def _state_of(row: Row) -> State:
    """Return the state to display for a task.

    A pending matrix task is shown as `running` if it has unfinished jobs and nothing blocks it, and so is an open call.
    """
    if row["unplaced_at"] is not None:  # the task is assigned, but its attempt waits for capacity on the agent
        return State.QUEUED
    has_running_jobs = row["legs_open"] and row["state"] == State.PENDING and not row["reason"]
    return State.RUNNING if has_running_jobs or is_open_call(row) else State(row["state"])
