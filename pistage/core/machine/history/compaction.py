"""Decides which finished runs are compacted, and which ones a command needs unpacked.

Compacting a run compresses its "details", such as its tasks, steps and events, into one row. Unpacking reverses that.

An unfinished run reads the tasks of the runs that it retries, and of the runs whose tasks it carried over or reused.
Those runs are unpacked when the reference is made, and stay unpacked until the unfinished run ends.
"""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.definition.source.registry_passwords import has_passwords
from pistage.core.machine.history import details
from pistage.core.machine.outcome import Transaction
from pistage.core.model import INSTANT_MAX, State
from pistage.core.plans.secrets import KEPT_PASSWORD

# The number of tasks that are assigned to an agent, but still wait for capacity there. Their stored state is `running`,
# but they count as `queued`.
_UNPLACED_COUNT: Final = (
    "(SELECT COUNT(*) FROM task INDEXED BY task_unplaced WHERE unplaced_at IS NOT NULL AND run_id = run.id)"
)


def _task_count_sql(state: State) -> str:
    """Return an SQL expression for the number of tasks of `run` that are shown in `state`."""
    # This count comes from an index, without reading the task rows.
    stored = f"(SELECT COUNT(*) FROM task INDEXED BY task_by_state WHERE state = '{state}' AND run_id = run.id)"
    # A matrix counts as one task until its jobs are created, and then only the jobs count. The same applies to a call
    # (a task that runs another pipeline) and its members (that pipeline's tasks). Matrices and calls have `legs_max`.
    jobs = "SELECT 1 FROM task AS leg WHERE leg.run_id = matrix.run_id AND leg.leg_of = matrix.position"
    members = "SELECT 1 FROM task AS member WHERE member.run_id = matrix.run_id AND member.call_of = matrix.position"
    expanded = (
        f"(SELECT COUNT(*) FROM task AS matrix WHERE state = '{state}' AND run_id = run.id AND legs_max IS NOT NULL"
        f" AND EXISTS ({jobs} UNION ALL {members}))"
    )
    if state is State.QUEUED:
        return f"{stored} - {expanded} + {_UNPLACED_COUNT}"
    if state is State.RUNNING:
        return f"{stored} - {expanded} - {_UNPLACED_COUNT}"
    return f"{stored} - {expanded}"


def _with_retried_runs_sql(run_ids_query: str) -> str:
    """Extend a query for run ids with the runs that they retry (`retry_of`), the runs that those retry, and so on."""
    return f"""
    WITH RECURSIVE retried (id) AS (
      {run_ids_query} UNION SELECT retry_of FROM retried JOIN run USING (id) WHERE retry_of IS NOT NULL)
    SELECT id FROM retried
    """


_STATES_WITH_COUNTS: Final = ", ".join(f"'{state}', {_task_count_sql(state)}" for state in State)
#: SQL expression: the number of tasks of `run` in each state, as a JSON object.
TASK_COUNTS: Final = f"COALESCE(run.task_counts, json_object({_STATES_WITH_COUNTS}))"
_EVENT_BYTES: Final = 160  # the estimate for an event, with its share of the rows of attempts and steps
#: SQL expression: the approximate size in bytes of the details of `run`. It is valid only before the run is compacted.
#: Events are counted only until they alone exceed the size limit.
DETAILS_BYTES: Final = f"""
(LENGTH(run.source)
 + (SELECT TOTAL(LENGTH(spec) + LENGTH(needs) + LENGTH(demand)) FROM task WHERE run_id = run.id)
 + (SELECT TOTAL(LENGTH(late) + LENGTH(outputs)) FROM task_values WHERE run_id = run.id)
 + (SELECT TOTAL(size) FROM task_summary WHERE run_id = run.id)
 + (SELECT TOTAL(LENGTH(summary)) FROM test_report WHERE run_id = run.id)
 + (SELECT COUNT(*) * {_EVENT_BYTES} FROM (
      SELECT 1 FROM event WHERE run_id = run.id LIMIT {limits.COMPACTED_BYTES_MAX // _EVENT_BYTES + 1})))
"""
# Selects a finished run that is not compacted yet. Only a compacted run has `task_counts`.
_UNCOMPACTED_RUN: Final = f"""
SELECT {TASK_COUNTS}, {DETAILS_BYTES}, source FROM run
WHERE id = ? AND finished_at IS NOT NULL AND task_counts IS NULL
"""
# Selects a row if a task of the run has an unencrypted registry password. Such a run must stay uncompressed, so that
# the command `ReplaceTexts` can redact the password once the cluster is able to encrypt it.
# - `instr` is a cheap test that avoids parsing most tasks, and `json_valid` guards against a damaged one.
# - `json_tree` yields each value (`atom`) with its `key` and the `path` of its object.
# - A value that starts with `KEPT_PASSWORD` is only a reference to an encrypted password.
_HAS_PLAIN_PASSWORD: Final = f"""
SELECT 1 FROM task WHERE run_id = ? AND instr(spec, '"password":"') AND EXISTS (
  SELECT 1 FROM json_tree(IIF(json_valid(spec), spec, '{{}}'))
  WHERE key = 'password' AND path GLOB '*auth' AND atom != '' AND atom NOT GLOB '{KEPT_PASSWORD}*')
"""
_FROM_UNFINISHED_RUNS: Final = "FROM run WHERE state IN ('pending', 'queued', 'running')"
_RETRIED_BY_UNFINISHED: Final = f"SELECT retry_of {_FROM_UNFINISHED_RUNS} AND retry_of IS NOT NULL"
# Selects the runs that unfinished runs read: those that they retry, and those whose tasks they have taken over.
_RUNS_IN_USE: Final = f"""
{_with_retried_runs_sql(_RETRIED_BY_UNFINISHED)}
UNION SELECT kept_from FROM kept_task WHERE run_id IN (SELECT id {_FROM_UNFINISHED_RUNS})
"""
# Selects the runs that a retry of the run with the id ?1 will read: that run, the earlier runs in its chain of retries,
# and the runs whose tasks it has taken over (`kept_from`).
_READ_BY_RETRY: Final = f"""
{_with_retried_runs_sql("SELECT ?1")} UNION SELECT kept_from FROM kept_task WHERE run_id = ?1 ORDER BY 1
"""


def compact(tx: Transaction, command: c.CompactRuns) -> dict[str, object]:
    """Compact the listed runs, or postpone those that cannot be compacted. The result has the number compacted."""
    in_use = {run_id for (run_id,) in tx.db.execute(_RUNS_IN_USE)}
    compacted = 0
    for run_id in command.run_ids:
        if (row := tx.db.execute(_UNCOMPACTED_RUN, (run_id,)).fetchone()) is None:
            continue
        task_counts, size, source = row
        if run_id in in_use:
            _postpone(tx, run_id, tx.at)  # try again after the usual wait
        elif size > limits.COMPACTED_BYTES_MAX or tx.db.execute(_HAS_PLAIN_PASSWORD, (run_id,)).fetchone():
            _postpone(tx, run_id, INSTANT_MAX)  # until `reconsider` is called
        else:
            details.pack(tx.db, run_id, task_counts=task_counts, keeps_source=has_passwords(source))
            compacted += 1
    return {"compacted": compacted}


def unpack_for(tx: Transaction, command: c.Command) -> None:
    """Unpack the runs whose details a command reads, as far as the command itself names them."""
    match command:
        case c.RetryRun():
            for (run_id,) in tx.db.execute(_READ_BY_RETRY, (command.retry_of,)).fetchall():
                details.unpack(tx.db, run_id)
        case c.CancelTask() | c.ResumeTask() | c.DecideApproval():
            details.unpack(tx.db, command.run_id)


def reconsider(tx: Transaction, run_id: str) -> None:
    """Let compaction try a run again that it has postponed."""
    tx.db.execute("UPDATE run SET postponed_to = NULL WHERE id = ? AND postponed_to IS NOT NULL", (run_id,))


def _postpone(tx: Transaction, run_id: str, to: int) -> None:
    """Make the wait before a run's compaction start anew at the time `to`.

    With INSTANT_MAX, the run is not compacted until `reconsider` is called.
    """
    tx.db.execute("UPDATE run SET postponed_to = ? WHERE id = ?", (to, run_id))
