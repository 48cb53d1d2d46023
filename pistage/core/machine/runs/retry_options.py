"""Applies the options of a retry, such as pausing on failure, to the rows that were copied from the original run."""

from __future__ import annotations

from pistage.core import codec
from pistage.core import commands as c
from pistage.core import demand as demands
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import approval_requests, calls, debug_marks, splits
from pistage.core.plans.plan import Plan, Task
from pistage.value import replace

# Selects all tasks if `:hold_s` is set, and otherwise those that paused on failure in the original run. It tests
# `demand`, because most matrix jobs have no `spec` of their own, but do have the agent requirements of their matrix.
_HELD_OR_ALL = """
SELECT position, spec, demand FROM task WHERE run_id = :run_id AND (:hold_s OR EXISTS (
  SELECT 1 FROM json_each(IIF(json_valid(demand), demand, '{}'), '$.features') WHERE value = 'hold'))
ORDER BY position
"""
_SET_HOLD = "UPDATE task SET spec = ?, demand = ? WHERE run_id = ? AND position = ?"


def adjust_copy(tx: Transaction, command: c.RetryRun) -> None:
    """Apply the retry's options and history to the rows that were just copied from the original run."""
    # A call may repeat its pipeline for each item of a task's output. If that task runs again, the items may change.
    calls.drop_stale_items(tx, command.run_id, command.kept)
    if command.reruns_failed:  # the jobs of a task with `split` continue with the test files that failed
        splits.copy_reruns(tx, command.run_id, command.retry_of)
    _set_hold(tx, command)
    _add_warnings(tx, command)
    debug_marks.copy_to_retry(tx, command)  # a debug shell in the original run may have affected the retry too
    approval_requests.note_retry(tx, command)  # the starters of the original run count as starters of the retry


def _set_hold(tx: Transaction, command: c.RetryRun) -> None:
    """Set how long a retry's failed steps stay paused for debugging, from the command's `hold_s`.

    The original run's setting is never inherited. An editor may have enabled the pause, whereas a retry needs only the
    lower runner role.
    """
    parameters = {"run_id": command.run_id, "hold_s": command.hold_s}
    for position, spec, demand in tx.db.execute(_HELD_OR_ALL, parameters).fetchall():
        task: Task | None = codec.from_json(Task, spec) if spec else None  # "" for a job that uses its matrix's `spec`
        new_spec = "" if task is None else codec.to_json(Task, replace(task, hold_s=command.hold_s))
        new_demand = demands.to_json(demands.with_hold(demands.from_json(demand), is_held=bool(command.hold_s)))
        tx.db.execute(_SET_HOLD, (new_spec, new_demand, command.run_id, position))


def _add_warnings(tx: Transaction, command: c.RetryRun) -> None:
    """Add the command's warnings to the retry's plan. They replace inherited warnings with the same code."""
    if not command.warnings:
        return
    (head,) = tx.db.execute("SELECT plan FROM run WHERE id = ?", (command.run_id,)).fetchone()
    plan: Plan = codec.from_json(Plan, head)
    codes = {one.code for one in command.warnings}
    inherited = [one for one in plan.warnings if one.code not in codes]
    plan = replace(plan, warnings=(*command.warnings, *inherited))
    tx.db.execute("UPDATE run SET plan = ? WHERE id = ?", (codec.to_json(Plan, plan), command.run_id))
