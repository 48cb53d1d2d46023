"""Enforces cluster-wide limits on stored objects, and each project's share of those limits."""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.commands import versions
from pistage.core.machine.masters import command_version, has_allow_list
from pistage.core.machine.outcome import Transaction
from pistage.core.shares import share_of
from pistage.errors import Code, PistageError
from pistage.value import Frozen

_OTHER_PROJECT: Final = "SELECT 1 FROM project WHERE name != ? LIMIT 1"
# ?1 is a project's name. A row is selected if all of these hold:
# - The project has a row in `project`. A project from the masters' configuration has none, so it never counts as the
#   only project: the configuration may have more projects, which the database cannot see.
# - There is no other project besides `default`.
# - No other project has had a run, which would have left a row in `pipeline`.
_IS_ONLY_ADDED: Final = f"""
SELECT 1 FROM project WHERE name = ?1 AND NOT EXISTS (SELECT 1 FROM project WHERE name NOT IN (?1, '{DEFAULT_PROJECT}'))
AND NOT EXISTS (SELECT 1 FROM pipeline WHERE project != ?1)
"""


class SharedLimit(Frozen):
    """A cluster-wide limit, shared among all projects, on the number of stored objects of one kind, such as webhooks.

    `rows` is the SQL after FROM that selects these objects. Error messages use `things`, their plural noun, and `verb`,
    the CLI command that manages them.
    """

    rows: str
    things: str
    verb: str

    def refuse_unless_room(self, tx: Transaction, project: str, *, most: int, more: int = 1) -> None:
        """Raise PistageError `conflict` unless the project may add `more` objects.

        `most` is the cluster-wide limit. If the project is the only one, it may use all of that.
        """
        counts = f"SELECT COUNT(*), COUNT(*) FILTER (WHERE project = ?) FROM {self.rows}"
        total, own = tx.db.execute(counts, (project,)).fetchone()
        hint = f"remove some with pistage {self.verb} rm"
        if total + more > most:
            raise PistageError(
                Code.CONFLICT, f"there are {total} {self.things}; a cluster has at most {most}", hint=hint
            )
        is_lone = own == total and _is_lone(tx, project)
        share = share_of(most, of_others=total - own, is_lone=is_lone)
        # Older masters enforce no shares. `has_allow_list` tests for the command version that introduced them.
        if more > 0 and own + more > share and has_allow_list(tx.db):
            message = f"project {project} has {own} {self.things}; its share of the cluster's {most} is {share}"
            raise PistageError(Code.CONFLICT, message, hint=hint)


def has_had_run(db: sqlite3.Connection, project: str) -> bool:
    """Return whether a project has ever had a run, even one that was deleted."""
    return db.execute("SELECT 1 FROM pipeline WHERE project = ? LIMIT 1", (project,)).fetchone() is not None


def _is_lone(tx: Transaction, project: str) -> bool:
    """Return whether a project is the only one. `default` always exists, so it counts only once it has had a run."""
    if project == DEFAULT_PROJECT:
        return tx.db.execute(_OTHER_PROJECT, (project,)).fetchone() is None
    # Earlier command versions treat only `default` as lone, and every master must decide alike.
    may_be_lone = command_version(tx.db) >= versions.ENVIRONMENT_RULES_SINCE
    return may_be_lone and tx.db.execute(_IS_ONLY_ADDED, (project,)).fetchone() is not None
