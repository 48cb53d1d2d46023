"""Queries for a single run: resolving a reference to it, and loading its summary, plan and events.

A user can start a run from their working tree. Such a run is *remote* if the tree is a clone of a connected repository.
A run's *head* is its summary row, and has nothing to do with Git.

A *call* is a task that adds another pipeline's tasks to the run. With a matrix, it adds one copy of them for each
*item*. In the `task` table, `leg_of` is the position of a job's matrix, and `call_of` that of the call around a task.

In the SQL, `json_valid` keeps one damaged row from failing a query, and a unary `+` before a column keeps SQLite from
choosing an index on it.

History compaction compresses the details of a finished run, such as its tasks and events. A function that reads them
needs the decorator `reads_details`, which gives it a snapshot in which they are available as ordinary rows.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence
from sqlite3 import Row
from typing import Final

from pistage.api_types.common import RunCaption
from pistage.api_types.shells import Debugged
from pistage.core import codec, ids, limits
from pistage.core.debug_marks import mark_in
from pistage.core.machine.history.compaction import TASK_COUNTS
from pistage.core.machine.history.details import PACKED_SOURCE, text_of
from pistage.core.model import State
from pistage.core.notices import Notify
from pistage.core.partial_retry import RetryCandidate
from pistage.core.plans.captions import Caption
from pistage.core.plans.plan import Plan, Task
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_references
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.queries.retry_candidates import load_retry_candidates
from pistage.master.state.timestamps import local_rfc3339, rfc3339
from pistage.value import Frozen, replace

_NAMED_MAX = 20  # the most tasks that an error message lists
_ID = re.compile(r"\b[0-9a-z]{26}\b")  # a word that may be a run id

#: The `run` columns that `caption_view` reads.
#: - `nominal` is the scheduled time, or NULL if the run has none.
#: - `timezone` is the time zone in which to show it. Earlier releases did not store one with the run, so the query
#:   falls back to the time zone of the schedule, if the schedule still exists.
#: - `old_day` is the scheduled time in the plan of a backfill run. It is shown only if `nominal` is NULL.
CAPTION_COLUMNS: Final = """
run.caption, run.nominal, COALESCE(run.timezone, (
  SELECT IIF(json_valid(spec), json_extract(spec, '$.timezone'), NULL) FROM schedule WHERE schedule.id = run.schedule_id
)) AS timezone,
CASE WHEN run.is_backfill AND json_valid(run.plan) THEN json_extract(run.plan, '$.scheduled.at') END AS old_day"""
#: SQL expression: whether `run` is waiting for a user, either for an approval or paused on a failure.
AWAITS_PERSON: Final = """(run.finished_at IS NULL AND (
  EXISTS (SELECT 1 FROM approval WHERE approval.run_id = run.id AND +approval.state = 'waiting')
  OR EXISTS (SELECT 1 FROM hold WHERE hold.run_id = run.id AND outcome IS NULL)))"""
#: The columns needed to draw a run's duration bar. `is_undeployed` marks a cancelled run in which everything passed,
#: except for deployments that never ran.
TIMED_COLUMNS: Final = f"""
id, number, state, created_at, started_at, finished_at, idle_ms, is_undeployed, {AWAITS_PERSON} AS awaits_person
"""
#: The columns of a run's summary: everything that is shown about it except its tasks.
RUN_COLUMNS: Final = f"""
id, project, name, number, owner, started_by, state, reason, priority, queue, concurrency, concurrency_limit, retry_of,
(SELECT other.number FROM run AS other WHERE other.id = run.retry_of) AS retry_of_number,
notes, cancel_reason, is_pinned, output_bytes, output_dropped_at, output_dropped_reason, created_at, started_at,
finished_at, idle_ms, idle_since, is_undeployed, is_untrusted, debugged, {AWAITS_PERSON} AS awaits_person,
{CAPTION_COLUMNS},
CASE WHEN repository IS NOT NULL AND json_valid(plan) THEN json_extract(plan, '$.git') END AS git,
(SELECT json_group_array(task) FROM approval WHERE run_id = run.id AND +state = 'waiting') AS awaits_approval,
(SELECT json_group_array(task) FROM hold WHERE run_id = run.id AND outcome IS NULL) AS held,
{TASK_COUNTS} AS task_counts
"""
_APPLIED_INDEX = "(SELECT CAST(value AS INTEGER) FROM meta WHERE key = 'applied_index') AS applied_index"
# The following SQL expressions read fields of the `plan` of `run`. A list that is missing or unreadable becomes `[]`.
#: SQL expression: the warnings of `run`, as a JSON list.
WARNINGS: Final = "COALESCE(IIF(json_valid(plan), json_extract(plan, '$.warnings'), NULL), '[]')"
#: SQL expression: whether `run` calls a file of a private repository, which commit statuses must not quote.
HAS_PRIVATE_FILES: Final = "IIF(json_valid(plan), json_extract(plan, '$.has_private_files'), 0)"
# The exact versions of the actions, and of other repositories' files, that the run uses.
_PINS: Final = "COALESCE(IIF(json_valid(plan), json_extract(plan, '$.pins'), NULL), '[]') AS pins"
# A refused run was created only to fail, for example because its pipeline file is invalid. Its plan has the reason.
_REFUSAL: Final = """
IIF(state = 'failed' AND json_valid(plan), json_extract(plan, '$.refusal') != '', 0) AS is_refused,
COALESCE(IIF(state = 'failed' AND json_valid(plan), json_extract(plan, '$.errors'), NULL), '[]') AS errors
"""
# The parts of the pipeline that a remote run skips.
_WITHHELD: Final = "COALESCE(IIF(json_valid(plan), json_extract(plan, '$.withheld'), NULL), '[]') AS withheld"
#: Selects one run's summary, its warnings and errors, and the state's applied index.
RUN_HEAD: Final = f"""
SELECT {RUN_COLUMNS}, {WARNINGS} AS warnings, {_REFUSAL}, {_PINS}, {_WITHHELD}, {_APPLIED_INDEX}
FROM run WHERE id = ?
"""
_RETRIES_AND_CANCELLATIONS: Final = """
SELECT kind, at, fields FROM event
WHERE run_id = ? AND kind IN ('task_retried', 'task_cancelling', 'run_cancelling') ORDER BY id
"""
_LAST_NOTIFY: Final = """
SELECT CASE WHEN json_valid(plan) THEN json_extract(plan, '$.notify') END FROM run
WHERE project = ? AND name = ? ORDER BY id DESC LIMIT 1
"""


class RunToRetry(Frozen):
    """A run's state and tasks, from which `core.partial_retry` decides which tasks to run again."""

    title: str
    state: str
    tasks: tuple[RetryCandidate, ...]
    rollback_task: str = ""  # if the run is a rollback, the task that deploys


# --- finding a run ---


async def matching_pipeline_names(snapshot: Snapshot, project: str, name: str) -> list[str]:
    """Return `name` itself, and the full names of the pipelines with that name from local working trees.

    For example, `CI` also matches `shop/CI`, which was run from the working tree `shop`.
    """
    return [name, *await run_references.working_tree_pipelines(snapshot, project, name)]


async def name_last_run(snapshot: Snapshot, project: str, name: str) -> str:
    """Return the full name of the pipeline that ran last, among those to which `name` may refer.

    For example, `CI` may refer to `shop/CI` (see `matching_pipeline_names`).
    """
    row = await run_references.newest_run(snapshot, project, name)
    return name if row is None else str(row["name"])


async def resolve_run(snapshot: Snapshot, reference: str, project: str = "default") -> str:
    """Resolve a run id, a unique id prefix or `name#42` to the id of a run in the project; see `find_run`."""
    run_id, _project = await find_run(snapshot, reference, project)
    return run_id


async def find_run(
    snapshot: Snapshot, reference: str, project: str, *, is_anywhere: bool = False, hides_remote: bool = False
) -> tuple[str, str]:
    """Resolve a run id, a unique id prefix or `name#42` to the run's id and project.

    With `is_anywhere`, ids and prefixes also match runs of other projects. With `hides_remote`, the result and the
    error are as if remote runs did not exist. Raise PistageError `not_found` if no run matches, or `conflict` if the
    prefix is ambiguous.
    """
    rows = await run_references.matching_runs(
        snapshot, reference, project, is_anywhere=is_anywhere, hides_remote=hides_remote
    )
    if not rows:
        raise await run_references.no_run_error(snapshot, reference, project, hides_remote=hides_remote)
    if len(rows) > 1:
        raise PistageError(
            Code.CONFLICT, f"{reference!r} is a prefix of the ids of several runs", hint="give more of the id"
        )
    return rows[0]["id"], rows[0]["project"]


async def earlier_request(
    snapshot: Snapshot, key: str, digests: Sequence[str], now: int
) -> list[tuple[str, int]] | None:
    """Detect a retried submission, and return the runs that the original request created.

    A retry has the same Idempotency-Key (`key`) and the same body as a recent request. The body counts as the same if
    the stored digest is one of `digests`. One body has several digests, because it may be stored as a keyed hash.

    Return the id and number of each run, or None if the request is not a retry.
    """
    runs = await snapshot.value(
        "SELECT runs FROM request WHERE key = ? AND sha256 IN (SELECT value FROM json_each(?)) AND at >= ?",
        (key, json.dumps(digests), now - limits.IDEMPOTENCY_KEPT_MS),
    )
    return None if runs is None else [(run_id, number) for run_id, number in json.loads(runs)]


# --- summaries ---


async def head(snapshot: Snapshot, run_id: str) -> Row:
    """Load a run's summary row, without its tasks, or raise PistageError `not_found`.

    The row has `RUN_COLUMNS`, `warnings`, `is_refused`, `errors`, `pins`, `withheld` and `applied_index`.
    """
    row = await snapshot.row(RUN_HEAD, (run_id,))
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no run {run_id}", hint="pistage ps lists the runs")
    return row


async def heads(snapshot: Snapshot, run_ids: Sequence[str]) -> list[Row]:
    """Load the summary row (`RUN_COLUMNS`) of each run in `run_ids` that exists, without tasks."""
    sql = f"SELECT {RUN_COLUMNS} FROM run WHERE id IN (SELECT value FROM json_each(?))"
    return await snapshot.rows(sql, (json.dumps(run_ids),))


def debugged_view(column: str | None) -> Debugged | None:
    """Convert a run's `debugged` column, which records who opened a debug shell and where, to its JSON form.

    Return None if the run was not debugged.
    """
    mark = mark_in(column)
    return None if mark is None else {"by": list(mark.by), "at": rfc3339(mark.at), "run": mark.run, "task": mark.task}


def caption_view(row: Row, fallback: Caption | None = None) -> RunCaption:
    """Convert a run's caption (its title, parameters and scheduled time) to JSON form.

    `fallback` is used if the run has no stored caption.
    """
    stored: Caption | None = codec.from_json_or_none(Caption, row["caption"]) if row["caption"] else None
    caption = stored or fallback or Caption()
    return {
        "title": caption.title,
        "parameters": dict(caption.parameters),
        "parameters_left_out": caption.parameters_left_out,
        "scheduled_at": row["old_day"] if row["nominal"] is None else local_rfc3339(row["nominal"], row["timezone"]),
    }


async def is_over(snapshot: Snapshot, run_id: str) -> bool:
    """Return whether a run has finished. Raise PistageError `not_found` if it was deleted."""
    state = await snapshot.value("SELECT state FROM run WHERE id = ?", (run_id,))
    if state is None:
        raise PistageError(Code.NOT_FOUND, f"run {run_id} was removed", hint="pistage ps lists the runs")
    return State(state).is_terminal


async def run_titles(snapshot: Snapshot, texts: Iterable[str], project: str | None = None) -> Callable[[str], str]:
    """Return a function that makes a message readable by replacing run ids with titles such as `name#42`.

    The scheduler's messages need this, because it knows only ids. Pass all messages as `texts`, so that the titles can
    be loaded in advance.

    If `project` is given, only the ids of its runs are replaced. Use that for messages that quote a pipeline file,
    which could contain the id of another project's run.
    """
    named = sorted({found for text in texts for found in _ID.findall(text) if ids.is_id(found)})
    sql = "SELECT run.id, run.project, name, number FROM json_each(?) AS asked JOIN run ON run.id = asked.value"
    rows = await snapshot.rows(sql, (json.dumps(named),)) if named else []
    if project is not None:
        rows = [row for row in rows if row["project"] == project]
    titles = {row["id"]: f"{row['name']}#{row['number']}" for row in rows}

    def with_titles(text: str) -> str:
        return _ID.sub(lambda match: titles.get(match[0], match[0]), text) if titles else text

    return with_titles


# --- plans ---


@reads_details
async def plan_of(snapshot: Snapshot, run_id: str) -> Plan:
    """Return a run's complete plan, assembled from the `run` and `task` tables."""
    # The only tasks in the `plan` column are the templates that a call copies for each of its items.
    stored: Plan = codec.from_json(Plan, await snapshot.value("SELECT plan FROM run WHERE id = ?", (run_id,)))
    # The other tasks are in the `task` table. Leave out those that the run has generated: matrix jobs, and the copies
    # of the templates, which have a nonzero `item`.
    specs = await snapshot.rows(
        "SELECT spec FROM task WHERE run_id = ? AND leg_of IS NULL"
        " AND (call_of IS NULL OR COALESCE(json_extract(spec, '$.item'), 0) = 0) ORDER BY position",
        (run_id,),
    )
    tasks = [codec.from_json(Task, spec) for (spec,) in specs]
    return replace(stored, tasks=(*tasks, *stored.tasks))


@reads_details
async def plan_of_task(snapshot: Snapshot, run_id: str, name: str) -> Plan:
    """Load a run's plan, omitting all tasks except the one called `name`.

    If `name` is a matrix job, the plan contains the matrix task that the job was expanded from.
    """
    stored: Plan = codec.from_json(Plan, await snapshot.value("SELECT plan FROM run WHERE id = ?", (run_id,)))
    # ?1 is the run's id, and ?2 the task's name. For a matrix job, `leg_of` is the position of its matrix task.
    specs = await snapshot.rows(
        "SELECT spec FROM task WHERE run_id = ?1"
        " AND position = (SELECT COALESCE(leg_of, position) FROM task WHERE run_id = ?1 AND name = ?2)",
        (run_id, name),
    )
    return replace(stored, tasks=tuple(codec.from_json(Task, spec) for (spec,) in specs))


async def source_of(snapshot: Snapshot, run_id: str) -> tuple[str, str, bool]:
    """Return a run's name, its pipeline file, and whether it is untrusted. The run must exist."""
    sql = f"SELECT name, source, {PACKED_SOURCE}, is_untrusted FROM run WHERE id = ?"
    [(name, source, packed, is_untrusted)] = await snapshot.rows(sql, (run_id,))
    text = source if packed is None else text_of(packed)  # the file may be stored in compressed form
    return name, text, bool(is_untrusted)


async def last_notify(snapshot: Snapshot, project: str, name: str) -> tuple[Notify, ...]:
    """Return the notification settings of a pipeline's latest run, or () if they are missing or unreadable."""
    stored = await snapshot.value(_LAST_NOTIFY, (project, name))
    if not stored:
        return ()
    return codec.from_json_or_none(tuple[Notify, ...], str(stored)) or ()


async def pinned_actions(snapshot: Snapshot, run_id: str) -> tuple[dict[str, str], str]:
    """Return the exact action versions that a run uses, and the text of its pipeline file. The run must exist.

    The versions are a mapping from the name of each registered action to its SHA-256.
    """
    plan = await snapshot.value("SELECT plan FROM run WHERE id = ?", (run_id,))
    _, source, _ = await source_of(snapshot, run_id)
    return {pin["name"]: pin["sha256"] for pin in json.loads(plan)["pins"] if not pin["is_predefined"]}, source


# --- tasks and events ---


@reads_details
async def run_to_retry(snapshot: Snapshot, run_id: str) -> RunToRetry:
    """Load the state and tasks of a run to be retried. The run must exist."""
    [run] = await snapshot.rows("SELECT name, number, state FROM run WHERE id = ?", (run_id,))
    tasks = await load_retry_candidates(snapshot, run_id)
    rollback = await snapshot.row("SELECT task FROM deployment WHERE run_id = ? AND is_rollback", (run_id,))
    rollback_task = "" if rollback is None else rollback["task"]
    title = f"{run['name']}#{run['number']}"
    return RunToRetry(title=title, state=run["state"], tasks=tasks, rollback_task=rollback_task)


@reads_details
async def refuse_unless_task(snapshot: Snapshot, run_id: str, task: str) -> None:
    """Raise PistageError `not_found`, listing the run's tasks, unless the run has a task with this name."""
    if await snapshot.row("SELECT 1 FROM task WHERE run_id = ? AND name = ?", (run_id, task)):
        return
    sql = "SELECT name FROM task WHERE run_id = ? ORDER BY position LIMIT ?"
    known = [name for (name,) in await snapshot.rows(sql, (run_id, _NAMED_MAX + 1))]
    more = ", …" if len(known) > _NAMED_MAX else ""
    raise PistageError(
        Code.NOT_FOUND,
        f"the run has no task {task[:100]!r}",
        hint=f"it has {', '.join(known[:_NAMED_MAX])}{more}",
    )


@reads_details
async def events_after(snapshot: Snapshot, run_id: str, after: int, count: int) -> list[Row]:
    """Return up to `count` events of a run that follow the event with id `after`."""
    sql = "SELECT id, at, kind, fields FROM event WHERE run_id = ? AND id > ? ORDER BY id LIMIT ?"
    return await snapshot.rows(sql, (run_id, after, count))


@reads_details
async def retries_and_cancellations(snapshot: Snapshot, run_id: str) -> list[Row]:
    """Return the events in which a run's tasks were retried or cancelled, in order.

    These events are used to explain how each task finished.
    """
    return await snapshot.rows(_RETRIES_AND_CANCELLATIONS, (run_id,))
