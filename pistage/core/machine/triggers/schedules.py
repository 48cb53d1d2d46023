"""Stores cron schedules, and makes sure that each of their occurrences ("fires") is processed exactly once.

The leader decides about each occurrence, and sends its decision as a `Fire`. The module `fires` carries it out. Two
columns of `schedule` reject a decision that is repeated or out of date:

- `decided_until` is the time up to which occurrences have been processed. It never moves back. A decision applies only
  if its `after` is exactly this time.
- `fence` is the log index of the schedule's last change. A decision applies only if it has the same `fence`.

For example, an hourly schedule that is processed up to 09:00 next gets a decision with `after` 09:00 and the scheduled
time (`nominal`) 10:00. Applying it creates the run and moves `decided_until` to 10:00.

A new or resumed schedule starts at `command.since`, a time on the leader's clock. Appending a schedule's id to
`tx.schedules` tells the leader to read that schedule again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from typing import Final, NamedTuple, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.cron.schedules import Overlap, Schedule
from pistage.core.machine import notices
from pistage.core.machine.access.owners import DependentKind
from pistage.core.machine.access.rows import known_by_column
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.submissions import draft_of
from pistage.core.machine.schedule_history import backfill_rows, removed_schedules, schedule_results
from pistage.core.machine.shared_limits import SharedLimit
from pistage.core.machine.triggers import backfills, fires, owners
from pistage.core.machine.triggers.fires import FireDraft, FiringSchedule
from pistage.core.plans.plan import Concurrency, Overflow
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError
from pistage.value import Frozen

_OVERFLOW: Final = {
    Overlap.SKIP: Overflow.REFUSE,
    Overlap.QUEUE: Overflow.QUEUE,
    Overlap.CANCEL_OLD: Overflow.CANCEL_OLD,
}

PAUSED_BY_HAND: Final = "somebody paused it"
#: `_CHANGE` and `_ENABLE` only ever raise `decided_until`, so this value leaves it as it is.
_KEEP_DECIDED_UNTIL: Final = 0


class _Stored(NamedTuple):
    """The columns that `put` compares with a new version of a schedule: a row of `_OF_DEFINITION`, without the name."""

    id: str
    is_enabled: int
    paused_reason: str
    owner: str
    known_by: str | None  # as JSON, the users who created the token with which `owner` stored the schedule
    spec: str  # the `Schedule` as JSON
    action: str | None  # the registered action to run, if the schedule stores no pipeline source
    start_node: str | None  # the task to start at, as with `--from`
    sha256: str  # of the pipeline's source


class _FiringRow(Frozen, kw_only=False):
    """The columns of a stored schedule that are needed to process its occurrences: a row of `_FOR_FIRING`."""

    id: str
    project: str
    name: str
    owner: str
    fence: int
    is_enabled: int
    decided_until: int
    spec: str
    source: str


_OF_DEFINITION = """
SELECT name, id, is_enabled, paused_reason, owner, known_by, spec, action, start_node, sha256 FROM schedule
WHERE project = ? AND definition = ?
"""
_INSERT = """
INSERT INTO schedule (id, project, name, definition, owner, fence, is_enabled, paused_reason, decided_until,
                      created_at, at, spec, action, start_node, sha256, source, known_by)
VALUES (?, ?, ?, ?, ?, ?, ?, '', ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_CHANGE = """
UPDATE schedule
SET owner = ?, fence = ?, is_enabled = ?, paused_reason = ?, decided_until = MAX(decided_until, ?), at = ?, spec = ?,
    action = ?, start_node = ?, sha256 = ?, source = ?, known_by = ?
WHERE id = ?
"""
_ENABLE = """
UPDATE schedule
SET fence = ?, is_enabled = ?, paused_reason = ?, decided_until = MAX(decided_until, ?), at = ? WHERE id = ?
"""
_OF_REPOSITORY = "SELECT id FROM schedule WHERE repository_id = ? ORDER BY id"
_DECLARING_FILE = """
SELECT schedule.file, repository.name FROM schedule JOIN repository ON repository.id = schedule.repository_id
WHERE schedule.project = ? AND schedule.name = ?
"""
_DELETE = "DELETE FROM schedule WHERE id = ?"
_FOR_FIRING = """
SELECT id, project, name, owner, fence, is_enabled, decided_until, spec, source FROM schedule WHERE id = ?
"""
_LIMIT: Final = SharedLimit(rows="schedule", things="schedules", verb="cron")


def carry_out(tx: Transaction, command: c.ScheduleCommand) -> dict[str, object]:
    """Apply a command for schedules or backfills."""
    match command:
        case c.PutSchedules():
            return put(tx, command)
        case c.DeleteSchedule():
            return delete(tx, command)
        case c.EnableSchedule():
            return enable(tx, command)
        case c.FireSchedules():
            return fire(tx, command)
        case c.StartBackfill():
            return backfills.start(tx, command)
        case c.CancelBackfill():
            return backfills.cancel(tx, command)
        case _:
            assert_never(command)


def put(
    tx: Transaction, command: c.PutSchedules, identity: removed_schedules.ScheduleIdentity | None = None
) -> dict[str, object]:
    """Replace all schedules of a pipeline with those in the command.

    Unchanged schedules continue, and a schedule that a user paused stays paused. For a repository, the command holds
    just one schedule; pass its `identity`, so that a renamed schedule retains its history.
    """
    rows = tx.db.execute(_OF_DEFINITION, (command.project, command.definition))
    stored_by_name = {name: _Stored(*columns) for name, *columns in rows}
    _check_count_and_names(tx, command, stored_by_name.keys())
    sha256 = hashlib.sha256(command.source.encode()).hexdigest()
    names = [new.name for new in command.schedules]
    for name, stored in stored_by_name.items():
        if name not in names:
            drop(tx, stored.id)
    for new in command.schedules:
        if new.name in stored_by_name:
            _update(tx, command, new, stored_by_name[new.name], sha256)
        else:
            _insert(tx, command, new, identity, sha256)
    return {"names": names}


def delete(tx: Transaction, command: c.DeleteSchedule) -> dict[str, object]:
    """Delete a schedule, unless it is declared in a repository's pipeline file."""
    hint = "remove it from that file on the default branch, or use pistage schedule pause"
    _refuse_if_of_repository(tx, command.project, command.name, hint)
    drop(tx, _id_of(tx, command.project, command.name))
    return {}


def drop(tx: Transaction, schedule_id: str) -> None:
    """Delete a schedule by id, even if it is declared in a repository's pipeline file."""
    notices.forget_schedule(tx, schedule_id)
    can_all_masters_keep_history = backfill_rows.has_intervals(tx.db)
    if can_all_masters_keep_history:
        backfill_rows.stop(tx, schedule_id, "its schedule was renamed or removed")
        removed_schedules.keep(tx, schedule_id)  # a later schedule may take over its history
    else:
        removed_schedules.delete_history(tx, schedule_id)
    tx.db.execute(_DELETE, (schedule_id,))
    tx.schedules.append(schedule_id)


def hand_over(tx: Transaction, repository_id: str, owner: str) -> None:
    """Transfer a repository's schedules to a new owner, and resume those that stopped because their owner lost the
    required role.
    """
    for (schedule_id,) in tx.db.execute(_OF_REPOSITORY, (repository_id,)).fetchall():
        hand_over_one(tx, schedule_id, owner)


def hand_over_one(tx: Transaction, schedule_id: str, owner: str) -> None:
    """Transfer a schedule to a new owner, and resume it if it stopped because its owner lost the required role."""
    sql = "UPDATE schedule SET owner = ?, known_by = NULL WHERE id = ? RETURNING paused_reason"
    ((reason,),) = tx.db.execute(sql, (owner, schedule_id)).fetchall()
    is_paused_because_of_owner = reason not in {"", PAUSED_BY_HAND, fires.PAUSED_AFTER_ONE_RUN}
    if is_paused_because_of_owner:
        _resume(tx, schedule_id, since=tx.at)
        tx.schedules.append(schedule_id)


def enable(tx: Transaction, command: c.EnableSchedule) -> dict[str, object]:
    """Pause or resume a schedule."""
    schedule_id = _id_of(tx, command.project, command.name)
    was = tx.db.execute("SELECT is_enabled, paused_reason FROM schedule WHERE id = ?", (schedule_id,)).fetchone()
    reason = "" if command.is_enabled else PAUSED_BY_HAND
    if was != (int(command.is_enabled), reason):
        # Occurrences during the pause are skipped, and processed occurrences are never reopened.
        until = command.since if command.is_enabled else _KEEP_DECIDED_UNTIL
        tx.db.execute(_ENABLE, (tx.index, int(command.is_enabled), reason, until, tx.at, schedule_id))
        tx.schedules.append(schedule_id)
    return {}


def fire(tx: Transaction, command: c.FireSchedules) -> dict[str, object]:
    """Create the runs of schedules whose time has come, following the leader's decisions in the command.

    In the result, `verdicts` has one string for each decision: "" if the decision was applied, or else the reason for
    rejecting it.
    """
    drafts = [FireDraft(draft_of(tx, entry.plan), entry.source) for entry in command.plans]
    verdicts = []
    for decision in command.fires:
        planned = None if decision.plan is None else drafts[decision.plan]
        verdicts.append(_apply_if_current(tx, decision, planned))
        tx.schedules.append(decision.schedule_id)
    return {"verdicts": verdicts}


def own_group(name: str, overlap: Overlap) -> Concurrency:
    """Return the concurrency group that a schedule's runs use if the pipeline file defines none."""
    return Concurrency(group=f"schedule {name}", limit=1, overflow=_OVERFLOW[overlap])


# --- storing ---


def _check_count_and_names(tx: Transaction, command: c.PutSchedules, stored_names: Collection[str]) -> None:
    """Reject schedules that exceed the limit, repeat a name, or take the name of another pipeline's schedule."""
    names = {new.name for new in command.schedules}
    _LIMIT.refuse_unless_room(tx, command.project, most=limits.SCHEDULES_MAX, more=len(names) - len(stored_names))
    if len(names) < len(command.schedules):
        raise PistageError(Code.INVALID, "two of these schedules have one name", hint="give each a name of its own")
    for new in command.schedules:
        row = _find_by_name(tx, command.project, new.name)
        if row is None:
            continue
        _, definition = row
        if definition != command.definition:
            _refuse_if_of_repository(tx, command.project, new.name, "give this one another name")
            raise PistageError(
                Code.CONFLICT,
                f"there is a schedule {stable_repr(new.name)} already, of {stable_repr(definition)}",
                hint="give this one another name, or remove that one",
            )


def _insert(
    tx: Transaction,
    command: c.PutSchedules,
    new: c.NewSchedule,
    identity: removed_schedules.ScheduleIdentity | None,
    sha256: str,
) -> None:
    """Store a new schedule. If it matches a removed schedule, it takes over that one's id and history."""
    spec = codec.to_json(Schedule, new.schedule)
    if identity is None:
        identity = removed_schedules.identity_of(new.name, command.definition, spec, repository_id=None, source="")
    former_id = removed_schedules.find(tx, command.project, identity)
    schedule_id = former_id or new.id
    tx.db.execute(
        _INSERT,
        (
            schedule_id,
            command.project,
            new.name,
            command.definition,
            command.owner,
            tx.index,  # fence
            int(new.schedule.is_enabled),
            command.since,  # decided_until
            tx.at,  # created_at
            tx.at,
            spec,
            command.action,
            command.start_node,
            sha256,
            command.source,
            known_by_column(command.known_by),
        ),
    )
    if former_id:
        # `revive` copies the removed schedule's progress. After a rename, it also returns why that one was paused.
        former_paused_reason = removed_schedules.revive(tx, former_id)
        if former_paused_reason == PAUSED_BY_HAND:
            _pause(tx, former_id, PAUSED_BY_HAND)
    tx.schedules.append(schedule_id)


def _update(tx: Transaction, command: c.PutSchedules, new: c.NewSchedule, stored: _Stored, sha256: str) -> None:
    """Replace the `stored` schedule with `new`, which has the same name. Do nothing if nothing has changed."""
    spec = codec.to_json(Schedule, new.schedule)
    known_by = known_by_column(command.known_by)
    is_paused_by_hand = stored.paused_reason == PAUSED_BY_HAND
    is_enabled = 0 if is_paused_by_hand else int(new.schedule.is_enabled)
    # Compared by value, since other versions of Pistage may write the same schedule differently.
    has_same_settings = codec.from_json_or_none(Schedule, stored.spec) == new.schedule
    has_same_pipeline = (stored.action, stored.start_node, stored.sha256) == (
        command.action,
        command.start_node,
        sha256,
    )
    # Whoever stores a schedule becomes its owner. All callers without a user account count as the same owner.
    is_taken_over = owners.is_takeover(tx, stored.owner, command.owner) or stored.known_by != known_by
    has_same_times = _times_of(stored.spec) == _times_of(spec)
    if not has_same_times:
        backfill_rows.stop(tx, stored.id, "the cron expression or the time zone of its schedule was changed")
        can_all_masters_store_change_time = backfill_rows.has_intervals(tx.db)
        if can_all_masters_store_change_time:
            tx.db.execute("UPDATE schedule SET retimed_at = ? WHERE id = ?", (command.since, stored.id))
    if has_same_settings and has_same_pipeline and not is_taken_over and stored.is_enabled == is_enabled:
        return
    # Occurrences that are already due still run, unless the schedule was paused or its times have changed.
    keeps_due_occurrences = stored.is_enabled and has_same_times
    decided_until = _KEEP_DECIDED_UNTIL if keeps_due_occurrences else command.since
    paused_reason = PAUSED_BY_HAND if is_paused_by_hand else ""
    tx.db.execute(
        _CHANGE,
        (
            command.owner,
            tx.index,  # fence
            is_enabled,
            paused_reason,
            decided_until,
            tx.at,
            spec,
            command.action,
            command.start_node,
            sha256,
            command.source,
            known_by,
            stored.id,
        ),
    )
    tx.schedules.append(stored.id)


def _times_of(spec: str) -> tuple[str, str] | None:
    """Return a schedule's cron expression and time zone, or None if it is corrupt and so must be replaced."""
    schedule: Schedule | None = codec.from_json_or_none(Schedule, spec)
    return None if schedule is None else (schedule.cron, schedule.timezone)


# --- firing ---


def _apply_if_current(tx: Transaction, decision: c.Fire, planned: FireDraft | None) -> str:
    """Apply one decision of the leader and return "", or return the reason for rejecting it."""
    row = tx.db.execute(_FOR_FIRING, (decision.schedule_id,)).fetchone()
    stored = None if row is None else _FiringRow(*row)
    if stored is None or stored.fence != decision.fence or not (stored.is_enabled or decision.backfill):
        return "the schedule has changed"
    if decision.backfill:
        draft, source = (None, "") if planned is None else planned
        return backfills.fire(tx, decision, draft, source)
    if decision.after != stored.decided_until or decision.nominal <= decision.after:
        return "another leader decided meanwhile"
    if reason := schedule_results.reason_to_replan(tx, decision.scheduled):
        return reason  # another run has covered a part of the planned data interval meanwhile
    if pause_reason := fires.apply_decision(tx, _firing_schedule(tx, stored), decision, planned):
        _pause(tx, stored.id, pause_reason)
    return ""


def _firing_schedule(tx: Transaction, stored: _FiringRow) -> FiringSchedule:
    settings: Schedule = codec.from_json(Schedule, stored.spec)
    return FiringSchedule(
        id=stored.id,
        project=stored.project,
        name=stored.name,
        owner=stored.owner,
        source=stored.source,
        settings=settings,
        dependent=_dependent_of(tx, stored),
        own_group=own_group(stored.name, settings.overlap),
    )


def _dependent_of(tx: Transaction, stored: _FiringRow) -> tuple[DependentKind, str]:
    """Return what depends on the owner's access: the repository that declares the schedule, or else the schedule."""
    row = tx.db.execute(_DECLARING_FILE, (stored.project, stored.name)).fetchone()
    if row is None:
        return DependentKind.SCHEDULE, stored.name
    _, repository = row
    return DependentKind.REPOSITORY, repository


# --- single rows ---


def _pause(tx: Transaction, schedule_id: str, reason: str) -> None:
    is_enabled = 0
    tx.db.execute(_ENABLE, (tx.index, is_enabled, reason, _KEEP_DECIDED_UNTIL, tx.at, schedule_id))


def _resume(tx: Transaction, schedule_id: str, *, since: int) -> None:
    """Enable a schedule. Its occurrences up to the time `since` get no run."""
    is_enabled = 1
    paused_reason = ""
    tx.db.execute(_ENABLE, (tx.index, is_enabled, paused_reason, since, tx.at, schedule_id))


def _find_by_name(tx: Transaction, project: str, name: str) -> tuple[str, str] | None:
    """Return the id of the schedule `name` and the name of its pipeline, or None if there is no such schedule."""
    found: tuple[str, str] | None = tx.db.execute(
        "SELECT id, definition FROM schedule WHERE project = ? AND name = ?", (project, name)
    ).fetchone()
    return found


def _id_of(tx: Transaction, project: str, name: str) -> str:
    row = _find_by_name(tx, project, name)
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no schedule {stable_repr(name)}", hint="see pistage schedule ls")
    schedule_id, _ = row
    return schedule_id


def _refuse_if_of_repository(tx: Transaction, project: str, name: str, hint: str) -> None:
    row = tx.db.execute(_DECLARING_FILE, (project, name)).fetchone()
    if row is not None:
        file, repository = row
        raise PistageError(
            Code.CONFLICT, f"the schedule {stable_repr(name)} is set by {file} of {repository}", hint=hint
        )
