"""Stores notifications ("notices"), notification channels ("receivers") and delivery attempts.

A notification is created in the same transaction as the event that causes it, so none can be lost. Each is a row of
`delivery`. For missed occurrences of a schedule, the column `run_id` holds the id of the schedule.

An "occasion" is a kind of event to which one can subscribe, such as `failed`. An "occurrence" is one scheduled time.

`tx.deliveries` collects the keys of the changed notifications, which become part of the command's outcome. The module
`failing_notices` records which destinations are currently failing.

All masters must store the same rows, so a feature is used only once `command_version` shows that all of them have it.
For example, `CHATS_SINCE` is the version that added notifications about fixed pipelines and missed occurrences.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.machine import failing_notices, last_results, meta, secrets
from pistage.core.machine.access import owners, rows
from pistage.core.machine.masters import command_version, has_allow_list
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import (
    IS_PARTIAL,
    IS_REMOTE,
    IS_UNAPPROVED,
    SHORT_NAME,
    matches_pipeline_rule,
    repository_named_in,
)
from pistage.core.model import State
from pistage.core.notices import (
    ENDS_DEFAULT,
    ON_APPROVAL,
    MissedTimes,
    NoticeEvent,
    NoticeState,
    Notify,
    Receiver,
    occasions_of,
)
from pistage.core.plans.secrets import SECRET_OF_RECEIVER, SecretRule
from pistage.core.reasons import Reason
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

_PUT = """
INSERT INTO receiver (project, name, owner, at, spec, known_by) VALUES (?, ?, ?, ?, ?, ?)
ON CONFLICT (project, name) DO UPDATE SET owner = excluded.owner, at = excluded.at, spec = excluded.spec,
  known_by = excluded.known_by
"""
_RECEIVERS = "SELECT name, spec FROM receiver WHERE project = ? ORDER BY name"
# ?1 is the id of a run or of a schedule. If its owner created it with an API token that other users had made for them,
# `known_by` lists those users.
_KNOWN_BY = "SELECT known_by FROM run WHERE id = ?1 UNION ALL SELECT known_by FROM schedule WHERE id = ?1"
_RECEIVER_OWNER = "SELECT owner FROM receiver WHERE project = ? AND name = ?"
# Selects the fields of a run's `_Subject`. `SHORT_NAME` is its `short_name`. The last column is the plan's `notify`
# entries, or NULL in two cases:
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
# Finds a run of a schedule whose scheduled time (`nominal`) is after the given time.
_RUN_SINCE = "SELECT 1 FROM run WHERE schedule_id = ? AND nominal > ? LIMIT 1"
# Whether none of a schedule's last three occurrences (`fire`) has started a run. SUM counts those without a run.
_IS_STALLED = """
SELECT SUM(run_id IS NULL) = 3 FROM (SELECT run_id FROM fire WHERE schedule_id = ? ORDER BY nominal DESC LIMIT 3)
"""
_LAST_MISSED = "SELECT created_at, missed FROM delivery WHERE run_id = ? ORDER BY position DESC LIMIT 1"
_EXTEND_MISSED = "UPDATE delivery SET missed = ? WHERE run_id = ? AND created_at = ?"
# Deletes the finished notifications of the schedule whose id is ?1. The last row is retained: the next position is
# derived from it, and recipients identify a notification by its position.
_FORGET_MISSED = """
DELETE FROM delivery WHERE run_id = ?1 AND state != 'waiting'
AND position < (SELECT MAX(position) FROM delivery WHERE run_id = ?1)
"""
# Selects all pending notifications except the newest N, where N is the parameter. `LIMIT -1` means no limit.
_OLDEST = """
SELECT run_id, position FROM delivery WHERE state = 'waiting'
ORDER BY created_at DESC, run_id DESC, position DESC LIMIT -1 OFFSET ?
"""
# Like `_OLDEST`, but shares the N places fairly between projects:
# - ROW_NUMBER ranks each project's notifications by how much they deserve to stay: trusted runs first, then new ones.
# - ORDER BY interleaves the projects by that rank. If A has three notifications and B has one, it gives A1, B1, A2, A3.
# - OFFSET skips the N that stay. With N = 3, the query selects A3.
_OLDEST_OF_FULLEST = """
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
_RECORD = """
UPDATE delivery SET state = ?, tries = ?, due_at = ?, ended_at = ?, status = ?, reason = ?
WHERE run_id = ? AND position = ? AND state = 'waiting' AND tries = ?
"""
_REMOVED: Final = "its receiver was removed"
# Stands in for the name of a pipeline whose subscribers must not be notified. No channel subscribes to this name.
_NO_PIPELINE: Final = ""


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
            _PUT, (command.project, command.name, command.owner, tx.at, spec, rows.known_by_column(command.known_by))
        )
    failing_notices.clear(tx, command.project, command.name)
    return {"is_new": command.name not in known}


def delete(tx: Transaction, command: c.DeleteReceiver) -> dict[str, object]:
    """Delete a notification channel and abandon its pending notifications."""
    key = (command.project, command.name)
    if not tx.db.execute("DELETE FROM receiver WHERE project = ? AND name = ?", key).rowcount:
        raise PistageError(Code.NOT_FOUND, f"no receiver {command.name!r}", hint="see pistage notification ls")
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
    changed = tx.db.execute(_RECORD, (*new_values, command.run_id, command.position, earlier_tries)).rowcount
    if not changed:
        raise PistageError(Code.CONFLICT, "this try is not the next one of a notice that waits")
    tx.deliveries.append((command.run_id, command.position))
    failing_notices.note_result(tx, command.run_id, command.position)
    return {}


class _Due(Frozen, kw_only=False):
    """A notification that is about to be created, for a notification channel (`receiver`) or a pipeline's `notify`
    entry.

    If `problem` is set, it is the reason why the notification can never be delivered.
    """

    receiver: str | None  # None if the `notify` entry has its own URL
    notify: int | None  # the index of the `notify` entry; None if the channel itself subscribes
    problem: str = ""


class _Subject(Frozen):
    """The run or schedule that a notification is about.

    `occasions` names the events that occurred, such as `failed`. A pipeline file subscribes to these events with the
    key `on`.
    """

    id: str
    project: str
    pipeline: str
    owner: str
    repository_id: str | None
    occasions: frozenset[str]
    notifies: tuple[Notify, ...]
    short_name: str | None = None  # for a run of a working tree, the pipeline's name without the tree's prefix
    approval: int | None = None  # the position of the task that waits for approval
    missed: MissedTimes | None = None  # set if and only if the subject is a schedule
    pause: str | None = None  # the stored reason why a deployment is paused


def run_ended(tx: Transaction, run_id: str) -> None:
    """Create the notifications for a finished run. Call this once, in the transaction that finishes the run."""
    if tx.db.execute(_IS_PARTIAL, (run_id,)).fetchone():  # a run of only some tasks does not reflect its pipeline
        return
    is_fixed = False  # whether this run has fixed a failing pipeline
    if command_version(tx.db) >= versions.CHATS_SINCE:
        is_fixed = last_results.note_result(tx.db, run_id)  # also stores the result, for comparison with the next run
    run = _run(tx, run_id)
    _create(tx, replace(run, occasions=run.occasions | {NoticeEvent.FIXED}) if is_fixed else run)


def approval_asked(tx: Transaction, key: TaskKey) -> None:
    """Create the notifications for a task that has started waiting for approval."""
    _create(tx, replace(_run(tx, key.run_id), occasions=frozenset({ON_APPROVAL}), approval=key.position))


def deployment_paused(tx: Transaction, run_id: str, reason: Reason) -> None:
    """Notify those who follow approvals that a deployment waits for a person to let it through."""
    _create(tx, replace(_run(tx, run_id), occasions=frozenset({ON_APPROVAL}), pause=reason.dump()))


def times_missed(tx: Transaction, schedule_id: str, missed: MissedTimes) -> None:
    """Create notifications for missed occurrences of a schedule.

    None are created if a recent notification already reported missed occurrences of that schedule. After three missed
    occurrences in a row, the schedule is "stalled", and the channels that subscribe to failures are notified too.
    """
    if command_version(tx.db) < versions.CHATS_SINCE:
        return
    # `previous` is what the schedule's latest notification reported. It is None if there is no such notification.
    no_notification = (0, "")
    previous_at, text = tx.db.execute(_LAST_MISSED, (schedule_id,)).fetchone() or no_notification
    previous: MissedTimes | None = codec.from_json_or_none(MissedTimes, text)

    occasions: frozenset[str] = frozenset({NoticeEvent.MISSED})
    knows_stalls = command_version(tx.db) >= versions.STALLED_SCHEDULES_SINCE
    if knows_stalls and tx.db.execute(_IS_STALLED, (schedule_id,)).fetchone()[0]:
        missed = replace(missed, is_stalled=True)
        occasions = occasions | {State.FAILED}

    if previous is not None and previous_at == tx.at:  # created by the same command and not sent yet, so extend it
        both = _extended(previous, missed)
        tx.db.execute(_EXTEND_MISSED, (codec.to_json(MissedTimes, both), schedule_id, previous_at))
        return
    if previous is not None:
        has_run_since = tx.db.execute(_RUN_SINCE, (schedule_id, previous.last)).fetchone() is not None
        if _is_in_quiet_time(tx.at - previous_at, has_run=has_run_since):
            # During the quiet time, only a new stall is reported, and only to those who follow failures.
            is_newly_stalled = missed.is_stalled and not previous.is_stalled
            if not is_newly_stalled:
                return
            occasions -= {NoticeEvent.MISSED}

    project, owner, repository_id = tx.db.execute(_SCHEDULE, (schedule_id,)).fetchone()
    about = {"project": project, "pipeline": missed.pipeline, "owner": owner, "repository_id": repository_id}
    _create(tx, _Subject(id=schedule_id, **about, occasions=occasions, notifies=missed.notify, missed=missed))
    tx.db.execute(_FORGET_MISSED, (schedule_id,))


def forget_schedule(tx: Transaction, schedule_id: str) -> None:
    """Delete the notifications about a schedule."""
    keys = tx.db.execute("DELETE FROM delivery WHERE run_id = ? RETURNING run_id, position", (schedule_id,)).fetchall()
    tx.deliveries.extend(sorted(keys))


def _extended(previous: MissedTimes, missed: MissedTimes) -> MissedTimes:
    """Return the occurrences of `previous`, continued by those of `missed`."""
    # A count of None means too many to count. If either count is None, the total is None too.
    total: int | None
    if not previous.count:
        total = previous.count
    elif not missed.count:
        total = missed.count
    else:
        total = previous.count + missed.count
    return replace(previous, last=missed.last, count=total)


def _is_in_quiet_time(elapsed_ms: int, *, has_run: bool) -> bool:
    """Return whether it is too early to report missed occurrences again, `elapsed_ms` after the last notification.

    If the schedule has started a run in the meantime (`has_run`), a miss is news, and the quiet time is an hour.
    Otherwise the notification is only a reminder, and the quiet time is almost a day.
    """
    quiet_ms = limits.MISSED_QUIET_MS if has_run else limits.MISSED_REMINDER_MS
    return 0 <= elapsed_ms < quiet_ms


def _run(tx: Transaction, run_id: str) -> _Subject:
    row = tx.db.execute(_RUN_SUBJECT, (run_id,)).fetchone()
    project, pipeline, owner, repository_id, state, short_name, notify_json = row
    notifies: tuple[Notify, ...] = ()
    if notify_json:
        notifies = codec.from_json_or_none(tuple[Notify, ...], notify_json) or ()
    about = {"project": project, "pipeline": pipeline, "owner": owner, "repository_id": repository_id}
    return _Subject(id=run_id, **about, occasions=frozenset({state}), notifies=notifies, short_name=short_name)


def _create(tx: Transaction, about: _Subject) -> None:
    """Store the notifications about an event. One that can never be delivered is stored as given up."""
    receiver_rows = tx.db.execute(_RECEIVERS, (about.project,)).fetchall()
    if not about.notifies and not receiver_rows:
        return
    if tx.db.execute(_IS_REMOTE, (about.id,)).fetchone():
        return
    read = {name: codec.from_json_or_none(Receiver, spec) for name, spec in receiver_rows}
    receivers: dict[str, Receiver] = {name: receiver for name, receiver in read.items() if receiver is not None}
    subscribed_name = about.pipeline if _matches_by_name(tx, about) else _NO_PIPELINE
    due = list(_due(subscribed_name, about, receivers))
    if command_version(tx.db) >= versions.OFFBOARDING_SINCE:  # block the addresses of users who have lost their role
        due = [replace(one, problem=one.problem or _stop_reason(tx, about, one.receiver)) for one in due]
    (last,) = tx.db.execute(_LAST_POSITION, (about.id,)).fetchone()
    missed = None if about.missed is None else codec.to_json(MissedTimes, about.missed)
    for position, one in enumerate(due, last + 1):
        tx.db.execute(_INSERT, _delivery_values(about, one, position=position, at=tx.at, missed_json=missed))
        tx.deliveries.append((about.id, position))
        if one.problem:
            failing_notices.note_result(tx, about.id, position)
    if due:
        _give_up_excess(tx)


def _delivery_values(
    about: _Subject, due: _Due, *, position: int, at: int, missed_json: str | None
) -> tuple[str | int | None, ...]:
    """Return the parameters of `_INSERT` for one notification that is created at the time `at`."""
    is_given_up = bool(due.problem)
    return (
        about.id,  # run_id
        position,
        about.project,
        about.pipeline,
        due.receiver,
        due.notify,
        NoticeState.GIVEN_UP if is_given_up else NoticeState.WAITING,  # state
        None if is_given_up else at,  # due_at
        at,  # created_at
        at if is_given_up else None,  # ended_at
        due.problem,  # reason
        about.approval,
        True if NoticeEvent.FIXED in about.occasions else None,  # is_fixed, which is NULL instead of 0
        missed_json,
        about.pause,
    )


def _matches_by_name(tx: Transaction, about: _Subject) -> bool:
    """Return whether the channels that subscribe to a pipeline by name should be notified of an event.

    `about` is the run or schedule that the event concerns. If the pipeline is in a repository, only the repository's
    schedules and the runs of its default branch qualify.
    """
    is_run = about.missed is None
    if is_run:
        return matches_pipeline_rule(tx.db, about.id)
    # A schedule of the pipeline `shop/CI` must belong to the repository `shop`, if there is one, and otherwise to none.
    named = repository_named_in(tx.db, about.project, about.pipeline)
    if named is None:
        return about.repository_id is None
    repository_id, _default_branch = named
    return repository_id == about.repository_id


def _due(pipeline: str, about: _Subject, receivers: dict[str, Receiver]) -> Iterator[_Due]:
    """Yield the notifications to send about a run or schedule.

    Those that the pipeline file requests come first. Then each notification channel that subscribes to the pipeline
    gets a notification, unless the file has already named that channel. `pipeline` is the name that subscriptions are
    compared with. With `_NO_PIPELINE`, only the channels that follow all pipelines or `about.short_name` are reached.
    """
    told: set[str] = set()
    for number, notify in enumerate(about.notifies):
        receiver = receivers.get(notify.to)
        # An entry without events of its own uses those of its channel, or else the default ones.
        wanted = occasions_of(notify) or (ENDS_DEFAULT if receiver is None else occasions_of(receiver))
        if about.occasions.isdisjoint(wanted):
            continue
        told.add(notify.to)
        is_missing = bool(notify.to) and receiver is None
        yield _Due(notify.to or None, number, f"there is no receiver {notify.to!r}" if is_missing else "")
    names = {pipeline, about.short_name or pipeline}
    for name, receiver in receivers.items():
        if name in told:
            continue
        if any(receiver.is_told_of(one, occasion) for one in names for occasion in about.occasions):
            yield _Due(name, None)


def _stop_reason(tx: Transaction, about: _Subject, receiver: str | None) -> str:
    """Return the reason to block a notification whose address was set by a user who has lost their role, or "" if it
    may be sent.
    """
    if receiver is not None:
        (owner,) = tx.db.execute(_RECEIVER_OWNER, (about.project, receiver)).fetchone()
        reason = owners.stop_reason(tx, about.project, owner, owners.DependentKind.RECEIVER, receiver)
        return f"its receiver has stopped: {reason}" if reason else ""
    # The address is in the pipeline file. Only a file outside any repository depends on the user who submitted it.
    if about.repository_id is not None:
        return ""
    (known_by,) = tx.db.execute(_KNOWN_BY, (about.id,)).fetchone()
    holders = rows.credential_holders(about.owner, known_by)
    leaver = owners.first_without_role(tx, holders, about.project, Role.VIEWER)
    return f"its address is from {leaver}, who has no role in the project any more" if leaver else ""


def _give_up_excess(tx: Transaction) -> None:
    excess = tx.db.execute(_OLDEST, (limits.NOTICES_WAITING_MAX,)).fetchall()
    # `has_allow_list` tests for the command version that also gave each project a fair share of the cluster's limits.
    # While some master is older, the oldest notifications are dropped regardless of their project.
    if excess and has_allow_list(tx.db):
        excess = tx.db.execute(_OLDEST_OF_FULLEST, (limits.NOTICES_WAITING_MAX,)).fetchall()
    for run_id, position in excess:
        _give_up(tx, run_id, position, f"more than {limits.NOTICES_WAITING_MAX} notices wait, and this is the oldest")


def _give_up(tx: Transaction, run_id: str, position: int, reason: str) -> None:
    tx.db.execute(_GIVE_UP, (tx.at, reason, run_id, position))
    tx.deliveries.append((run_id, position))
