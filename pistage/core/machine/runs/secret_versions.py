"""Ties an approval to the values that its task's secrets had when the approval was requested.

If somebody sets one of these secrets while the approval waits, approving has no effect and the approval is requested
again. A change is detected by comparing "marks". A mark, such as "deploy-key 4711", is the name of a secret's row and
the Raft log index at which its value was set. The column `approval.secret_versions` holds a JSON list of marks.

A task is identified by its run and its `position`, which is its number within that run.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Final

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey
from pistage.core.machine.secret_values import values_for_task
from pistage.core.values.stable_unicode import stable_repr

# SQL expression: the mark of a `secret` row. The column `secret.version` would not do: it also counts changes to the
# secret's access rule, and restarts after the secret is deleted.
_MARK: Final = "secret.name || ' ' || secret.value_index"
# SQL join with one row for each secret of an approval's task. It provides two tables:
#
# - `asked`, whose column `value` is the name that the task asks for.
# - `secret`, the row that the task would get. One name can have different values for environments and repositories.
_OF_TASK: Final = values_for_task(
    project="approval.project",
    names="approval.terms, '$.secrets'",  # the arguments of `json_each`: a JSON column, and the path of its list
    run_id="approval.run_id",
    position="approval.position",
)
# Stores ("fixes") the current marks of a task's secrets in its approval. The parameters are the task's run id and
# position, which is the pair `TaskKey.id`.
_FIX: Final = f"""
UPDATE approval SET secret_versions = (
  SELECT json_group_array(mark) FROM (
    SELECT {_MARK} AS mark FROM {_OF_TASK} ORDER BY secret.name))
WHERE run_id = ? AND position = ?
"""
#: Selects the secrets that changed after a task's approval was requested, each with the user who set it (`owner`). The
#: parameters are the run id and the task's name.
#:
#: - The first join finds the task's approval. A matrix job uses that of its matrix task, whose position is `leg_of`.
#: - The second join adds the task's secrets.
#: - The WHERE clause skips an approval without recorded marks, and keeps the secrets whose mark is not a recorded one.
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
    changes = ", ".join(f"{setter} set the secret {stable_repr(secret)}" for secret, setter in rows)
    return f"{changes} after the approval was asked" if changes else ""
