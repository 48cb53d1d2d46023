"""Queries for the actions, triggers and scheduled files that were stored before the upgrade to 0.8.0."""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.machine import meta
from pistage.core.repositories.commits import Commit, StoredCommit
from pistage.master.state.database import Snapshot

#: SQL expression: the time of the upgrade. While a master is still older, that time lies ahead.
_UPGRADED_AT: Final = f"COALESCE((SELECT CAST(value AS INTEGER) FROM meta WHERE key = '{meta.RULES_AT}'), 1 << 62)"
_STORED_EARLIER: Final = f"""
SELECT 'action' AS kind, name, name AS id, MAX(at) AS at, 1 AS is_unchanged FROM action
WHERE project = ?1 GROUP BY name HAVING MAX(at) < {_UPGRADED_AT}
UNION ALL
SELECT 'webhook', name, id, at, at < {_UPGRADED_AT} FROM webhook WHERE project = ?1 AND created_at < {_UPGRADED_AT}
UNION ALL
SELECT 'after', definition, id, at, 1 FROM after_rule WHERE project = ?1 AND at < {_UPGRADED_AT}
UNION ALL
SELECT 'schedule', name, id, at, file IS NOT NULL OR at < {_UPGRADED_AT} FROM schedule
WHERE project = ?1 AND created_at < {_UPGRADED_AT}
"""
_TRIGGERS: Final = {
    "webhook": "SELECT source, action, spec FROM webhook WHERE id = ?",
    "after": "SELECT source, NULL AS action, spec FROM after_rule WHERE id = ?",
    "schedule": "SELECT source, action, spec, start_node FROM schedule WHERE id = ?",
}
_REFUSED_FILES: Final = f"""
SELECT value FROM json_each(?3) WHERE (
  SELECT json_array_length(plan, '$.errors') FROM run INDEXED BY run_by_commit
  WHERE project = ?1 AND git_commit = ?2 AND git_file = value AND created_at < {_UPGRADED_AT}
  ORDER BY run.id DESC LIMIT 1
)
"""


async def stored_earlier(snapshot: Snapshot, project: str) -> list[Row]:
    """Return the `kind`, `name`, `id` and `at` of a project's actions and triggers from before the upgrade.

    `is_unchanged` is false for a trigger that somebody has set, paused or resumed since then.
    """
    return await snapshot.rows(_STORED_EARLIER, (project,))


async def trigger(snapshot: Snapshot, kind: str, trigger_id: str) -> Row | None:
    """Return the `source`, `action` and `spec` of a trigger that `stored_earlier` has listed, or None if it is gone."""
    return await snapshot.row(_TRIGGERS[kind], (trigger_id,))


async def exempt_files_of(snapshot: Snapshot, project: str, stored: StoredCommit) -> tuple[str, ...]:
    """Return the files of a scheduled commit whose schedules keep running; see `StoredCommit.exempt_files`.

    An earlier release has not recorded them. Every file counts then, except those whose last run it has refused: an
    upgrade must not start a schedule that was failing because of a misspelled key.
    """
    if stored.exempt_files is not None:
        return stored.exempt_files
    files = sorted(stored.files)
    rows = await snapshot.rows(_REFUSED_FILES, (project, stored.git.commit, json.dumps(files)))
    refused = {file for (file,) in rows}
    return tuple(file for file in files if file not in refused)


async def still_exempt(snapshot: Snapshot, project: str, repository_id: str, commit: Commit | None) -> tuple[str, ...]:
    """Return the exempt files of a repository's scheduled commit that have the same content in `commit`."""
    row = await snapshot.row("SELECT spec FROM scheduled_commit WHERE repository_id = ?", (repository_id,))
    if row is None or commit is None:
        return ()
    stored: StoredCommit = codec.from_json(StoredCommit, row["spec"])
    exempt = await exempt_files_of(snapshot, project, stored)
    return tuple(file for file in exempt if commit.files.get(file) == stored.content_of(file))
