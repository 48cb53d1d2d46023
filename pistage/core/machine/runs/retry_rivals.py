"""Finds the run that forbids a retry: an unfinished retry of the same run, or a newer run for the same date.

The first would repeat the same work at the same time. The result of the second would be overwritten with that of an
older plan. A rollback is no rival, and has none except other retries of itself.

The state machine decides. Readers use the same queries and errors to tell the answer in advance.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from typing import Any, Final

from pistage.core.machine.outcome import Transaction
from pistage.errors import Code, PistageError


def _is_rollback_sql(run_id: str) -> str:
    return f"EXISTS (SELECT 1 FROM deployment WHERE deployment.run_id = {run_id} AND is_rollback)"


# Selects an unfinished run that has the same original as the run ?1. `tried` pairs ?1, and each unfinished retry of its
# pipeline, with the runs that it retries. The way back ends at a rollback, unless that repeats another rollback.
_UNFINISHED_RETRY: Final = f"""
WITH RECURSIVE tried (start, id) AS (
  SELECT ?1, ?1
  UNION SELECT other.id, other.id FROM run AS own CROSS JOIN run AS other INDEXED BY run_by_name_and_state
  WHERE own.id = ?1 AND (other.project, other.name) = (own.project, own.name)
    AND other.state IN ('pending', 'queued', 'running') AND other.retry_of IS NOT NULL
  UNION SELECT start, retry_of FROM tried CROSS JOIN run USING (id)
  WHERE retry_of IS NOT NULL AND (NOT {_is_rollback_sql("run.id")} OR {_is_rollback_sql("run.retry_of")}))
SELECT name, number FROM tried CROSS JOIN run ON run.id = start
WHERE start != ?1 AND tried.id IN (SELECT id FROM tried WHERE start = ?1) ORDER BY number LIMIT 1
"""
# The scheduled time of `run` as text, as the index `run_by_scheduled_time` has it.
_AT: Final = "IIF(json_valid(run.plan), json_extract(run.plan, '$.scheduled.at'), NULL)"
# In a plan, `scheduled.schedule_id` is the schedule's id for a scheduled run, and '' for a run downstream of it.
_SCHEDULE_ID: Final = "IIF(json_valid(run.plan), json_extract(run.plan, '$.scheduled.schedule_id'), NULL)"
# Selects a newer run that has succeeded, or still may, for the scheduled time of the run ?1.
#
# - `lineage` has the run ?1, the runs that it retries, and the runs upstream of these. `occurrence` is their time.
# - `later` adds the later runs of the same schedule for that time, and all retries of these and of the lineage.
#   The unary `+` keeps SQLite from choosing the index on `number`.
# - The first SELECT picks from `later`. The second finds the time's result if its run was removed or has another name.
_NEWER_RUN: Final = f"""
WITH RECURSIVE lineage (id) AS (
  SELECT ?1 WHERE NOT {_is_rollback_sql("?1")}
  UNION SELECT json_extract(started_by, '$.run_id') FROM lineage CROSS JOIN run USING (id)
  WHERE retry_of IS NOT NULL OR {_SCHEDULE_ID} = ''),
occurrence (first_id, project, name, schedule_id, nominal, at) AS (
  SELECT id, project, name, {_SCHEDULE_ID}, json_extract(plan, '$.scheduled.nominal'), {_AT}
  FROM lineage CROSS JOIN run USING (id) WHERE {_SCHEDULE_ID} != '' ORDER BY number LIMIT 1),
later (id) AS (
  SELECT id FROM lineage
  UNION SELECT run.id FROM occurrence CROSS JOIN run
  WHERE (run.project, run.name) = (occurrence.project, occurrence.name) AND {_AT} = occurrence.at
    AND {_SCHEDULE_ID} = occurrence.schedule_id AND +run.number > (SELECT number FROM run WHERE id = first_id)
  UNION SELECT run.id FROM occurrence CROSS JOIN later CROSS JOIN run AS retried USING (id) CROSS JOIN run
  WHERE (run.project, run.name) = (retried.project, retried.name) AND {_AT} = occurrence.at
    AND run.retry_of = retried.id),
rival (id, has_succeeded) AS (
  SELECT id, state = 'succeeded' FROM later CROSS JOIN run USING (id) WHERE state = 'succeeded' OR finished_at IS NULL
  UNION SELECT run_id, 1 FROM occurrence CROSS JOIN time_result USING (schedule_id, nominal) WHERE state = 'succeeded')
SELECT COALESCE((SELECT name || '#' || number FROM run WHERE id = rival.id), rival.id), has_succeeded, at,
  (SELECT name FROM schedule WHERE id = occurrence.schedule_id)
FROM occurrence CROSS JOIN rival WHERE rival.id NOT IN lineage AND NOT {_is_rollback_sql("rival.id")}
ORDER BY has_succeeded DESC, rival.id DESC LIMIT 1
"""


def _unfinished_retry_error(row: Sequence[Any]) -> PistageError:
    name, number = row
    title = f"{name}#{number}"
    hint = f"follow it with `pistage logs {shlex.quote(title)} --follow`, or cancel it first"
    return PistageError(Code.CONFLICT, f"{title} already retries this run, and has not ended", hint=hint)


def _newer_run_error(row: Sequence[Any]) -> PistageError:
    title, has_succeeded, at, schedule = row
    status = "has succeeded" if has_succeeded else "has not ended"
    message = f"{title} is a newer run for the same scheduled time and {status}; a retry would overwrite its result"
    hint = f"to run that time again, use `pistage schedule run {shlex.quote(schedule or 'NAME')} --at {at}`"
    return PistageError(Code.CONFLICT, message, hint=hint)


#: Each query takes the id of the run to retry, and selects at most one row. The function turns that into the refusal.
RIVAL_QUERIES: Final[tuple[tuple[str, Callable[[Sequence[Any]], PistageError]], ...]] = (
    (_UNFINISHED_RETRY, _unfinished_retry_error),
    (_NEWER_RUN, _newer_run_error),
)


def refuse_if_rivalled(tx: Transaction, run_id: str) -> None:
    """Raise PistageError `conflict` if another run forbids a retry of the run `run_id`."""
    for sql, error_of in RIVAL_QUERIES:
        if row := tx.db.execute(sql, (run_id,)).fetchone():
            raise error_of(row)
