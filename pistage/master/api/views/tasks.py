"""Converts the rows of a run's tasks, steps and services to their API form, for `runs`.

A task's `spec` is its definition in the run's plan, with the values of its runtime expressions filled in.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from sqlite3 import Row
from typing import NamedTuple

from pistage.api_types.runs import (
    Attempt,
    PlannedStep,
    Step,
)
from pistage.api_types.runs import Task as TaskAnswer
from pistage.core import codec
from pistage.core.model import State
from pistage.core.plans.plan import Service, Task
from pistage.core.plans.resolved_tasks import with_runtime_values
from pistage.core.reason_sentences import cause_of, sentence_of
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.wording import displayed
from pistage.master.state.timestamps import rfc3339


class WaitExplanation(NamedTuple):
    """Why a queued task has not started. The default is for a task that does not wait, or was not examined."""

    reason: str = ""
    is_placeable: bool = True  # some known agent could run the task


def spec_of(row: Row) -> Task:
    """Return the definition of the task in `row`. The column `late` has the values of its runtime expressions."""
    return with_runtime_values(codec.from_json(Task, row["spec"]), json.loads(row["late"] or "[]"))


def task_view(row: Row, spec: Task, attempts: list[Attempt], wait: WaitExplanation) -> TaskAnswer:
    """Convert a task to its API form, without the details that need further queries."""
    waiting = wait.reason
    # A task that has been expanded into jobs is stored as pending while they run.
    state = State.RUNNING if row["is_split"] and row["state"] == State.PENDING else row["state"]
    if row["unplaced_at"] is not None:  # it was assigned, but still waits for capacity on its agent
        state = State.QUEUED
        waiting = sentence_of(row["reason"])
    elif waiting and Reason.load(row["reason"]).code is ReasonCode.WAITS_FOR_PROVIDER:
        # The task's retry is delayed until the Git provider is available. Show that before any other reason.
        waiting = f"{sentence_of(row['reason'])}; {waiting}"
    # A task that calls another pipeline can have a matrix too. Each combination then has its values in `call`, as JSON.
    values_of_call = spec.call.values if spec.call else ""
    return {
        "name": row["name"],
        "state": state,
        "reason": sentence_of(row["reason"]),
        "cause": cause_of(row["reason"]),
        "waiting": waiting,
        "is_placeable": wait.is_placeable,
        "needs": json.loads(row["needs"]),
        "kept_from": row["kept_from"],
        "cancel_reason": row["cancel_reason"] and sentence_of(row["cancel_reason"]),
        "cleanup_until": rfc3339(_cleanup_until(row, spec)),
        "queue_timeout_s": None if row["queue_timeout_ms"] is None else row["queue_timeout_ms"] / 1000,
        "on_partition": spec.on_partition,
        "retry_limits": {str(failure): count for failure, count in spec.retry.limits.items()},
        "hold_s": spec.hold_s,
        "started_at": rfc3339(row["started_at"]),
        "finished_at": rfc3339(row["finished_at"]),
        "attempts": attempts,
        "steps": planned_steps(spec),
        "outputs": json.loads(row["outputs"] or "{}"),
        "has_more_outputs": bool(row["has_more_outputs"]),
        "leg_of": row["leg_of"],
        "called_by": row["called_by"],
        "call": spec.call.pipeline if spec.call else None,
        "matrix": json.loads(row["matrix"] or values_of_call or "{}"),
        "may_fail": bool(row["may_fail"]),
        "awaited_runs": [],
        "awaited_runs_left_out": 0,
    }


def planned_steps(spec: Task) -> list[PlannedStep]:
    images = {context.id: context.image for context in spec.contexts}
    return [
        {"id": step.id, "name": step.name, "image": images[step.context], "action": step.action}
        for step in spec.steps()
    ]


def step_result(row: Row | None, attempt_state: str) -> Step:
    """Return the result of a step in its API form. `row` is None if the agent has not reported the step."""
    if row is None:
        state = State.SKIPPED if State(attempt_state).is_terminal else State.PENDING
        return {
            "state": state,
            "failure": None,
            "exit_code": None,
            "reason": "",
            "container": "",
            "note": None,
            "started_at": None,
            "finished_at": None,
            "stdout_bytes": 0,
            "stderr_bytes": 0,
            "stdout_missing": 0,
            "stderr_missing": 0,
            "stdout_sha256": None,
            "stderr_sha256": None,
        }
    return {
        "state": row["state"],
        "failure": row["failure"],
        "exit_code": row["exit_code"],
        "reason": displayed(row["reason"]),
        "container": row["container"],
        "note": row["note"],
        "stdout_bytes": row["stdout_bytes"],
        "stderr_bytes": row["stderr_bytes"],
        "stdout_missing": row["stdout_missing"],
        "stderr_missing": row["stderr_missing"],
        "stdout_sha256": row["stdout_sha256"],
        "stderr_sha256": row["stderr_sha256"],
        "started_at": rfc3339(row["started_at"]),
        "finished_at": rfc3339(row["finished_at"]),
    }


def service_view(service: Service, step_id: str, steps: Mapping[str, Row], attempt: Row) -> Step:
    """Describe a task's service container for the API, in the same form as a step.

    Agents report a service only when it ends. Its start time, and its state until then, are therefore taken from the
    attempt.
    """
    shown: Step = {"id": step_id, "name": service.name, "image": service.image, "action": None, "usage": None}
    shown |= step_result(steps.get(step_id), attempt["state"])
    if step_id not in steps and attempt["state"] in {State.RUNNING, State.LOST}:
        shown |= {"state": attempt["state"], "finished_at": rfc3339(attempt["finished_at"])}
    if shown["state"] != State.SKIPPED:
        shown["started_at"] = rfc3339(attempt["started_at"])
    return shown


def _cleanup_until(row: Row, spec: Task) -> int | None:
    """Return the deadline by which a cancelled task must finish cleaning up.

    Return None if the task has already finished or has nothing to clean up.
    """
    # Two kinds of tasks have a deadline. A task with `when: always` gets one when its run is cancelled. It is not
    # cancelled itself, and all of it is cleanup. A cancelled task gets one too, which matters if it has cleanup steps.
    is_cancelled = row["cancel_reason"] is not None
    is_cleaning = spec.body.cleans_up if is_cancelled else True
    is_finished = State(row["state"]).is_terminal
    return row["cleanup_until"] if is_cleaning and not is_finished else None
