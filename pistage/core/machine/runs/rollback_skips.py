"""Chooses and skips the tasks that have no part in a rollback.

A rollback repeats an older run in order to deploy to one environment again. Take a run with the chain `build`,
`deploy`, `smoke-test`. If `deploy` is the task that rolls back, `smoke-test` is its "follower", and all three tasks are
"involved": the rollback task, its followers, and all that those need.
"""

from __future__ import annotations

import json

from pistage.core.machine import commit_statuses
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs import calls, states
from pistage.core.model import State
from pistage.core.plans.calls import calls_around
from pistage.core.plans.dependents import all_needs_of, dependents_of
from pistage.core.reasons import ReasonCode

_UNENDED = "SELECT position, name, leg_of FROM task WHERE run_id = ? AND finished_at IS NULL ORDER BY position"
_NEEDS = "SELECT name, needs FROM task WHERE run_id = ? ORDER BY position"
# Selects the tasks that did not succeed, without matrix jobs. The `+` keeps SQLite from using an index on `state`.
_LEFT_BEHIND = """
SELECT position, name FROM task WHERE run_id = ? AND leg_of IS NULL AND +state != 'succeeded' ORDER BY position
"""


class RollbackGraph:
    """The dependencies in the run `run_id`, seen from the task `rollback`, which rolls back."""

    def __init__(self, tx: Transaction, run_id: str, rollback: TaskKey) -> None:
        self._tx = tx
        self._run_id = run_id
        self._needs = _load_needs(tx, run_id)
        self._callers = calls.callers_in(tx, run_id)
        # A call that contains the rollback task depends on it, but does not count as a follower.
        dependents = dependents_of([rollback.name], self._needs)
        followers = dependents.difference(calls_around(rollback.name, self._callers))
        self._rollback_and_followers = followers | {rollback.name}

    def uninvolved(self, tasks: list[TaskKey]) -> list[TaskKey]:
        """Return those of `tasks` that are not involved in the rollback."""
        involved = all_needs_of(self._rollback_and_followers, self._needs)
        return [task for task in tasks if task.name not in involved]

    def unneeded_failures(self, original_id: str, to_skip: list[TaskKey]) -> list[TaskKey]:
        """Return the tasks that did not succeed in the original run, and that the rollback can do without.

        It requires the rollback task and its followers, unless they are in `to_skip` or follow one that is. It also
        requires the tasks that those need, and the calls that contain any required task.
        """
        skipped = self._rollback_and_followers & {task.name for task in to_skip}
        will_run = self._rollback_and_followers - skipped - dependents_of(skipped, self._needs)
        required = all_needs_of(will_run, self._needs)
        required |= {call for name in required for call in calls_around(name, self._callers)}
        failures = self._tx.db.execute(_LEFT_BEHIND, (original_id,)).fetchall()
        return [TaskKey(self._run_id, position, name) for position, name in failures if name not in required]


def skip_for_rollback(tx: Transaction, rollback: TaskKey, others: list[TaskKey]) -> None:
    """Skip the tasks `others`, with their matrix jobs, in the run in which the task `rollback` rolls back.

    If `rollback` depends on a skipped task, that dependency counts as satisfied. The remaining skipped tasks do not
    satisfy their dependents.
    """
    commit_statuses.note_rollback(tx, rollback.run_id)
    rows = tx.db.execute(_UNENDED, (rollback.run_id,)).fetchall()
    needs = _load_needs(tx, rollback.run_id)
    needed_by_rollback = all_needs_of(needs[rollback.name], needs)
    for other in others:
        if other.name in needed_by_rollback:  # 2 marks a skip at run time that does not block dependent tasks
            tx.db.execute("UPDATE task SET is_skip_planned = 2 WHERE run_id = ? AND position = ?", other.id)
        for position, name, leg_of in rows:
            if other.position in {position, leg_of}:  # the task itself, or one of its matrix jobs
                reason = ReasonCode.ROLLBACK_ONLY.of(task=rollback.name)
                states.end_task(tx, TaskKey(other.run_id, position, name), State.PENDING, State.SKIPPED, reason)


def _load_needs(tx: Transaction, run_id: str) -> dict[str, list[str]]:
    return {name: json.loads(text) for name, text in tx.db.execute(_NEEDS, (run_id,))}
