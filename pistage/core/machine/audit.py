"""Writes and removes the rows of the audit trail."""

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

_ROW_BITS: Final = 20  # an id is the index in the log and a counter, as that of an event
#: Commands that recognise a repeated request, and answer it with `is_new` false.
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
_PUT: Final = """
INSERT INTO audit (id, at, first_at, count, outcome, user, project, action, credential, address, target, details)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
ON CONFLICT (id) DO UPDATE SET outcome = excluded.outcome, project = excluded.project, details = excluded.details,
  user = COALESCE(NULLIF(excluded.user, ''), user), credential = excluded.credential
"""
_FORGET: Final = "DELETE FROM audit WHERE id IN (SELECT id FROM audit WHERE at < ? ORDER BY at, id LIMIT ?)"


def carry_out(tx: Transaction, command: c.AuditCommand) -> dict[str, object]:
    """Add or remove rows."""
    if isinstance(command, c.ForgetAudit):
        return {"removed": tx.db.execute(_FORGET, (command.before, command.rows_max)).rowcount}
    for number, entry in enumerate(command.entries):
        _put(tx, entry, entry.user, number)
    return {}


def settings_before(tx: Transaction, command: c.Command) -> Settings | None:
    """Call this before a command with a row is carried out. None if the row is to show no settings."""
    is_shown = type(command) in audited_settings.ROWS_OF and command_version(tx.db) >= versions.DECISIONS_SINCE
    return audited_settings.settings_of(tx.db, command) if is_shown else None


def record_change(
    tx: Transaction,
    command: c.Command,
    value: Mapping[str, object],
    entry: c.AuditEntry,
    before: Settings | None = None,
) -> None:
    """Write the row of a command that was carried out and answered `value`. A repeated request has its row."""
    if isinstance(command, _DONE_ONCE) and not value["is_new"]:
        return
    if before is not None:
        changes = dict(audited_settings.changes_between(before, audited_settings.settings_of(tx.db, command)))
        if isinstance(command, c.RegisterAgent) and not changes:
            return  # it has only connected again
        if lost := cast("list[list[Any]]", value.get(LOST)):
            changes["dependents"] = names_of(lost)
        entry = replace(entry, details={**entry.details, **changes})
    if isinstance(found := value.get("audited"), dict):  # what only the state knows
        entry = replace(entry, details={**entry.details, **found})
    _put(tx, entry, entry.user or str(value.get("owner", "")), 0)  # only the state knows whose link logs in


def record_decisions(tx: Transaction) -> None:
    """Write the rows of what the cluster has decided by itself. The first id is left to the command's own row."""
    if tx.decisions and command_version(tx.db) >= versions.DECISIONS_SINCE:
        for number, entry in enumerate(tx.decisions, 1):
            _put(tx, entry, "", number)


def _put(tx: Transaction, entry: c.AuditEntry, user: str, number: int) -> None:
    row_id = entry.replaces << _ROW_BITS if entry.replaces else tx.index << _ROW_BITS | number
    counted = (row_id, tx.at, entry.first_at, entry.count, entry.outcome.value)
    named = (user, entry.project, entry.action, entry.credential, entry.address, entry.target)
    details = dict(entry.details)
    if entry.replaces and (earlier := tx.db.execute("SELECT details FROM audit WHERE id = ?", (row_id,)).fetchone()):
        details = audited_settings.merged(json.loads(earlier[0]), details)  # only the state knows its earlier changes
    tx.db.execute(_PUT, (*counted, *named, codec.canonical_json(details)))
