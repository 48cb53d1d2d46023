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
from typing import Final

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
    wanted = {_definition_of(repository, one): one for one in command.schedules}
    if command_version(tx.db) >= versions.RESULTS_SINCE:  # before that version, a rename replaces the schedule
        _follow_renamed_files(tx, repository, wanted)
    known: dict[str, tuple[str, str]] = {}  # the (name, spec) of each stored schedule that stays, by its definition
    for definition, schedule_id, name, file, spec in tx.db.execute(_OF_REPOSITORY, (repository.id,)).fetchall():
        if definition in wanted or file in command.broken:  # a file that has errors keeps its schedules
            known[definition] = (name, spec)
        else:
            schedules.drop(tx, schedule_id)
    problems = []
    known_before = set(known.values())  # `_put` updates `known`, so the difference shows what was added or changed
    for one in wanted.values():
        try:
            _put(tx, repository, one, known, command)
        except PistageError as refusal:
            problems.append(f"{one.file}: a schedule is not set: {refusal.message}")
    if problems:
        # Add the first problem to the repository's history.
        heads.carry_out(tx, c.NoteRepository(repository_id=repository.id, cause="its schedules", reason=problems[0]))
    _store_commit(tx, repository, command.commit)
    if command.commit is not None and command_version(tx.db) >= versions.PUSHES_SINCE:
        changed_names = {name for name, _ in set(known.values()) - known_before}
        _note_causes(tx, repository, command.commit, changed_names)
    return {}


def delete_all(tx: Transaction, repository_id: str) -> None:
    """Delete the schedules of a repository that is being removed."""
    for _, schedule_id, *_ in tx.db.execute(_OF_REPOSITORY, (repository_id,)).fetchall():
        schedules.drop(tx, schedule_id)
    tx.db.execute(_DELETE_COMMIT, (repository_id,))


def _definition_of(repository: StoredRepository, one: c.FileSchedule) -> str:
    """Return the key that identifies a schedule declared in a repository's pipeline file.

    The key is stored in the schedule's `definition` column. Other schedules store the name of their submitted pipeline
    there. The key starts with a space, so that it cannot collide with a pipeline name.
    """
    return f" {codec.canonical_json([repository.id, one.file, one.key])}"


def _follow_renamed_files(tx: Transaction, repository: StoredRepository, wanted: dict[str, c.FileSchedule]) -> None:
    """Preserve schedules when their pipeline file is renamed from `.yaml` to `.yml`, or the reverse.

    Each schedule retains its history, and stays paused if it was paused.
    """
    ids = {definition: schedule_id for definition, schedule_id, *_ in tx.db.execute(_OF_REPOSITORY, (repository.id,))}
    for definition, one in wanted.items():
        for ending in ENDINGS:
            former = _definition_of(repository, replace(one, file=splitext(one.file)[0] + ending))
            is_new = definition not in ids
            has_former_vanished = former in ids and former not in wanted
            if is_new and has_former_vanished:
                tx.db.execute(_RENAME, (definition, one.file, ids[former]))


def _put(
    tx: Transaction,
    repository: StoredRepository,
    one: c.FileSchedule,
    known: dict[str, tuple[str, str]],
    command: c.FollowSchedules,
) -> None:
    """Create or update one schedule, and record its new name and spec in `known`."""
    definition = _definition_of(repository, one)
    if definition in known:
        name, spec = known[definition]
        # A one-time schedule is paused once it has run. Storing it again would resume it, so skip an unchanged one.
        if codec.from_json_or_none(Schedule, spec) == one.schedule:
            return
    elif len(known) >= limits.REPOSITORY_SCHEDULES_MAX:
        raise PistageError(Code.CONFLICT, f"a repository has at most {limits.REPOSITORY_SCHEDULES_MAX}")
    else:
        name = _free_name(tx, repository, one.name)
    new = c.NewSchedule(id=one.id, name=name, schedule=one.schedule)
    project = repository.project
    owner = repository.owner
    spec = codec.to_json(Schedule, one.schedule)
    source = "" if command.commit is None else command.commit.content_of(one.file).decode(errors="replace")
    put = c.PutSchedules(since=command.since, project=project, owner=owner, definition=definition, schedules=(new,))
    # The identity lets a schedule be recognized if it was removed and is added again, possibly under another name.
    identity = removed_schedules.identity_of(name, definition, spec, repository.id, source)
    schedules.put(tx, put, identity)
    tx.db.execute(_LINK_TO_FILE, (repository.id, one.file, repository.project, name))
    known[definition] = (name, spec)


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
    return next(one for one in names if tx.db.execute(_IS_TAKEN, (repository.project, one)).fetchone() is None)


def _store_commit(tx: Transaction, repository: StoredRepository, commit: StoredCommit | None) -> None:
    """Store the commit that the repository's schedules run, and each schedule's file. Without schedules, delete it."""
    files = {file for _, _, _, file, _ in tx.db.execute(_OF_REPOSITORY, (repository.id,))}
    if commit is None or not files:
        tx.db.execute(_DELETE_COMMIT, (repository.id,))
        return
    tx.db.execute(_PUT_COMMIT, (repository.id, codec.to_json(StoredCommit, commit)))
    for file in sorted(files):
        tx.db.execute(_SET_SOURCE, (commit.content_of(file).decode(errors="replace"), repository.id, file))
