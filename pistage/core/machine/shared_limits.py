"""Enforces cluster-wide limits on stored objects, and each project's share of those limits."""

from __future__ import annotations

from typing import Final

from pistage.core.access import DEFAULT_PROJECT
from pistage.core.machine.masters import has_allow_list
from pistage.core.machine.outcome import Transaction
from pistage.core.shares import share_of
from pistage.errors import Code, PistageError
from pistage.value import Frozen

_OTHER_PROJECT: Final = "SELECT 1 FROM project WHERE name != ? LIMIT 1"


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

        A cluster's only project may use the entire limit.
        """
        counts = f"SELECT COUNT(*), COUNT(*) FILTER (WHERE project = ?) FROM {self.rows}"
        total, own = tx.db.execute(counts, (project,)).fetchone()
        hint = f"remove some with pistage {self.verb} rm"
        if total + more > most:
            raise PistageError(
                Code.CONFLICT, f"there are {total} {self.things}; a cluster has at most {most}", hint=hint
            )
        is_alone = (
            project == DEFAULT_PROJECT and own == total and not tx.db.execute(_OTHER_PROJECT, (project,)).fetchone()
        )
        share = share_of(most, of_others=total - own)
        if more > 0 and own + more > share and not is_alone and has_allow_list(tx.db):
            message = f"project {project} has {own} {self.things}; its share of the cluster's {most} is {share}"
            raise PistageError(Code.CONFLICT, message, hint=hint)
