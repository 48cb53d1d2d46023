"""Queries for a single run: resolving a reference to it, and loading its summary, plan and events.

A *remote* run was submitted from a working tree that is a clone of a connected repository. In the `task` table,
`leg_of` is set for a matrix job and `call_of` for a task of a call. In the SQL, `json_valid` keeps one damaged row from
failing a query, and a unary `+` before a column keeps SQLite from choosing an index on it.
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
from pistage.core.machine.deployments import IS_REPLACED
from pistage.core.machine.history.compaction import TASK_COUNTS
from pistage.core.machine.history.details import PACKED_SOURCE, text_of
from pistage.core.machine.repository_runs import IS_REMOTE
from pistage.core.machine.runs.calls import CALL_NAME
from pistage.core.machine.runs.matrix import MATRIX_NAME
from pistage.core.model import State
from pistage.core.notices import Notify
from pistage.core.partial_retry import RetryCandidate
from pistage.core.plans.build_storage import IMAGE_ARTIFACT
from pistage.core.plans.calls import calls_around
from pistage.core.plans.captions import Caption
from pistage.core.plans.plan import Plan, Task
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.file_queries import removed_artifacts
from pistage.master.state.queries.history_queries import reads_details
from pistage.master.state.queries.image_queries import may_name_images
from pistage.master.state.timestamps import local_rfc3339, rfc3339
from pistage.value import Frozen, replace


def debugged_view(column: str | None) -> Debugged | None:
    """Convert a run's `debugged` column, which records who opened a debug shell and where, to its JSON form.

    Return None if the run was not debugged.
    """
    mark = mark_in(column)
    return None if mark is None else {"by": list(mark.by), "at": rfc3339(mark.at), "run": mark.run, "task": mark.task}


#: The `run` columns that `caption_view` reads. Runs of earlier releases have no time zone, so that of their schedule is
#: used if it still exists. `nominal` is the scheduled time. `old_day` replaces it for a backfill run that has none.
CAPTION_COLUMNS: Final = """
run.caption, run.nominal, COALESCE(run.timezone, (
  SELECT IIF(json_valid(spec), json_extract(spec, '$.timezone'), NULL) FROM schedule WHERE schedule.id = run.schedule_id
)) AS timezone,
CASE WHEN run.is_backfill AND json_valid(run.plan) THEN json_extract(run.plan, '$.scheduled.at') END AS old_day"""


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


async def earlier_request(
    snapshot: Snapshot, key: str, digests: Sequence[str], now: int
) -> list[tuple[str, int]] | None:
    """Detect a retried submission, and return the runs that the original request created.

    A retry has the same Idempotency-Key (`key`) and the same body as a recent request. The body counts as the same if
    the stored digest is one of `digests`.

    Return the id and number of each run, or None if the request is not a retry.
    """
    runs = await snapshot.value(
        "SELECT runs FROM request WHERE key = ? AND sha256 IN (SELECT value FROM json_each(?)) AND at >= ?",
        (key, json.dumps(digests), now - limits.IDEMPOTENCY_KEPT_MS),
    )
    return None if runs is None else [(run_id, number) for run_id, number in json.loads(runs)]


@reads_details
async def plan_of(snapshot: Snapshot, run_id: str) -> Plan:
    """Return a run's complete plan, assembled from the `run` and `task` tables."""
    head: Plan = codec.from_json(Plan, await snapshot.value("SELECT plan FROM run WHERE id = ?", (run_id,)))
    # Leave out the tasks that the run has generated: matrix jobs, and the copies for each item of a call.
    specs = await snapshot.rows(
        "SELECT spec FROM task WHERE run_id = ? AND leg_of IS NULL"
        " AND (call_of IS NULL OR COALESCE(json_extract(spec, '$.item'), 0) = 0) ORDER BY position",
        (run_id,),
    )
    return replace(head, tasks=(*(codec.from_json(Task, spec) for (spec,) in specs), *head.tasks))


@reads_details
async def plan_of_task(snapshot: Snapshot, run_id: str, name: str) -> Plan:
    """Load a run's plan, omitting all tasks except the one called `name`.

    If `name` is a matrix job, the plan contains the matrix task that the job was expanded from.
    """
    head: Plan = codec.from_json(Plan, await snapshot.value("SELECT plan FROM run WHERE id = ?", (run_id,)))
    specs = await snapshot.rows(
        "SELECT spec FROM task WHERE run_id = ?1"
        " AND position = (SELECT COALESCE(leg_of, position) FROM task WHERE run_id = ?1 AND name = ?2)",
        (run_id, name),
    )
    return replace(head, tasks=tuple(codec.from_json(Task, spec) for (spec,) in specs))


class RunToRetry(Frozen):
    """The data that `core.partial_retry` needs to decide which tasks of a run to run again: the run's state, and its
    tasks with their dependencies.
    """

    title: str
    state: str
    tasks: tuple[RetryCandidate, ...]
    rollback_task: str = ""  # if the run is a rollback, the task that deploys


@reads_details
async def run_to_retry(snapshot: Snapshot, run_id: str) -> RunToRetry:
    """Load the state and tasks of a run to be retried. The run must exist."""
    [head] = await snapshot.rows("SELECT name, number, state FROM run WHERE id = ?", (run_id,))
    rows = await snapshot.rows(
        f"SELECT name, state, needs, gang, is_skip_planned, {MATRIX_NAME} AS leg_of, {IS_REPLACED} AS is_replaced,"
        f" {CALL_NAME} AS called_by,"
        " json_extract(NULLIF(spec, ''), '$.files') AS files FROM task WHERE run_id = ? ORDER BY position",
        (run_id,),
    )
    parents = {row["name"]: row["leg_of"] or row["called_by"] for row in rows}
    # The tasks that produced each deleted artifact, keyed by (task, artifact) as `files` refers to it. That task may
    # also be a matrix or call around the producer. A built image has "" as its artifact name.
    makers: dict[tuple[str, str], list[str]] = {}
    for task, artifact in await removed_artifacts(snapshot, run_id):
        for source in (task, *calls_around(task, parents)):
            makers.setdefault((source, "" if artifact.startswith(IMAGE_ARTIFACT) else artifact), []).append(task)
    has_deleted_images = any(artifact == "" for _, artifact in makers)
    images = await _image_inputs(snapshot, run_id) if has_deleted_images else {}
    tasks = tuple(
        RetryCandidate(
            name=row["name"],
            state=State(row["state"]),
            needs=tuple(json.loads(row["needs"])),
            gang=row["gang"],
            leg_of=row["leg_of"],
            called_by=row["called_by"],
            is_skip_planned=row["is_skip_planned"] == 1,
            lacks_files_of=tuple(
                maker
                for taken in (*_files_in(row["files"]), *images.get(row["name"], ()))
                for maker in makers.get(taken, ())
            ),
            is_replaced=bool(row["is_replaced"]),
        )
        for row in rows
    )
    rollback = await snapshot.row("SELECT task FROM deployment WHERE run_id = ? AND is_rollback", (run_id,))
    task = "" if rollback is None else rollback["task"]
    return RunToRetry(title=f"{head['name']}#{head['number']}", state=head["state"], tasks=tasks, rollback_task=task)


@reads_details
async def _image_inputs(snapshot: Snapshot, run_id: str) -> dict[str, list[tuple[str, str]]]:
    """Return for each task the builds whose images it may use, like `_files_in` but with "" as the artifact."""
    rows = await snapshot.rows("SELECT spec FROM task WHERE run_id = ? AND leg_of IS NULL", (run_id,))
    tasks = (codec.from_json(Task, spec) for (spec,) in rows)
    inputs = {}
    for task in tasks:
        inputs[task.name] = [(need, "") for need in task.needs if may_name_images(task, need)]
    return inputs


def _files_in(text: str | None) -> list[tuple[str, str]]:
    """Return the task name and artifact name of each entry in the JSON of a task's `files`."""
    return [(one["task"], one["artifact"].rpartition("/")[2]) for one in json.loads(text or "[]")]


_NUMBERED = re.compile(r"(?P<name>.+)#(?P<number>\d{1,15})")
_NAMED_MAX = 20  # the most runs or tasks that an error message lists
_ID = re.compile(r"\b[0-9a-z]{26}\b")
# These two look up an id prefix. Two rows are enough to tell that it is ambiguous.
_BY_ID: Final = "SELECT id, project FROM run WHERE id >= ? AND id < ? ORDER BY id LIMIT 2"
_IN_PROJECT: Final = f"""
SELECT id, project FROM run WHERE project = ? AND id >= ? AND id < ? AND NOT (? AND {IS_REMOTE}) ORDER BY id LIMIT 2
"""
# In the next four queries, ?1 is the project, ?2 the pipeline name that the user typed, and ?3 a run number. `_MEANT`
# selects the pipelines that this name can mean; see `matching_pipeline_names`.
_OF_TREES: Final = "SELECT name FROM pipeline WHERE project = ?1 AND short_name = ?2"
_MEANT: Final = f"SELECT ?2 AS name UNION ALL {_OF_TREES}"
_BY_NUMBER: Final = f"""
SELECT id, project, run.name, number, {IS_REMOTE} AS is_remote FROM ({_MEANT}) AS meant
CROSS JOIN run ON project = ?1 AND run.name = meant.name AND number = ?3 LIMIT 1
"""
_NEWEST: Final = f"""
SELECT id, run.name, number, {IS_REMOTE} AS is_remote FROM ({_MEANT}) AS meant
CROSS JOIN run ON id = (SELECT id FROM run WHERE project = ?1 AND name = meant.name ORDER BY id DESC LIMIT 1)
ORDER BY id DESC LIMIT 1
"""
#: Skips through the index from one name to the next, so that the cost does not grow with the number of runs.
_ENDING_WITH: Final = """
WITH RECURSIVE pipeline (name) AS (
    SELECT min(name) FROM run WHERE project = ?
    UNION ALL
    SELECT (SELECT min(run.name) FROM run WHERE run.project = ? AND run.name > pipeline.name)
    FROM pipeline WHERE pipeline.name IS NOT NULL
)
SELECT name FROM pipeline WHERE substr(name, -length(?)) = ? ORDER BY name
"""


async def matching_pipeline_names(snapshot: Snapshot, project: str, name: str) -> list[str]:
    """Return all pipeline names that a user can mean by `name`: the name itself, and pipelines of that name from local
    working trees.

    For example, `CI` also matches `shop/CI`, which was run from the working tree `shop`.
    """
    return [name, *(one for (one,) in await snapshot.rows(_OF_TREES, (project, name)))]


async def name_last_run(snapshot: Snapshot, project: str, name: str) -> str:
    """Resolve a pipeline name that may refer to several pipelines to the one that ran most recently.

    For example, `CI` may refer to `shop/CI` (see `matching_pipeline_names`).
    """
    row = await snapshot.row(_NEWEST, (project, name))
    return name if row is None else str(row["name"])


async def resolve_run(snapshot: Snapshot, reference: str, project: str = "default") -> str:
    """Resolve a run id, a unique id prefix or `name#42` to the id of a run in the project; see `find_run`."""
    return (await find_run(snapshot, reference, project))[0]


async def find_run(
    snapshot: Snapshot, reference: str, project: str, *, is_anywhere: bool = False, hides_remote: bool = False
) -> tuple[str, str]:
    """Resolve a run id, a unique id prefix or `name#42` to the run's id and project.

    With `is_anywhere`, ids and prefixes also match runs of other projects. With `hides_remote`, the result and the
    error are as if remote runs did not exist. Raise PistageError `not_found` if no run matches, or `conflict` if the
    prefix is ambiguous.
    """
    if match := _NUMBERED.fullmatch(reference):
        rows = await snapshot.rows(_BY_NUMBER, (project, match["name"], int(match["number"])))
        if hides_remote:
            rows = [row for row in rows if not row["is_remote"]]
    elif reference and reference.isascii() and reference.isalnum():
        between = (reference.lower(), reference.lower() + "~")  # `~` sorts after every character of an id
        if is_anywhere:
            rows = await snapshot.rows(_BY_ID, between)
        else:
            rows = await snapshot.rows(_IN_PROJECT, (project, *between, hides_remote))
    else:
        rows = []
    if not rows:
        raise await _no_run(snapshot, reference, project, hides_remote=hides_remote)
    if len(rows) > 1:
        raise PistageError(
            Code.CONFLICT, f"{reference!r} is a prefix of the ids of several runs", hint="give more of the id"
        )
    return rows[0]["id"], rows[0]["project"]


async def _no_run(snapshot: Snapshot, reference: str, project: str, *, hides_remote: bool) -> PistageError:
    """Build the `not_found` error for a run reference, such as `ci#42`, that matches no run.

    The error suggests similar runs of the project as `candidates`.

    The master never picks a candidate itself. If it did, a retried DELETE request would delete a second run.
    """
    match = _NUMBERED.fullmatch(reference)
    name = match["name"] if match else reference
    # If a pipeline has exactly this name, do not suggest pipelines whose names merely end with it, even if it has no
    # run with that number.
    exact = await snapshot.row(_NEWEST, (project, name))
    is_exact = exact is not None and not (hides_remote and exact["is_remote"])
    asked = (project, project, f"/{name}", f"/{name}")
    names = [name] if is_exact else [one for (one,) in await snapshot.rows(_ENDING_WITH, asked)]
    found: list[Row] = []
    for one in names:
        if match:
            row = await snapshot.row(_BY_NUMBER, (project, one, int(match["number"])))
        else:
            row = await snapshot.row(_NEWEST, (project, one))
        if row is not None and not (hides_remote and row["is_remote"]):
            found.append(row)
        if sum(not row["is_remote"] for row in found) > _NAMED_MAX:
            break
    # Remote runs must not make the short name of a repository's pipeline ambiguous.
    not_remote = [row for row in found if not row["is_remote"]]
    found = not_remote or found[: _NAMED_MAX + 1]
    candidates = [{"id": row["id"], "title": f"{row['name']}#{row['number']}"} for row in found]
    if not candidates:
        hint = f"pistage ps lists the runs of project {project}; --project selects another"
        return PistageError(Code.NOT_FOUND, f"no run {reference!r}", hint=hint)
    titles = ", ".join(one["title"] for one in candidates[:_NAMED_MAX])
    if len(candidates) > _NAMED_MAX:
        titles += ", …"
    if len(candidates) > 1:
        message = f"{reference!r} matches several runs"
        hint = f"use one of {titles}"
    else:
        message = f"no run {reference!r}"
        hint = f"did you mean {titles}?" if match else f"the newest run is {titles}"
    return PistageError(Code.NOT_FOUND, message, hint=hint, details={"candidates": candidates})


async def is_over(snapshot: Snapshot, run_id: str) -> bool:
    """Return whether a run has finished. Raise PistageError `not_found` if it was deleted."""
    state = await snapshot.value("SELECT state FROM run WHERE id = ?", (run_id,))
    if state is None:
        raise PistageError(Code.NOT_FOUND, f"run {run_id} was removed", hint="pistage ps lists the runs")
    return State(state).is_terminal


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
    titles = {row["id"]: f"{row['name']}#{row['number']}" for row in rows if project in {None, row["project"]}}

    def with_titles(text: str) -> str:
        return _ID.sub(lambda match: titles.get(match[0], match[0]), text) if titles else text

    return with_titles


#: SQL expression: whether `run` is waiting for a user, either for an approval or paused on a failure.
AWAITS_PERSON: Final = """(run.finished_at IS NULL AND (
  EXISTS (SELECT 1 FROM approval WHERE approval.run_id = run.id AND +approval.state = 'waiting')
  OR EXISTS (SELECT 1 FROM hold WHERE hold.run_id = run.id AND outcome IS NULL)))"""
#: The columns needed to draw a run's duration bar.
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
#: SQL expression: the warnings of `run`, as a JSON list.
WARNINGS: Final = "COALESCE(IIF(json_valid(plan), json_extract(plan, '$.warnings'), NULL), '[]')"
HAS_PRIVATE_FILES: Final = "IIF(json_valid(plan), json_extract(plan, '$.has_private_files'), 0)"
_PINS: Final = "COALESCE(IIF(json_valid(plan), json_extract(plan, '$.pins'), NULL), '[]') AS pins"
_REFUSAL: Final = """
IIF(state = 'failed' AND json_valid(plan), json_extract(plan, '$.refusal') != '', 0) AS is_refused,
COALESCE(IIF(state = 'failed' AND json_valid(plan), json_extract(plan, '$.errors'), NULL), '[]') AS errors
"""
_WITHHELD: Final = "COALESCE(IIF(json_valid(plan), json_extract(plan, '$.withheld'), NULL), '[]') AS withheld"
#: Selects one run's summary, its warnings and errors, and the state's applied index.
RUN_HEAD: Final = f"""
SELECT {RUN_COLUMNS}, {WARNINGS} AS warnings, {_REFUSAL}, {_PINS}, {_WITHHELD}, {_APPLIED_INDEX}
FROM run WHERE id = ?
"""


async def head(snapshot: Snapshot, run_id: str) -> Row:
    """Load a run's summary row, without its tasks, or raise PistageError `not_found`.

    The row has `RUN_COLUMNS`, `warnings`, `is_refused`, `errors` and `applied_index`.
    """
    row = await snapshot.row(RUN_HEAD, (run_id,))
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no run {run_id}", hint="pistage ps lists the runs")
    return row


async def heads(snapshot: Snapshot, run_ids: Sequence[str]) -> list[Row]:
    """Load the summary row (`RUN_COLUMNS`) of each run in `run_ids`, without tasks. Runs that do not exist are
    omitted.
    """
    sql = f"SELECT {RUN_COLUMNS} FROM run WHERE id IN (SELECT value FROM json_each(?))"
    return await snapshot.rows(sql, (json.dumps(run_ids),))


async def source_of(snapshot: Snapshot, run_id: str) -> tuple[str, str, bool]:
    """Return a run's name, its pipeline file, and whether it is untrusted. The run must exist."""
    sql = f"SELECT name, source, {PACKED_SOURCE}, is_untrusted FROM run WHERE id = ?"
    [(name, source, packed, is_untrusted)] = await snapshot.rows(sql, (run_id,))
    return name, source if packed is None else text_of(packed), bool(is_untrusted)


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
    return await snapshot.rows(_EVENTS, (run_id,))


_EVENTS = """
SELECT kind, at, fields FROM event
WHERE run_id = ? AND kind IN ('task_retried', 'task_cancelling', 'run_cancelling') ORDER BY id
"""


async def last_notify(snapshot: Snapshot, project: str, name: str) -> tuple[Notify, ...]:
    """Return the notification settings (`notify`) that a pipeline's latest run had, or () if they are missing or
    unreadable.
    """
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


_LAST_NOTIFY: Final = """
SELECT CASE WHEN json_valid(plan) THEN json_extract(plan, '$.notify') END FROM run
WHERE project = ? AND name = ? ORDER BY id DESC LIMIT 1
"""
