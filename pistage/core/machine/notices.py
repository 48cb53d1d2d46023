"""Creates notices in the transaction that causes them, so that none is lost, and records their tries."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.machine import secrets
from pistage.core.machine.access import owners
from pistage.core.machine.masters import command_version, has_allow_list
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import IS_UNAPPROVED, is_meant_by_name
from pistage.core.notices import ENDS_DEFAULT, ON_APPROVAL, NoticeState, Notify, Receiver, occasions_of
from pistage.core.plans.secrets import SECRET_OF_RECEIVER, SecretRule
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

_PUT = """
INSERT INTO receiver (project, name, owner, at, spec) VALUES (?, ?, ?, ?, ?)
ON CONFLICT (project, name) DO UPDATE SET owner = excluded.owner, at = excluded.at, spec = excluded.spec
"""
_RECEIVERS = "SELECT name, spec FROM receiver WHERE project = ? ORDER BY name"
_MAKER = "SELECT owner FROM receiver WHERE project = ? AND name = ?"
# A damaged row must neither keep a run from ending nor stop every master. The file of a fork has no say
# before its approval.
_ENDED = f"""
SELECT project, name, state, CASE WHEN json_valid(plan) AND NOT {IS_UNAPPROVED} THEN json_extract(plan, '$.notify') END
FROM run WHERE id = ?
"""
_INSERT = """
INSERT INTO delivery (run_id, position, project, pipeline, receiver, notify, state, tries, due_at, created_at, ended_at,
                      status, reason, approval)
VALUES (?, ?, ?, ?, ?, ?, ?, 0, ?, ?, ?, NULL, ?, ?)
"""
_LAST = "SELECT COALESCE(MAX(position), 0) FROM delivery WHERE run_id = ?"
_OLDEST = """
SELECT run_id, position FROM delivery WHERE state = 'waiting'
ORDER BY created_at DESC, run_id DESC, position DESC LIMIT -1 OFFSET ?
"""
# The project that has most gives way, and in it the notices of untrusted runs.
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


def carry_out(tx: Transaction, command: c.NoticeCommand) -> dict[str, object]:
    """Apply any of these commands."""
    match command:
        case c.PutReceiver():
            return put(tx, command)
        case c.DeleteReceiver():
            return delete(tx, command)
        case c.RecordTry():
            return record(tx, command)
        case _:
            assert_never(command)


def put(tx: Transaction, command: c.PutReceiver) -> dict[str, object]:
    """Create or replace a receiver. Waiting notices go to the new one."""
    known = {name for name, _ in tx.db.execute(_RECEIVERS, (command.project,))}
    if command.name not in known and len(known) >= limits.RECEIVERS_MAX:
        raise PistageError(
            Code.CONFLICT,
            f"there are {len(known)} receivers of notices; a project has at most {limits.RECEIVERS_MAX}",
            hint="remove some with pistage notice rm",
        )
    if command.sealed is not None:
        secrets.put(tx, command.sealed, SecretRule(), command.owner, command.new_key)
    else:
        secrets.delete(tx, command.project, SECRET_OF_RECEIVER + command.name)
    spec = codec.to_json(Receiver, command.receiver)
    with secrets.overwriting(tx):
        tx.db.execute(_PUT, (command.project, command.name, command.owner, tx.at, spec))
    return {"is_new": command.name not in known}


def delete(tx: Transaction, command: c.DeleteReceiver) -> dict[str, object]:
    """Delete a receiver, and give up its waiting notices."""
    key = (command.project, command.name)
    if not tx.db.execute("DELETE FROM receiver WHERE project = ? AND name = ?", key).rowcount:
        raise PistageError(Code.NOT_FOUND, f"no receiver {command.name!r}", hint="see pistage notice ls")
    secrets.delete(tx, command.project, SECRET_OF_RECEIVER + command.name)
    give_up_waiting(tx, *key, _REMOVED)
    return {}


def give_up_waiting(tx: Transaction, project: str, receiver: str, reason: str) -> None:
    """Give up the notices that wait for a receiver."""
    for run_id, position in tx.db.execute(_WAITING_FOR, (project, receiver)).fetchall():
        _give_up(tx, run_id, position, reason)


def record(tx: Transaction, command: c.RecordTry) -> dict[str, object]:
    """Record a try to deliver a notice."""
    ended_at = None if command.verdict is NoticeState.WAITING else tx.at
    reason = command.reason[: limits.REASON_CHARS_MAX]
    said = (command.verdict, command.number, command.due_at, ended_at, command.status, reason)
    changed = tx.db.execute(_RECORD, (*said, command.run_id, command.position, command.number - 1)).rowcount
    if not changed:
        raise PistageError(Code.CONFLICT, "this try is not the next one of a notice that waits")
    tx.deliveries.append((command.run_id, command.position))
    return {}


class _Due(Frozen, kw_only=False):
    """A notice to create. `problem` says why it can never be delivered."""

    receiver: str | None
    notify: int | None
    problem: str = ""


def run_ended(tx: Transaction, run_id: str) -> None:
    """Create the notices about the end of a run. Call this once, in the transaction that ends it."""
    _create(tx, run_id, None)


def approval_asked(tx: Transaction, key: TaskKey) -> None:
    """Create the notices about a task that begins to wait for its approval."""
    _create(tx, key.run_id, key.position)


def _create(tx: Transaction, run_id: str, approval: int | None) -> None:
    project, pipeline, state, said = tx.db.execute(_ENDED, (run_id,)).fetchone()
    notifies: tuple[Notify, ...] = codec.from_json_or_none(tuple[Notify, ...], said) or () if said else ()
    rows = tx.db.execute(_RECEIVERS, (project,)).fetchall()
    if not notifies and not rows:
        return
    read = {name: codec.from_json_or_none(Receiver, spec) for name, spec in rows}
    receivers: dict[str, Receiver] = {name: receiver for name, receiver in read.items() if receiver is not None}
    meant = pipeline if is_meant_by_name(tx.db, run_id) else ""
    due = list(_due(meant, state if approval is None else ON_APPROVAL, notifies, receivers))
    if command_version(tx.db) >= versions.DEPARTURES_SINCE:
        due = [replace(one, problem=one.problem or _stop_reason(tx, project, run_id, one.receiver)) for one in due]
    (last,) = tx.db.execute(_LAST, (run_id,)).fetchone()
    for position, one in enumerate(due, last + 1):
        is_over = bool(one.problem)
        verdict = NoticeState.GIVEN_UP if is_over else NoticeState.WAITING
        times = (None if is_over else tx.at, tx.at, tx.at if is_over else None)
        head = (run_id, position, project, pipeline, one.receiver, one.notify, verdict)
        tx.db.execute(_INSERT, (*head, *times, one.problem, approval))
        tx.deliveries.append((run_id, position))
    if due:
        _give_up_excess(tx)


def _due(pipeline: str, occasion: str, notifies: tuple[Notify, ...], receivers: dict[str, Receiver]) -> Iterator[_Due]:
    """Notices that the definition asks for, then those for other receivers. No receiver gets two for both reasons."""
    told: set[str] = set()
    for number, notify in enumerate(notifies):
        receiver = receivers.get(notify.to)
        if occasion not in (occasions_of(notify) or (ENDS_DEFAULT if receiver is None else occasions_of(receiver))):
            continue
        told.add(notify.to)
        is_missing = bool(notify.to) and receiver is None
        yield _Due(notify.to or None, number, f"there is no receiver {notify.to!r}" if is_missing else "")
    for name, receiver in receivers.items():
        if name not in told and receiver.is_told_of(pipeline, occasion):
            yield _Due(name, None)


def _stop_reason(tx: Transaction, project: str, run_id: str, receiver: str | None) -> str:
    """Why a notice may not be sent: its address is the choice of somebody who has lost their role."""
    if receiver is not None:
        (maker,) = tx.db.execute(_MAKER, (project, receiver)).fetchone()
        reason = owners.stop_reason(tx, project, maker, owners.DependentKind.RECEIVER, receiver)
        return reason and f"its receiver has stopped: {reason}"
    owner, repository_id = tx.db.execute("SELECT owner, repository_id FROM run WHERE id = ?", (run_id,)).fetchone()
    is_allowed = repository_id is not None or owners.has_role(tx, owner, project, Role.VIEWER)
    return "" if is_allowed else f"its address is from {owner}, who has no role in the project any more"


def _give_up_excess(tx: Transaction) -> None:
    excess = tx.db.execute(_OLDEST, (limits.NOTICES_WAITING_MAX,)).fetchall()
    if excess and has_allow_list(tx.db):
        excess = tx.db.execute(_OLDEST_OF_FULLEST, (limits.NOTICES_WAITING_MAX,)).fetchall()
    for run_id, position in excess:
        _give_up(tx, run_id, position, f"more than {limits.NOTICES_WAITING_MAX} notices wait, and this is the oldest")


def _give_up(tx: Transaction, run_id: str, position: int, reason: str) -> None:
    tx.db.execute(_GIVE_UP, (tx.at, reason, run_id, position))
    tx.deliveries.append((run_id, position))
