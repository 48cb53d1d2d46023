"""Gives a repository, schedule or `after` rule a new owner, on whose role it depends from then on."""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core.machine.access.owners import DependentKind
from pistage.core.machine.access.rows import known_by_column
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.triggers import schedules
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: For each kind of object: its table, and the column that holds the object's name.
_PLACES: Final = {
    DependentKind.REPOSITORY: ("repository", "name"),
    DependentKind.SCHEDULE: ("schedule", "name"),
    DependentKind.AFTER: ("after_rule", "definition"),
}
#: The kinds that `hand_over` accepts. They are safe to transfer, because the former owner knows no credential of them.
KINDS: Final = frozenset(_PLACES)
_REPOSITORY_OF_SCHEDULE: Final = """
SELECT repository.name FROM schedule JOIN repository ON repository.id = schedule.repository_id
WHERE schedule.project = ? AND schedule.name = ?
"""


def take_over(tx: Transaction, command: c.TakeOver) -> dict[str, object]:
    """Apply `TakeOver`. Raise PistageError `not_found`, or `conflict` for a schedule in a repository's file."""
    kind = DependentKind(command.owned_kind)
    if kind is DependentKind.SCHEDULE:
        _refuse_if_of_repository(tx, command.project, command.name)
    hand_over(tx, kind, command.project, command.name, command.owner, known_by=command.known_by)
    return {}


def hand_over(
    tx: Transaction, kind: DependentKind, project: str, name: str, owner: str, *, known_by: tuple[str, ...] = ()
) -> None:
    """Make `owner` the owner of an object of one of the `KINDS`, and resume the schedules that had stopped.

    `known_by` lists the other users who created the API token that `owner` used. They count as owners too.
    """
    table, name_column = _PLACES[kind]
    row = tx.db.execute(f"SELECT id FROM {table} WHERE project = ? AND {name_column} = ?", (project, name)).fetchone()
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no {table.replace('_', ' ')} {stable_repr(name[:100])}")
    (object_id,) = row
    if kind is DependentKind.REPOSITORY:
        schedules.hand_over(tx, object_id, owner)
    elif kind is DependentKind.SCHEDULE:
        schedules.hand_over_one(tx, object_id, owner)
    tx.db.execute(
        f"UPDATE {table} SET owner = ?, known_by = ? WHERE id = ?", (owner, known_by_column(known_by), object_id)
    )
    tx.subjects.append(Subject(kind.value, project, name))


def _refuse_if_of_repository(tx: Transaction, project: str, name: str) -> None:
    if row := tx.db.execute(_REPOSITORY_OF_SCHEDULE, (project, name)).fetchone():
        (repository,) = row
        message = f"the schedule {stable_repr(name)} belongs to the repository {stable_repr(repository)}"
        raise PistageError(Code.CONFLICT, message, hint="take over the repository instead")
