"""Blocking queries for backups, restores and recoveries. They read a state file that no master has open."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Final

from pistage.core.machine.cluster.invitations import IS_OPEN
from pistage.core.machine.cluster.restores import RestoreMark
from pistage.core.machine.history import details
from pistage.core.machine.runs.due_afters import RESTORED
from pistage.master.state.directories import read_only_uri
from pistage.value import Frozen

#: SQL expression: a suffix such as " (project web)" for a name, since names are unique only within a project. It is
#: empty for the default project. `{0}` is the table that has the column `project`.
_IN_PROJECT: Final = "CASE {0}.project WHEN 'default' THEN '' ELSE ' (project ' || {0}.project || ')' END"
_RUN_PROJECT: Final = _IN_PROJECT.format("run")
#: Selects a run's name such as "ci#12", its project suffix, and the time at which it finished.
_RUN: Final = f"SELECT name || '#' || number, {_RUN_PROJECT}, finished_at FROM run WHERE id = ?"
_RUNS: Final = "SELECT id, finished_at FROM run WHERE output_dropped_at IS NULL ORDER BY id"
_ARTIFACTS: Final = "SELECT run_id, position, name, bundle FROM artifact ORDER BY run_id, position, name"


class RunWithOutput(Frozen):
    """A run that still has its logs, as listed for a backup.

    `streams` holds the recorded size and SHA-256 of each log stream of the run's finished steps. Its keys are (attempt
    id, step id, stream), where the stream is 1 for stdout and 2 for stderr.
    """

    id: str
    title: str
    is_over: bool
    streams: Mapping[tuple[str, str, int], tuple[int, str]]
    finished_at: int | None = None


def runs_with_output(
    db: sqlite3.Connection, is_wanted: Callable[[str, int | None], bool] = lambda run_id, finished_at: True
) -> Iterator[RunWithOutput]:
    """Yield every run that may have logs, oldest first. The details of a run are read only if it `is_wanted`."""
    for run_id, finished_at in db.execute(_RUNS):
        if is_wanted(run_id, finished_at) and (run := run_with_output(db, run_id)) is not None:
            yield run


def run_with_output(db: sqlite3.Connection, run_id: str) -> RunWithOutput | None:
    """Describe the logs of a run. Return None if it has no attempt, and therefore no logs."""
    attempts, steps = details.load_rows(db, run_id, "attempt", "step")
    if not attempts:
        return None
    name, project_suffix, finished_at = db.execute(_RUN, (run_id,)).fetchone()
    streams = {}
    for step in steps:
        for number, stream in enumerate(("stdout", "stderr"), 1):
            written = step[f"{stream}_bytes"]
            missing = step[f"{stream}_missing"] or 0  # how many of the written bytes were not stored
            if written and written != missing:
                streams[step["attempt_id"], step["id"], number] = (written - missing, step[f"{stream}_sha256"])
    is_over = finished_at is not None
    title = name + project_suffix
    return RunWithOutput(id=run_id, title=title, is_over=is_over, streams=streams, finished_at=finished_at)


def artifacts(db: sqlite3.Connection, bundles: Collection[str] | None = None) -> list[tuple[str, str]]:
    """Return each artifact's display name and the digest that identifies its stored files.

    An example of a name is "ci#12 build/dist (project web)". If `bundles` is given, return only the artifacts with
    these digests.
    """
    found = []
    rows = (
        (run_id, position, name, bundle)
        for run_id, position, name, bundle in db.execute(_ARTIFACTS)
        if bundles is None or bundle in bundles
    )
    run_id_of = itemgetter(0)
    for run_id, of_run in groupby(rows, run_id_of):
        run_name, project_suffix, _ = db.execute(_RUN, (run_id,)).fetchone()
        [task_rows] = details.load_rows(db, run_id, "task")
        task_names = {task["position"]: task["name"] for task in task_rows}
        for _, position, name, bundle in of_run:
            found.append((f"{run_name} {task_names[position]}/{name}{project_suffix}", bundle))
    return found


def artifact_bundles(db: sqlite3.Connection) -> Iterator[tuple[str, int]]:
    """Yield each digest that identifies the stored files of artifacts, with the number of those artifacts."""
    return db.execute("SELECT bundle, COUNT(*) FROM artifact GROUP BY bundle ORDER BY bundle")


def count_artifacts(db: sqlite3.Connection) -> int:
    return _count(db, "artifact")


def count_runs_with_output(db: sqlite3.Connection) -> int:
    return _count(db, "run WHERE output_dropped_at IS NULL")


def open_snapshot(path: Path) -> sqlite3.Connection:
    """Open a snapshot of the state database read-only, without copying it or creating any files next to it.

    The file may end with an appended checksum, which SQLite ignores.
    """
    return sqlite3.connect(f"{read_only_uri(path)}&immutable=1", uri=True)


def master_urls(db: sqlite3.Connection) -> dict[str, str]:
    """Return the URL of each master, keyed by id."""
    return dict(db.execute("SELECT id, url FROM master ORDER BY id").fetchall())


def archived(db: sqlite3.Connection, among: Sequence[str] | None = None) -> dict[str, tuple[str, str]]:
    """Return the archive URL and location of each archived run, keyed by run id. `among` limits the runs."""
    rows = _rows_among(db, "SELECT run_id AS id, url, place FROM archived", among)
    return {run_id: (url, place) for run_id, url, place in rows}


def known_runs(db: sqlite3.Connection, among: Sequence[str] | None = None) -> set[str]:
    """Return the ids of all runs, including deleted runs that are still recorded. `among` limits the runs."""
    known: set[str] = set()
    for table in ("run", "removed_run"):
        known.update(run_id for (run_id,) in _rows_among(db, f"SELECT id FROM {table}", among))
    return known


def _rows_among(db: sqlite3.Connection, select: str, among: Sequence[str] | None) -> sqlite3.Cursor:
    """Run `select`, which must have a column `id`, for the ids in `among`. None selects all rows."""
    if among is None:
        return db.execute(select)
    return db.execute(f"{select} WHERE id IN (SELECT value FROM json_each(?))", (json.dumps(among),))


def ended_runs(db: sqlite3.Connection) -> set[str]:
    """Return the ids of all finished runs."""
    return set(_column(db, "SELECT id FROM run WHERE finished_at IS NOT NULL"))


def cache_bundles(db: sqlite3.Connection) -> list[str]:
    """Return the digests that identify the stored files of all caches, without duplicates."""
    return _column(db, "SELECT DISTINCT bundle FROM cache ORDER BY bundle")


class RestoreEffects(Frozen):
    """The parts of a restored state that an administrator should review, because they may have changed since the
    backup.

    Runs and agents are listed by display name.
    """

    cancelled_runs: list[tuple[str, str]]  # the title and the project of each
    skipped_downstream_runs: list[str]
    admitted_agents: list[str]
    users: list[str]
    public_projects: list[str]
    due_count: int  # pending notifications
    skipping_schedule_count: int  # schedules that skip their occurrences since the backup, which may have run already
    open_invitation_count: int  # join tokens that can still be used
    unseen_repositories: list[str]  # repositories whose refs must be read again


def restore_effects(db: sqlite3.Connection, mark: RestoreMark) -> RestoreEffects:
    """List what an administrator should review after restoring a backup, which may be out of date.

    Examples are cancelled runs, users, and agents that are allowed to connect. `mark` holds the
    time of the restore and the time that the restored data dates from.
    """
    return RestoreEffects(
        cancelled_runs=[(title, project) for title, project in db.execute(_CANCELLED, {"at": mark.at})],
        skipped_downstream_runs=_column(db, _SKIPPED_DOWNSTREAM, mark.at, RESTORED),
        admitted_agents=_column(db, _ADMITTED),
        users=_column(db, "SELECT name FROM user ORDER BY name"),
        public_projects=_column(db, "SELECT name FROM project WHERE is_public ORDER BY name"),
        due_count=_count(db, "delivery WHERE state = 'waiting'"),
        skipping_schedule_count=_count(db, "schedule WHERE is_enabled AND decided_until > ?", mark.state_at),
        open_invitation_count=_count(db, f"agent_invitation WHERE {IS_OPEN}", mark.at),
        unseen_repositories=_column(db, _UNSEEN),
    )


def _column(db: sqlite3.Connection, sql: str, *parameters: object) -> list[str]:
    return [value for (value,) in db.execute(sql, parameters)]


def _count(db: sqlite3.Connection, rows: str, *parameters: object) -> int:
    """Count `rows`, which is the name of a table, optionally followed by a WHERE clause."""
    return int(db.execute(f"SELECT COUNT(*) FROM {rows}", parameters).fetchone()[0])


_UNSEEN: Final = f"""
SELECT name || {_IN_PROJECT.format("repository")} FROM repository WHERE is_restored ORDER BY project, name
"""
#: The runs that the restore at the time :at has cancelled. They have a `run_cancelling` event at exactly that time, and
#: cannot have finished before it.
_CANCELLED: Final = """
SELECT run.name || '#' || run.number, run.project FROM run CROSS JOIN event ON event.run_id = run.id
WHERE (run.finished_at IS NULL OR run.finished_at >= :at) AND event.kind = 'run_cancelling' AND event.at = :at
ORDER BY run.id
"""
#: The downstream runs that were skipped at a time and for a reason, after runs that had ended before that time.
_SKIPPED_DOWNSTREAM: Final = f"""
SELECT after_rule.definition || ' after ' || run.name || '#' || run.number || {_RUN_PROJECT}
FROM after_due JOIN after_rule ON after_rule.id = after_due.after_id JOIN run ON run.id = after_due.run_id
WHERE after_due.at = ?1 AND after_due.reason = ?2 AND run.finished_at < ?1 ORDER BY run.id, after_rule.id
"""
#: The agents with a valid credential, by name, or by id if the agent is not registered.
_ADMITTED: Final = """
SELECT DISTINCT COALESCE(agent.name, agent_credential.agent_id) FROM agent_credential
LEFT JOIN agent ON agent.id = agent_credential.agent_id WHERE revoked_at IS NULL ORDER BY 1
"""
