"""Chooses the tasks that `pistage why` explains, and their order.

A *call* is a task that adds another pipeline's tasks to the run, so tasks form a tree. Tasks that need an explanation
are listed with failures first, and each comes after the calls around it.
"""

from __future__ import annotations

from collections.abc import Mapping
from sqlite3 import Row
from typing import Final

from pistage.core.model import State
from pistage.core.plans.calls import calls_around
from pistage.core.reasons import Reason, ReasonCode
from pistage.master.api.runs.why_facts import RunFacts
from pistage.master.api.runs.why_pending import wait_in_call

_TASKS_MAX: Final = 100  # each task lists every agent; ?task= shows an omitted task


def select_tasks(facts: RunFacts, requested: str | None) -> tuple[list[Row], int]:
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
    omitted_count = len(innermost[_TASKS_MAX:])
    return list(shown.values()), omitted_count


def _paths_to_explain(rows: Mapping[str, Row], facts: RunFacts, requested: str | None) -> dict[str, list[str]]:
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


def _needs_explanation(row: Row, facts: RunFacts) -> bool:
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
    return not has_ended_with_call and not wait_in_call(row, facts)


def _relevance(task: Row) -> tuple[bool, ...]:
    """Return a sort key for this order: failed tasks, other tasks, succeeded tasks, and reused tasks."""
    is_failed = task["state"] == State.FAILED
    is_succeeded = task["state"] == State.SUCCEEDED
    is_reused = task["reuse_state"] == "hit"
    return not is_failed, is_succeeded, is_reused  # False sorts first
