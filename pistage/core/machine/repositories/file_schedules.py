"""Synchronizes a repository's schedules with the pipeline files on its default branch, and stores the commit to run.

These columns of the table `schedule` matter here:

- `definition` is the key that matches the row to its declaration in a file. See `_definition_of`.
- `name` is what users see. It is unique in the project.
- `spec` is the `Schedule` as JSON, and `source` is the text of its pipeline file.
- `causes` is a `Causes` as JSON: the accounts whose pushes added or last changed the schedule.
"""

from __future__ import annotations

from itertools import count
from posixpath import splitext
from typing import Final, NamedTuple

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.cron.schedules import Schedule
from pistage.core.machine import push_attribution
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories import heads
from pistage.core.machine.repositories.rows import StoredRepository, repository_with_id
from pistage.core.machine.schedule_history import removed_schedules
from pistage.core.machine.triggers import schedules
from pistage.core.repositories.commits import ENDINGS, StoredCommit
from pistage.core.repositories.pushes import Causes
from pistage.errors import Code, PistageError
from pistage.value import replace

_OF_REPOSITORY: Final = "SELECT definition, id, name, file, spec FROM schedule WHERE repository_id = ? ORDER BY id"
_IS_TAKEN: Final = "SELECT 1 FROM schedule WHERE project = ? AND name = ?"
_LINK_TO_FILE: Final = "UPDATE schedule SET repository_id = ?, file = ? WHERE project = ? AND name = ?"
_CAUSES: Final = "SELECT id, name, causes FROM schedule WHERE repository_id = ? ORDER BY id"
_RENAME: Final = "UPDATE schedule SET definition = ?, file = ? WHERE id = ?"
_SET_SOURCE: Final = "UPDATE schedule SET source = ? WHERE repository_id = ? AND file = ?"
_PUT_COMMIT: Final = "INSERT OR REPLACE INTO scheduled_commit (repository_id, spec) VALUES (?, ?)"
_DELETE_COMMIT: Final = "DELETE FROM scheduled_commit WHERE repository_id = ?"


def follow(tx: Transaction, command: c.FollowSchedules) -> dict[str, object]:
    """Create, update and delete a repository's schedules so that they match its pipeline files.

    If a schedule cannot be stored, for example because of a limit, the reason is recorded in the repository's history.
    Scheduled times before `command.since` get no run. The command has no result, so this returns `{}`.
    """
    repository = repository_with_id(tx, command.repository_id)
    wanted = {_definition_of(repository, declared): declared for declared in command.schedules}
    if command_version(tx.db) >= versions.RESULTS_SINCE:  # before that version, a rename replaces the schedule
        _follow_renamed_files(tx, repository, wanted)
    stored = _drop_undeclared(tx, repository, wanted, command)
    changed_names = set()
    problems = []
    for definition, declared in wanted.items():
        before = stored.get(definition)
        try:
            after = _put(tx, repository, declared, command, before=before, stored_count=len(stored))
        except PistageError as refusal:
            problems.append(f"{declared.file}: a schedule is not set: {refusal.message}")
            continue
        stored[definition] = after
        if after != before:
            changed_names.add(after.name)
    if problems:
        # Add the first problem to the repository's history.
        heads.carry_out(tx, c.NoteRepository(repository_id=repository.id, cause="its schedules", reason=problems[0]))
    _store_commit(tx, repository, command.commit)
    if command.commit is not None and command_version(tx.db) >= versions.PUSHES_SINCE:
        _note_causes(tx, repository, command.commit, changed_names)
    return {}


def delete_all(tx: Transaction, repository_id: str) -> None:
    """Delete the schedules of a repository that is being removed."""
    for _, schedule_id, *_ in tx.db.execute(_OF_REPOSITORY, (repository_id,)).fetchall():
        schedules.drop(tx, schedule_id)
    tx.db.execute(_DELETE_COMMIT, (repository_id,))


def _definition_of(repository: StoredRepository, declared: c.FileSchedule) -> str:
    """Return the key that identifies a schedule declared in a repository's pipeline file.

    The key is stored in the schedule's `definition` column. Other schedules store the name of their submitted pipeline
    there. The key starts with a space, so that it cannot collide with a pipeline name.
    """
    return f" {codec.canonical_json([repository.id, declared.file, declared.key])}"


def _follow_renamed_files(tx: Transaction, repository: StoredRepository, wanted: dict[str, c.FileSchedule]) -> None:
    """Preserve schedules when their pipeline file is renamed from `.yaml` to `.yml`, or the reverse.

    Each schedule retains its history, and stays paused if it was paused.
    """
    ids = {definition: schedule_id for definition, schedule_id, *_ in tx.db.execute(_OF_REPOSITORY, (repository.id,))}
    for definition, declared in wanted.items():
        for ending in ENDINGS:
            former = _definition_of(repository, replace(declared, file=splitext(declared.file)[0] + ending))
            is_new = definition not in ids
            has_former_vanished = former in ids and former not in wanted
            if is_new and has_former_vanished:
                tx.db.execute(_RENAME, (definition, declared.file, ids[former]))


class _StoredSchedule(NamedTuple):
    name: str
    spec: str


def _drop_undeclared(
    tx: Transaction, repository: StoredRepository, wanted: dict[str, c.FileSchedule], command: c.FollowSchedules
) -> dict[str, _StoredSchedule]:
    """Delete the schedules that the files no longer declare, and return the others by their definition."""
    remaining = {}
    for definition, schedule_id, name, file, spec in tx.db.execute(_OF_REPOSITORY, (repository.id,)).fetchall():
        if definition in wanted or file in command.broken:  # a file that has errors keeps its schedules
            remaining[definition] = _StoredSchedule(name, spec)
        else:
            schedules.drop(tx, schedule_id)
    return remaining


def _put(
    tx: Transaction,
    repository: StoredRepository,
    declared: c.FileSchedule,
    command: c.FollowSchedules,
    *,
    before: _StoredSchedule | None,
    stored_count: int,
) -> _StoredSchedule:
    """Create a schedule, or update it if it was stored `before`. Return it as it is stored now."""
    definition = _definition_of(repository, declared)
    if before is None:
        if stored_count >= limits.REPOSITORY_SCHEDULES_MAX:
            raise PistageError(Code.CONFLICT, f"a repository has at most {limits.REPOSITORY_SCHEDULES_MAX}")
        name = _free_name(tx, repository, declared.name)
    elif codec.from_json_or_none(Schedule, before.spec) == declared.schedule:
        # A one-time schedule is paused once it has run. Storing it again would resume it, so skip an unchanged one.
        return before
    else:
        name = before.name
    new = c.NewSchedule(id=declared.id, name=name, schedule=declared.schedule)
    project = repository.project
    owner = repository.owner
    spec = codec.to_json(Schedule, declared.schedule)
    source = "" if command.commit is None else command.commit.content_of(declared.file).decode(errors="replace")
    put = c.PutSchedules(since=command.since, project=project, owner=owner, definition=definition, schedules=(new,))
    # The identity lets a schedule be recognized if it was removed and is added again, possibly under another name.
    identity = removed_schedules.identity_of(name, definition, spec, repository.id, source)
    schedules.put(tx, put, identity)
    tx.db.execute(_LINK_TO_FILE, (repository.id, declared.file, repository.project, name))
    return _StoredSchedule(name, spec)


def _note_causes(tx: Transaction, repository: StoredRepository, commit: StoredCommit, changed: set[str]) -> None:
    """Record the accounts that pushed `commit` as responsible for the schedules that the commit added or changed.

    `changed` holds the names of these schedules. The provider may report a push only after Pistage has seen its commit.
    So for the other schedules, `trace_causes` adds the accounts of the pushes that have been reported since.
    """
    of_commit = push_attribution.of_commit(tx.db, repository.id, commit.git.ref, commit.git.commit, tx.at)
    for schedule_id, name, text in tx.db.execute(_CAUSES, (repository.id,)).fetchall():
        if name in changed:
            causes = of_commit
        elif text is not None:
            causes = push_attribution.trace_causes(tx.db, codec.from_json(Causes, text))
        else:
            continue
        # `at` is when the commit arrived. It is 0 if that is unknown, as for a commit that was already there when the
        # repository was added to Pistage. No accounts are recorded then.
        is_arrival_known = causes.at != 0
        stored = codec.to_json(Causes, causes) if is_arrival_known else None
        tx.db.execute("UPDATE schedule SET causes = ? WHERE id = ?", (stored, schedule_id))


def _free_name(tx: Transaction, repository: StoredRepository, name: str) -> str:
    """Return the name, with a numeric suffix if another schedule already uses it."""
    names = (name if number == 1 else f"{name} ({number})" for number in count(1))
    return next(option for option in names if tx.db.execute(_IS_TAKEN, (repository.project, option)).fetchone() is None)


def _store_commit(tx: Transaction, repository: StoredRepository, commit: StoredCommit | None) -> None:
    """Store the commit that the repository's schedules run, and each schedule's file. Without schedules, delete it."""
    files = {file for _, _, _, file, _ in tx.db.execute(_OF_REPOSITORY, (repository.id,))}
    if commit is None or not files:
        tx.db.execute(_DELETE_COMMIT, (repository.id,))
        return
    tx.db.execute(_PUT_COMMIT, (repository.id, codec.to_json(StoredCommit, commit)))
    for file in sorted(files):
        tx.db.execute(_SET_SOURCE, (commit.content_of(file).decode(errors="replace"), repository.id, file))
