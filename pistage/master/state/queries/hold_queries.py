"""Queries for steps that are paused for debugging ("holds"), and for the decisions that agents have yet to apply."""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage import wire
from pistage.api_types.holds import Hold
from pistage.core.model import HoldOutcome
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.timestamps import rfc3339


@reads_details
async def holds_by_attempt(snapshot: Snapshot, run_id: str) -> dict[str, list[Hold]]:
    """Return the pauses of failed steps ("holds") in a run, in JSON form, keyed by attempt id and oldest first.

    For a retry, this includes the pauses in the runs from which it carried over tasks.
    """
    found: dict[str, list[Hold]] = {}
    for row in await snapshot.rows(_OF_RUN, (run_id,)):
        found.setdefault(row["attempt_id"], []).append(_view(row))
    return found


def held_now(holds: list[Hold]) -> list[Hold]:
    """Return the pauses of failed steps ("holds") that have not ended yet."""
    return [hold for hold in holds if hold["outcome"] is None]


async def orders_for(snapshot: Snapshot, agent_id: str) -> list[wire.EndHold]:
    """Return the messages to send to an agent so that it ends the debugging pauses of failed steps.

    A pause gets a message once its outcome, such as resuming the task, has been decided, and until the agent has ended
    the pause.
    """
    return [
        wire.EndHold(attempt_id=attempt_id, number=number, outcome=HoldOutcome(outcome), by=by or "")
        for attempt_id, number, outcome, by in await snapshot.rows(_ORDERS, (agent_id,))
    ]


def _view(row: Row) -> Hold:
    return {
        "number": row["number"],
        "step": row["step"],
        "step_name": row["step_name"],
        "failure": row["failure"],
        "exit_code": row["exit_code"],
        "reason": row["reason"],
        "outcome": row["outcome"],
        "by": row["decided_by"],
        "held_at": rfc3339(row["held_at"]),
        "until": rfc3339(row["until"]),
        "ended_at": rfc3339(row["ended_at"]),
    }


# `kept_from` is the earlier run from which a task was carried over, or NULL if the task belongs to this run itself.
_OF_RUN: Final = """
SELECT attempt_id, number, step, step_name, held_at, until, failure, exit_code, reason, outcome, decided_by, ended_at
FROM hold WHERE run_id IN (SELECT COALESCE(kept_from, run_id) FROM task WHERE run_id = ?) ORDER BY attempt_id, number
"""
_ORDERS: Final = """
SELECT hold.attempt_id, hold.number, hold.outcome, hold.decided_by
FROM attempt JOIN hold ON hold.run_id = attempt.run_id AND hold.attempt_id = attempt.id
WHERE attempt.agent_id = ? AND attempt.state = 'running' AND hold.outcome IS NOT NULL AND hold.ended_at IS NULL
ORDER BY hold.attempt_id, hold.number
"""
