"""The versions of secrets that an approval is for: those that they had when it was asked."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Final

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey

# Not `version`: that also counts changes of the rule, and begins again after a removal.
_MARK: Final = "secret.name || ' ' || secret.value_index"
_OF_TASK: Final = """
secret.project = approval.project AND secret.name IN (SELECT value FROM json_each(approval.terms, '$.secrets'))
"""
_FIX: Final = f"""
UPDATE approval SET secret_versions = (
  SELECT json_group_array(mark) FROM (
    SELECT {_MARK} AS mark FROM secret WHERE {_OF_TASK} ORDER BY secret.name))
WHERE run_id = ? AND position = ?
"""
#: Name and setter of the secrets that have changed since a task's approval was asked, by run id and task name.
CHANGED: Final = f"""
SELECT secret.name, secret.owner FROM task
JOIN approval ON approval.run_id = task.run_id AND approval.position = COALESCE(task.leg_of, task.position)
JOIN secret ON {_OF_TASK}
WHERE task.run_id = ? AND task.name = ? AND approval.secret_versions IS NOT NULL
AND {_MARK} NOT IN (SELECT value FROM json_each(approval.secret_versions))
ORDER BY secret.name
"""


def fix(db: sqlite3.Connection, key: TaskKey) -> None:
    """Note the versions for an approval that was just asked."""
    if command_version(db) >= versions.GUARDED_CODE_SINCE:  # every master must store the same rows
        db.execute(_FIX, key.id)


def change_of(db: sqlite3.Connection, key: TaskKey) -> str:
    """What has changed since the approval was asked, in words; "" if nothing."""
    return change_in(db.execute(CHANGED, (key.run_id, key.name)).fetchall())


def change_in(rows: Iterable[Iterable[str]]) -> str:
    """The rows of `CHANGED` in words; "" if there are none."""
    changes = ", ".join(f"{setter} set the secret {secret!r}" for secret, setter in rows)
    return changes and f"{changes} after the approval was asked"
