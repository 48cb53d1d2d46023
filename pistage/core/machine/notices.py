"""Stores notifications ("notices"), notification channels ("receivers") and delivery attempts.

A notification is created in the same transaction as the event that causes it, so none can be lost. Each is a row of
`delivery`. For missed occurrences of a schedule, the column `run_id` holds the id of the schedule.

An "occasion" is a kind of event to which one can subscribe, such as `failed`. An "occurrence" is one scheduled time.

`notice_recipients` decides who is notified, and `failing_notices` records which destinations are currently failing.
`tx.deliveries` collects the keys of the changed notifications, which become part of the command's outcome.

All masters must store the same rows, so a feature is used only once `command_version` shows that all of them have it.
For example, `CHATS_SINCE` is the version that added notifications about fixed pipelines and missed occurrences.
"""

from __future__ import annotations

from typing import Final, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import failing_notices, last_results, meta, missed_notices, secrets
from pistage.core.machine.access import rows
from pistage.core.machine.masters import command_version, has_allow_list
from pistage.core.machine.notice_recipients import NoticeRecipient, NoticeSubject, recipients_of
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import (
    IS_PARTIAL,
    IS_REMOTE,
    IS_UNAPPROVED,
    SHORT_NAME,
)
from pistage.core.notices import (
    ON_APPROVAL,
    MissedTimes,
    NoticeEvent,
    NoticeState,
    Notify,
    Receiver,
)
from pistage.core.plans.secrets import SECRET_OF_RECEIVER, SecretRule
from pistage.core.reasons import Reason
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError
from pistage.value import replace

_PUT_RECEIVER = """
INSERT INTO receiver (project, name, owner, at, spec, known_by) VALUES (?, ?, ?, ?, ?, ?)
ON CONFLICT (project, name) DO UPDATE SET owner = excluded.owner, at = excluded.at, spec = excluded.spec,
  known_by = excluded.known_by
"""
_RECEIVERS = "SELECT name, spec FROM receiver WHERE project = ? ORDER BY name"
# Selects the fields of a run's `NoticeSubject`. The last column is the plan's `notify` entries, or NULL in two cases:
# - The plan is corrupt. That must neither prevent a run from finishing nor crash every master.
# - The run is for a fork's commit that has not been approved (`IS_UNAPPROVED`).
_RUN_SUBJECT = f"""
SELECT project, name, owner, repository_id, state, {SHORT_NAME},
  CASE WHEN json_valid(plan) AND NOT {IS_UNAPPROVED} THEN json_extract(plan, '$.notify') END
FROM run WHERE id = ?
"""
_IS_PARTIAL = f"SELECT 1 FROM run WHERE id = ? AND {IS_PARTIAL}"
# A remote run (`pistage run --remote`) runs a user's uploaded working tree. It causes no notifications.
_IS_REMOTE = f"SELECT 1 FROM run WHERE id = ? AND {IS_REMOTE}"
_INSERT = """
INSERT INTO delivery (run_id, position, project, pipeline, receiver, notify, state, tries, due_at, created_at, ended_at,
                      status, reason, approval, is_fixed, missed, pause)
VALUES (?, ?, ?, ?, ?, ?, ?, 0, ?, ?, ?, NULL, ?, ?, ?, ?, ?)
"""
_LAST_POSITION = "SELECT COALESCE(MAX(position), 0) FROM delivery WHERE run_id = ?"
_SCHEDULE = "SELECT project, owner, repository_id FROM schedule WHERE id = ?"
# Deletes the finished notifications of the schedule whose id is ?1. The last row is retained: the next position is
# derived from it, and recipients identify a notification by its position.
_FORGET_MISSED = """
DELETE FROM delivery WHERE run_id = ?1 AND state != 'waiting'
AND position < (SELECT MAX(position) FROM delivery WHERE run_id = ?1)
"""
# Selects all pending notifications except the newest N, where N is the parameter. `LIMIT -1` means no limit.
_EXCESS = """
SELECT run_id, position FROM delivery WHERE state = 'waiting'
ORDER BY created_at DESC, run_id DESC, position DESC LIMIT -1 OFFSET ?
"""
# Like `_EXCESS`, but shares the N places fairly between projects:
# - ROW_NUMBER ranks each project's notifications by how much they deserve to stay: trusted runs first, then new ones.
# - ORDER BY interleaves the projects by that rank. If A has three notifications and B has one, it gives A1, B1, A2, A3.
# - OFFSET skips the N that stay. With N = 3, the query selects A3.
_EXCESS_BY_PROJECT = """
SELECT run_id, position FROM delivery LEFT JOIN run ON run.id = run_id WHERE delivery.state = 'waiting'
ORDER BY ROW_NUMBER() OVER (
    PARTITION BY delivery.project ORDER BY is_untrusted, delivery.created_at DESC, run_id DESC, position DESC),
  delivery.created_at DESC, run_id DESC, position DESC LIMIT -1 OFFSET ?
"""
_WAITING_FOR = "SELECT run_id, position FROM delivery WHERE state = 'waiting' AND project = ? AND receiver = ?"
_GIVE_UP = """
UPDATE delivery SET state = 'given_up', due_at = NULL, ended_at = ?, reason = ?
WHERE run_id = ? AND position = ? AND state = 'waiting'
"""
_RECORD_TRY = """
UPDATE delivery SET state = ?, tries = ?, due_at = ?, ended_at = ?, status = ?, reason = ?
WHERE run_id = ? AND position = ? AND state = 'waiting' AND tries = ?
"""
_REMOVED: Final = "its receiver was removed"


def carry_out(tx: Transaction, command: c.NoticeCommand) -> dict[str, object]:
    """Apply a command for notification channels, delivery attempts or trace export."""
    match command:
        case c.PutReceiver():
            return put(tx, command)
        case c.DeleteReceiver():
            return delete(tx, command)
        case c.RecordTry():
            return record(tx, command)
        case c.RecordTraced():  # the events up to this one have been exported as traces
            meta.put(tx.db, {meta.TRACED_UNTIL: str(command.event_id)})
            return {}
        case c.ClearNoticeFailure():
            failing_notices.clear(tx, command.project, command.name)
            return {}
        case _:
            assert_never(command)


def put(tx: Transaction, command: c.PutReceiver) -> dict[str, object]:
    """Create or replace a notification channel. Pending notifications use the new settings."""
    known = {name for name, _ in tx.db.execute(_RECEIVERS, (command.project,))}
    if command.name not in known and len(known) >= limits.RECEIVERS_MAX:
        raise PistageError(
            Code.CONFLICT,
            f"there are {len(known)} receivers of notices; a project has at most {limits.RECEIVERS_MAX}",
            hint="remove some with pistage notification rm",
        )
    # `sealed` is the channel's encrypted credentials, and `new_key` is their key if that is not stored yet.
    if command.sealed is not None:
        secrets.put(tx, command.sealed, SecretRule(), command.owner, command.new_key)
    else:
        secrets.delete(tx, command.project, SECRET_OF_RECEIVER + command.name)
    spec = codec.to_json(Receiver, command.receiver)
    with secrets.securely_deleting(tx):
        tx.db.execute(
            _PUT_RECEIVER,
            (command.project, command.name, command.owner, tx.at, spec, rows.known_by_column(command.known_by)),
        )
    failing_notices.clear(tx, command.project, command.name)
    return {"is_new": command.name not in known}


def delete(tx: Transaction, command: c.DeleteReceiver) -> dict[str, object]:
    """Delete a notification channel and abandon its pending notifications."""
    key = (command.project, command.name)
    if not tx.db.execute("DELETE FROM receiver WHERE project = ? AND name = ?", key).rowcount:
        raise PistageError(
            Code.NOT_FOUND, f"no receiver {stable_repr(command.name)}", hint="see pistage notification ls"
        )
    secrets.delete(tx, command.project, SECRET_OF_RECEIVER + command.name)
    give_up_waiting(tx, *key, _REMOVED)
    failing_notices.clear(tx, *key)
    return {}


def give_up_waiting(tx: Transaction, project: str, receiver: str, reason: str) -> None:
    """Abandon all pending notifications of a channel."""
    for run_id, position in tx.db.execute(_WAITING_FOR, (project, receiver)).fetchall():
        _give_up(tx, run_id, position, reason)


def record(tx: Transaction, command: c.RecordTry) -> dict[str, object]:
    """Record an attempt to deliver a notification."""
    ended_at = None if command.verdict is NoticeState.WAITING else tx.at
    reason = command.reason[: limits.REASON_CHARS_MAX]
    new_values = (command.verdict, command.number, command.due_at, ended_at, command.status, reason)
    earlier_tries = command.number - 1  # the row must still have this count, so that no attempt is recorded twice
    changed = tx.db.execute(_RECORD_TRY, (*new_values, command.run_id, command.position, earlier_tries)).rowcount
    if not changed:
        raise PistageError(Code.CONFLICT, "this try is not the next one of a notice that waits")
    tx.deliveries.append((command.run_id, command.position))
    failing_notices.note_result(tx, command.run_id, command.position)
    return {}


def run_ended(tx: Transaction, run_id: str) -> None:
    """Create the notifications for a finished run. Call this once, in the transaction that finishes the run."""
    if tx.db.execute(_IS_PARTIAL, (run_id,)).fetchone():  # a run of only some tasks does not reflect its pipeline
        return
    is_fixed = False  # whether this run has fixed a failing pipeline
    if command_version(tx.db) >= versions.CHATS_SINCE:
        is_fixed = last_results.note_result(tx.db, run_id)  # also stores the result, for comparison with the next run
    run = _load_run(tx, run_id)
    _create(tx, replace(run, occasions=run.occasions | {NoticeEvent.FIXED}) if is_fixed else run)


def approval_asked(tx: Transaction, key: TaskKey) -> None:
    """Create the notifications for a task that has started waiting for approval."""
    _create(tx, replace(_load_run(tx, key.run_id), occasions=frozenset({ON_APPROVAL}), approval=key.position))


def deployment_paused(tx: Transaction, run_id: str, reason: Reason) -> None:
    """Notify those who follow approvals that a deployment waits for a person to let it through."""
    _create(tx, replace(_load_run(tx, run_id), occasions=frozenset({ON_APPROVAL}), pause=reason.dump()))


def times_missed(tx: Transaction, schedule_id: str, missed: MissedTimes) -> None:
    """Create notifications for missed occurrences of a schedule.

    See `missed_notices` for the cases in which none are created.
    """
    if command_version(tx.db) < versions.CHATS_SINCE:
        return
    report = missed_notices.merge_or_report(tx, schedule_id, missed)
    if report is None:
        return
    project, owner, repository_id = tx.db.execute(_SCHEDULE, (schedule_id,)).fetchone()
    about = NoticeSubject(
        id=schedule_id,
        project=project,
        pipeline=missed.pipeline,
        owner=owner,
        repository_id=repository_id,
        occasions=report.occasions,
        notifies=missed.notify,
        missed=report.missed,
    )
    _create(tx, about)
    tx.db.execute(_FORGET_MISSED, (schedule_id,))


def forget_schedule(tx: Transaction, schedule_id: str) -> None:
    """Delete the notifications about a schedule."""
    keys = tx.db.execute("DELETE FROM delivery WHERE run_id = ? RETURNING run_id, position", (schedule_id,)).fetchall()
    tx.deliveries.extend(sorted(keys))


def _load_run(tx: Transaction, run_id: str) -> NoticeSubject:
    row = tx.db.execute(_RUN_SUBJECT, (run_id,)).fetchone()
    project, pipeline, owner, repository_id, state, short_name, notify_json = row
    notifies: tuple[Notify, ...] = ()
    if notify_json:
        notifies = codec.from_json_or_none(tuple[Notify, ...], notify_json) or ()
    return NoticeSubject(
        id=run_id,
        project=project,
        pipeline=pipeline,
        owner=owner,
        repository_id=repository_id,
        occasions=frozenset({state}),
        notifies=notifies,
        short_name=short_name,
    )


def _create(tx: Transaction, about: NoticeSubject) -> None:
    """Store the notifications about an event. One that can never be delivered is stored as given up."""
    receiver_rows = tx.db.execute(_RECEIVERS, (about.project,)).fetchall()
    if not about.notifies and not receiver_rows:
        return
    if tx.db.execute(_IS_REMOTE, (about.id,)).fetchone():
        return
    decoded = {name: codec.from_json_or_none(Receiver, spec) for name, spec in receiver_rows}
    receivers: dict[str, Receiver] = {name: receiver for name, receiver in decoded.items() if receiver is not None}
    recipients = recipients_of(tx, about, receivers)
    (last_position,) = tx.db.execute(_LAST_POSITION, (about.id,)).fetchone()
    missed_json = None if about.missed is None else codec.to_json(MissedTimes, about.missed)
    for position, recipient in enumerate(recipients, last_position + 1):
        tx.db.execute(_INSERT, _delivery_values(about, recipient, position=position, at=tx.at, missed_json=missed_json))
        tx.deliveries.append((about.id, position))
        if recipient.problem:
            failing_notices.note_result(tx, about.id, position)
    if recipients:
        _give_up_excess(tx)


def _delivery_values(
    about: NoticeSubject, recipient: NoticeRecipient, *, position: int, at: int, missed_json: str | None
) -> tuple[str | int | None, ...]:
    """Return the parameters of `_INSERT` for one notification that is created at the time `at`."""
    is_given_up = bool(recipient.problem)
    return (
        about.id,  # run_id
        position,
        about.project,
        about.pipeline,
        recipient.receiver,
        recipient.notify,
        NoticeState.GIVEN_UP if is_given_up else NoticeState.WAITING,  # state
        None if is_given_up else at,  # due_at
        at,  # created_at
        at if is_given_up else None,  # ended_at
        recipient.problem,  # reason
        about.approval,
        True if NoticeEvent.FIXED in about.occasions else None,  # is_fixed, which is NULL instead of 0
        missed_json,
        about.pause,
    )


def _give_up_excess(tx: Transaction) -> None:
    excess = tx.db.execute(_EXCESS, (limits.NOTICES_WAITING_MAX,)).fetchall()
    # `has_allow_list` tests for the command version that also gave each project a fair share of the cluster's limits.
    # While some master is older, the oldest notifications are dropped regardless of their project.
    if excess and has_allow_list(tx.db):
        excess = tx.db.execute(_EXCESS_BY_PROJECT, (limits.NOTICES_WAITING_MAX,)).fetchall()
    for run_id, position in excess:
        _give_up(tx, run_id, position, f"more than {limits.NOTICES_WAITING_MAX} notices wait, and this is the oldest")


def _give_up(tx: Transaction, run_id: str, position: int, reason: str) -> None:
    tx.db.execute(_GIVE_UP, (tx.at, reason, run_id, position))
    tx.deliveries.append((run_id, position))
