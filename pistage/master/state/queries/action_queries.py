"""Queries for registered actions, and for the stored pipeline files that refer to them."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core.definition import ActionText
from pistage.core.machine.unaccepted_actions import UNACCEPTED
from pistage.master.state.database import Snapshot

# With MAX(), SQLite takes the other columns from the row that has the maximum.
_NEWEST: Final = """
SELECT name, MAX(version) AS version, sha256, owner, at, allows_untrusted, is_accepted FROM action WHERE project = ?
GROUP BY name ORDER BY name
"""
_OPEN_NAMES: Final = "SELECT DISTINCT name FROM action WHERE project = ? AND allows_untrusted ORDER BY name"
# Parameters: project, name and version. A NULL version matches every row, so the latest is used.
_IS_ACCEPTED: Final = """
SELECT COALESCE((SELECT is_accepted FROM action WHERE project = ? AND name = ? AND version = COALESCE(?, version)
                 ORDER BY version DESC LIMIT 1), 0)
"""
_VERSIONS: Final = """
SELECT version, sha256, owner, at, is_accepted FROM action WHERE project = ? AND name = ?
ORDER BY version DESC LIMIT 500
"""
# All four parameters are the project. `definition` is the name of a trigger's pipeline.
_PIPELINES: Final = """
SELECT name FROM pipeline WHERE project = ? UNION SELECT name FROM action WHERE project = ?
UNION SELECT definition FROM schedule WHERE project = ? AND file IS NULL
UNION SELECT definition FROM after_rule WHERE project = ?
"""
# ?1 is the project, ?2 the action's name and ?3 the word. `source` is the text of a pipeline file, and `instr` tests
# whether it contains the word. Only the latest version of each action is searched.
_MENTIONS: Final = """
SELECT 'schedule' AS kind, name, action, source FROM schedule
WHERE project = ?1 AND (action = ?2 OR instr(source, ?3))
UNION ALL SELECT 'webhook', name, action, source FROM webhook
WHERE project = ?1 AND (action = ?2 OR instr(source, ?3))
UNION ALL SELECT 'after', definition, NULL, source FROM after_rule WHERE project = ?1 AND instr(source, ?3)
UNION ALL SELECT 'action', name, NULL, text FROM action WHERE project = ?1 AND instr(text, ?3)
AND version = (
  SELECT MAX(version) FROM action AS other WHERE other.project = action.project AND other.name = action.name)
ORDER BY kind, name
"""
# `is_present` is true if the matching version is the action's latest.
_WITH_TEXTS: Final = """
SELECT name, version = (
  SELECT MAX(version) FROM action AS other WHERE other.project = action.project AND other.name = action.name
) AS is_present
FROM action WHERE project = ? AND sha256 IN (SELECT value FROM json_each(?)) ORDER BY name, version
"""


async def newest_versions(snapshot: Snapshot, project: str) -> list[Row]:
    """Return the latest version of each registered action, without its text, ordered by name."""
    return await snapshot.rows(_NEWEST, (project,))


async def versions(snapshot: Snapshot, project: str, name: str) -> list[Row]:
    """Return the versions of an action without their text, newest first."""
    return await snapshot.rows(_VERSIONS, (project, name))


async def action(snapshot: Snapshot, project: str, name: str, version: int) -> ActionText | None:
    """Return one version of a registered action, or None if it does not exist."""
    sql = "SELECT text, sha256 FROM action WHERE project = ? AND name = ? AND version = ?"
    if (row := await snapshot.row(sql, (project, name, version))) is None:
        return None
    return ActionText(name=name, text=row["text"], version=version, sha256=row["sha256"], is_predefined=False)


async def newest_mark(snapshot: Snapshot, project: str, name: str) -> tuple[int, str] | None:
    """Return the number and SHA-256 of a registered action's latest version, or None."""
    sql = "SELECT version, sha256 FROM action WHERE project = ? AND name = ? ORDER BY version DESC LIMIT 1"
    row = await snapshot.row(sql, (project, name))
    return None if row is None else (row["version"], row["sha256"])


async def is_accepted(snapshot: Snapshot, project: str, name: str, version: int | None = None) -> bool:
    """Return whether a version of a registered action counts as reviewed. `version` defaults to the latest.

    A version counts as reviewed if an admin registered it, or accepted it later.
    """
    return bool(await snapshot.value(_IS_ACCEPTED, (project, name, version)))


async def unaccepted_in(snapshot: Snapshot, run_id: str) -> str | None:
    """Return the registered actions that a run uses although no admin has accepted them as reviewed.

    The result is JSON for `unaccepted_actions.influencing_actions` to parse, or None if there are no such actions. The
    run must exist.
    """
    [(found,)] = await snapshot.rows(f"SELECT {UNACCEPTED} FROM run WHERE id = ?", (run_id,))
    return None if found is None else str(found)


async def pipeline_names(snapshot: Snapshot, project: str) -> set[str]:
    """Return the names of all pipelines in a project that have run, are registered as actions, or have triggers."""
    return {name for (name,) in await snapshot.rows(_PIPELINES, (project,) * 4)}


async def mentions(snapshot: Snapshot, project: str, action: str | None, word: str) -> list[Row]:
    """Find the resources that may depend on a given action or name, such as a notification channel's name.

    The resources are schedules, webhooks, `after` rules and registered actions. A resource matches if it runs the
    action named `action`, or if its pipeline file contains the text `word`.
    """
    return await snapshot.rows(_MENTIONS, (project, action, word))


async def with_texts(snapshot: Snapshot, project: str, sha256s: Sequence[str]) -> dict[str, bool]:
    """Find a project's registered actions by the SHA-256 hashes of their source text.

    An action matches if any of its versions has one of the hashes in `sha256s`. The result maps each matching action's
    name to whether its latest version matches.
    """
    rows = await snapshot.rows(_WITH_TEXTS, (project, json.dumps(sha256s)))
    # If several versions of an action match, the newest of them comes last and overwrites the others.
    return {row["name"]: bool(row["is_present"]) for row in rows}


def names(db: sqlite3.Connection, project: str, count: int) -> list[str]:
    """Return the names of the first `count` registered actions, in alphabetical order."""
    sql = "SELECT DISTINCT name FROM action WHERE project = ? ORDER BY name LIMIT ?"
    return [name for (name,) in db.execute(sql, (project, count))]


def open_names(db: sqlite3.Connection, project: str) -> list[str]:
    """Return the names of the registered actions that untrusted runs may use."""
    return [name for (name,) in db.execute(_OPEN_NAMES, (project,))]


async def load_open_names(snapshot: Snapshot, project: str) -> set[str]:
    """Like `open_names`, from a snapshot."""
    return {row["name"] for row in await snapshot.rows(_OPEN_NAMES, (project,))}


def newest(db: sqlite3.Connection, project: str, name: str) -> ActionText | None:
    """Return the latest version of a registered action, or None."""
    row = db.execute(
        "SELECT name, text, version, sha256, is_accepted FROM action WHERE project = ? AND name = ? "
        "ORDER BY version DESC LIMIT 1",
        (project, name),
    ).fetchone()
    if row is None:
        return None
    stored_name, text, version, sha256, accepted = row
    return ActionText(name=stored_name, text=text, version=version, sha256=sha256, is_accepted=bool(accepted))
