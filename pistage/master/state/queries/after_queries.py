"""Queries for `after` triggers and the upstream runs that activate them.

An `after` trigger, or rule, starts a pipeline when a run of another pipeline finishes. That finished run is "upstream".
The table `after_due` has a row for each pair of a rule and an upstream run.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details


async def rules(snapshot: Snapshot, project: str, after: str, count: int) -> list[Row]:
    """Return a page of a project's `after` triggers, ordered by pipeline name."""
    sql = f"{_RULES} WHERE project = ? AND definition > ? ORDER BY definition LIMIT ?"
    return await snapshot.rows(sql, (project, after, count))


async def rule(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the `after` trigger of the named pipeline, or None."""
    return await snapshot.row(f"{_RULES} WHERE project = ? AND definition = ?", (project, name))


async def followed_runs(snapshot: Snapshot, rule_id: str, count: int) -> list[Row]:
    """Return the recent history of an `after` rule, up to `count` rows.

    Each row pairs a finished upstream run, in the columns `ended_*`, with the run that the rule started for it, in the
    columns `made_*`.
    """
    return await snapshot.rows(_LATEST, (rule_id, count))


_RULES: Final = "SELECT id, project, definition, owner, created_at, at, fence, spec FROM after_rule"
# The finished runs that a rule has not yet acted on, which `outcome = ''` marks. The columns are the rule's id, the
# run's id, the run's scheduled date as JSON, and whether the run is untrusted.
_DUE: Final = """
SELECT after_id, run_id, (SELECT json_extract(plan, '$.scheduled') FROM run WHERE id = run_id AND json_valid(plan)),
  (SELECT is_untrusted FROM run WHERE id = run_id)
FROM after_due WHERE outcome = '' ORDER BY at, run_id, after_id LIMIT ?
"""
_LATEST: Final = """
SELECT after_due.at, after_due.depth, after_due.outcome, after_due.reason, ended.id AS ended_id,
  ended.name AS ended_name, ended.number AS ended_number, ended.state AS ended_state, made.id AS made_id,
  made.name AS made_name, made.number AS made_number, made.state AS made_state
FROM after_due JOIN run AS ended ON ended.id = after_due.run_id LEFT JOIN run AS made ON made.id = after_due.made_run_id
WHERE after_due.after_id = ? ORDER BY after_due.at DESC, after_due.run_id DESC LIMIT ?
"""


async def due_runs(snapshot: Snapshot, count: int) -> list[tuple[Row, tuple[str, ...], str | None]]:
    """Return the oldest finished runs that should trigger a downstream run but have not done so yet.

    Runs form a group if they have the same rule and scheduled date, and are all trusted or all untrusted. The result
    has one tuple for each group:

    1. The row of the `after` rule, with an extra column `is_untrusted` that describes the group's runs.
    2. The ids of the runs.
    3. Their scheduled date as JSON, or None if no schedule started them.
    """
    runs: dict[tuple[str, str | None, bool], list[str]] = {}
    for rule_id, run_id, scheduled, is_untrusted in await snapshot.rows(_DUE, (count,)):
        runs.setdefault((rule_id, scheduled, bool(is_untrusted)), []).append(run_id)
    sql = f"SELECT *, ? AS is_untrusted FROM ({_RULES} WHERE id = ?)"
    due: list[tuple[Row, tuple[str, ...], str | None]] = []
    for (rule_id, scheduled, is_untrusted), run_ids in runs.items():
        rule_rows = await snapshot.rows(sql, (is_untrusted, rule_id))
        due.append((rule_rows[0], tuple(run_ids), scheduled))
    return due


async def source_of(snapshot: Snapshot, rule_id: str) -> str:
    """Return the text of the pipeline file that an `after` rule runs, or "" if the rule was deleted."""
    return str(await snapshot.value("SELECT source FROM after_rule WHERE id = ?", (rule_id,)) or "")


@reads_details
async def upstream(snapshot: Snapshot, run_id: str) -> tuple[Row, list[Row]]:
    """Return an upstream run and its tasks, so that another pipeline can read their results through `.after` or `wait`.

    Raise PistageError if the run was removed, or if its outputs are too large.
    """
    if (run := await snapshot.row(_UPSTREAM, (run_id,))) is None:
        raise PistageError(Code.NOT_FOUND, "the upstream run was removed")
    if run["size"] > limits.READ_OUTPUTS_CHARS_MAX:
        raise PistageError(Code.INVALID, "the upstream run's outputs are too large", hint="pass files instead")
    return run, await snapshot.rows(_UPSTREAM_TASKS, (run_id,))


# ?1 is the run's id. `size` is the total length of the outputs of its tasks.
_UPSTREAM: Final = """
SELECT name, number, state, plan, (SELECT TOTAL(LENGTH(outputs)) FROM task_values WHERE run_id = ?1) AS size
FROM run WHERE id = ?1
"""
# `values_of_tasks` reads these columns by position, and the NULL fills a column that is not needed here.
# `legs_max IS NOT NULL` is true for a matrix or a call. `leg_of` and `call_of` are the positions of the matrix and the
# call that the task belongs to.
_UPSTREAM_TASKS: Final = """
SELECT name, state, spec, outputs, position, legs_max IS NOT NULL, leg_of, matrix, NULL, call_of
FROM task LEFT JOIN task_values USING (run_id, position) WHERE run_id = ? ORDER BY position
"""
