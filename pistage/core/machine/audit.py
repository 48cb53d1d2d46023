"""Writes and deletes audit log entries in the replicated state."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final, cast

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import audited_settings
from pistage.core.machine.audited_settings import Settings
from pistage.core.machine.masters import command_version
from pistage.core.machine.offboarding import LOST, names_of
from pistage.core.machine.outcome import Transaction
from pistage.value import replace

#: A row's id has the command's Raft log index in its high bits, and the entry's number in this many low bits.
_ROW_BITS: Final = 20
_OWN_ENTRY: Final = 0  # the number of the entry that describes the command itself
#: Idempotent commands, which detect a repeated request and return `is_new` as false.
_DONE_ONCE: Final = (
    c.SubmitRun,
    c.SubmitRuns,
    c.RetryRun,
    c.ResumeTask,
    c.DeliverWebhook,
    c.AddUser,
    c.StartBackfill,
    c.DecideApproval,
)
#: Inserts an entry. If a row with this id exists, the entry replaces an earlier entry for the same request. The row
#: then gets the new outcome, project, details and credential. It keeps its user if the new entry has none.
_PUT: Final = """
INSERT INTO audit (id, at, first_at, count, outcome, user, project, action, credential, address, target, details)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
ON CONFLICT (id) DO UPDATE SET outcome = excluded.outcome, project = excluded.project, details = excluded.details,
  user = COALESCE(NULLIF(excluded.user, ''), user), credential = excluded.credential
"""
_FORGET: Final = "DELETE FROM audit WHERE id IN (SELECT id FROM audit WHERE at < ? ORDER BY at, id LIMIT ?)"


def carry_out(tx: Transaction, command: c.AuditCommand) -> dict[str, object]:
    """Add or delete audit log entries."""
    if isinstance(command, c.ForgetAudit):
        return {"removed": tx.db.execute(_FORGET, (command.before, command.rows_max)).rowcount}
    for number, entry in enumerate(command.entries):
        _put(tx, entry, entry.user, number)
    return {}


def settings_before(tx: Transaction, command: c.Command) -> Settings | None:
    """Return the settings that an audited command may change, or None if its audit entry shows no settings.

    Call this before applying the command.
    """
    is_shown = type(command) in audited_settings.ROWS_OF and command_version(tx.db) >= versions.DECISIONS_SINCE
    return audited_settings.settings_of(tx.db, command) if is_shown else None


def record_change(
    tx: Transaction,
    command: c.Command,
    value: Mapping[str, object],
    entry: c.AuditEntry,
    before: Settings | None = None,
) -> None:
    """Write the audit log entry for a command that was applied with the result `value`.

    `before` is the result of `settings_before`. A repeated request gets no second entry.
    """
    if isinstance(command, _DONE_ONCE) and not value["is_new"]:
        return
    if before is not None:
        changes = dict(audited_settings.changes_between(before, audited_settings.settings_of(tx.db, command)))
        if isinstance(command, c.RegisterAgent) and not changes:
            return  # the agent only reconnected
        # The objects, such as schedules, that were stopped or transferred because a user lost a role.
        lost = cast("list[list[Any]]", value.get(LOST))
        if lost:
            changes["dependents"] = names_of(lost)
        entry = replace(entry, details={**entry.details, **changes})
    extra_details = value.get("audited")  # details that only the state machine knows
    if isinstance(extra_details, dict):
        entry = replace(entry, details={**entry.details, **extra_details})
    # For a login link, only the state machine knows the user.
    _put(tx, entry, entry.user or str(value.get("owner", "")), _OWN_ENTRY)


def record_decisions(tx: Transaction) -> None:
    """Write audit log entries for the changes that the cluster made on its own while applying a command.

    These entries are numbered from 1, because number 0 is reserved for the audit entry of the command itself.
    """
    if tx.decisions and command_version(tx.db) >= versions.DECISIONS_SINCE:
        for number, entry in enumerate(tx.decisions, 1):
            _put(tx, entry, "", number)


def _put(tx: Transaction, entry: c.AuditEntry, user: str, number: int) -> None:
    """Write `entry` as this command's entry `number`.

    If `entry.replaces` is set, it is the Raft log index of an earlier command for the same request. The entry then
    overwrites that command's own entry instead.
    """
    row_id = _row_id(entry.replaces, _OWN_ENTRY) if entry.replaces else _row_id(tx.index, number)
    counted = (row_id, tx.at, entry.first_at, entry.count, entry.outcome.value)
    named = (user, entry.project, entry.action, entry.credential, entry.address, entry.target)
    details = dict(entry.details)
    earlier = tx.db.execute("SELECT details FROM audit WHERE id = ?", (row_id,)).fetchone() if entry.replaces else None
    if earlier:
        # The row being replaced is the only record of the request's earlier changes, so merge them into the new entry.
        details = audited_settings.merged(json.loads(earlier[0]), details)
    tx.db.execute(_PUT, (*counted, *named, codec.canonical_json(details)))


def _row_id(log_index: int, number: int) -> int:
    return (log_index << _ROW_BITS) | number
