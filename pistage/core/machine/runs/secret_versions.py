"""Ties an approval to the values that its task's secrets had when the approval was requested."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Final

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey
from pistage.core.machine.secret_values import values_for_task

# SQL expression: a string that changes whenever a secret gets a new value.
# Do not use `version`: it also counts changes to the rule, and restarts after the secret is deleted.
_MARK: Final = "secret.name || ' ' || secret.value_index"
# SQL join: each secret name in an approval's terms (`asked.value`), with the row of `secret` that its task would get.
_OF_TASK: Final = values_for_task(
    "approval.project", "approval.terms, '$.secrets'", "approval.run_id", "approval.position"
)
# Stores the marks of a task's secrets in its approval, as a JSON list.
_FIX: Final = f"""
UPDATE approval SET secret_versions = (
  SELECT json_group_array(mark) FROM (
    SELECT {_MARK} AS mark FROM {_OF_TASK} ORDER BY secret.name))
WHERE run_id = ? AND position = ?
"""
#: Selects the secrets that changed after a task's approval was requested, and who set them, given a run id and task
#: name.
CHANGED: Final = f"""
SELECT asked.value, secret.owner FROM task
JOIN approval ON approval.run_id = task.run_id AND approval.position = COALESCE(task.leg_of, task.position)
CROSS JOIN {_OF_TASK}
WHERE task.run_id = ? AND task.name = ? AND approval.secret_versions IS NOT NULL
AND {_MARK} NOT IN (SELECT value FROM json_each(approval.secret_versions))
ORDER BY secret.name
"""


def record_secret_versions(db: sqlite3.Connection, key: TaskKey) -> None:
    """Record the current versions of a task's secrets, for an approval that was just requested."""
    if command_version(db) >= versions.GUARDED_CODE_SINCE:  # every master must store the same rows
        db.execute(_FIX, key.id)


def change_of(db: sqlite3.Connection, key: TaskKey) -> str:
    """Describe the secrets that have changed since a task's approval was requested, or return "" if none have."""
    return change_in(db.execute(CHANGED, (key.run_id, key.name)).fetchall())


def change_in(rows: Iterable[Iterable[str]]) -> str:
    """Build a message that lists who changed which secrets after a task's approval was requested.

    `rows` are the (secret, user) pairs of the `CHANGED` query. Return "" if there are none.
    """
    changes = ", ".join(f"{setter} set the secret {secret!r}" for secret, setter in rows)
    return f"{changes} after the approval was asked" if changes else ""
