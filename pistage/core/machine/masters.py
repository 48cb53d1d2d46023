"""Stores the cluster id, the addresses of the masters, and the command version that all masters support."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection
from typing import assert_never

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import idle_time, last_passes, meta, status_scopes
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.schedule_history import schedule_results
from pistage.errors import Code, PistageError


def carry_out(
    tx: Transaction, command: c.FoundCluster | c.RegisterMaster | c.RaiseVersion | c.ConfirmRestore | c.RecordBackup
) -> dict[str, object]:
    """Apply a command that concerns the masters or the cluster as a whole."""
    match command:
        case c.FoundCluster():
            return initialize_cluster(tx, command)
        case c.RegisterMaster():
            return register(tx, command)
        case c.RaiseVersion():
            return raise_version(tx, command)
        case c.ConfirmRestore():
            # A restore from a backup leaves two marks. `RESTORE` suspends the deletion of expired data.
            tx.db.execute("DELETE FROM meta WHERE key = ?", (meta.RESTORE,))
            # `WAS_RESTORED` makes each new environment start paused, as it may have had deployments that the backup
            # lacks. With `knows_environments`, the administrator confirms that there were none.
            if command.knows_environments:
                tx.db.execute("DELETE FROM meta WHERE key = ?", (meta.WAS_RESTORED,))
            return {}
        case c.RecordBackup():
            meta.put(tx.db, {meta.BACKUP_AT: str(tx.at)})
            return {}
        case _:
            assert_never(command)


def initialize_cluster(tx: Transaction, command: c.FoundCluster) -> dict[str, object]:
    """Set the cluster id, which cannot be changed afterwards."""
    known = meta.get(tx.db, "cluster_id")
    if known is not None and known != command.cluster_id:
        raise PistageError(Code.CONFLICT, f"this cluster has the id {known} already")
    meta.put(tx.db, {"cluster_id": command.cluster_id})
    return {"cluster_id": command.cluster_id}


def register(tx: Transaction, command: c.RegisterMaster) -> dict[str, object]:
    """Record a master's URL and the command version that it supports."""
    tx.db.execute(
        "INSERT INTO master (id, url, version, command_version, at) VALUES (?, ?, ?, ?, ?)"
        " ON CONFLICT (id) DO UPDATE SET url = excluded.url, version = excluded.version,"
        " command_version = excluded.command_version, at = excluded.at",
        (command.node_id, command.url, command.version, command.command_version, tx.at),
    )
    return {}


def delete_former_masters(db: sqlite3.Connection, members: Collection[str]) -> None:
    """Delete the addresses of masters that are no longer members."""
    marks = ", ".join("?" * len(members))
    db.execute(f"DELETE FROM master WHERE id NOT IN ({marks})", sorted(members))


def command_version(db: sqlite3.Connection) -> int:
    """Return the highest command version that the leader may propose."""
    return int(meta.get(db, "command_version") or 1)


def has_allow_list(db: sqlite3.Connection) -> bool:
    """Return whether all masters are recent enough to enforce the allow lists for untrusted runs.

    These lists restrict which queues and notification channels untrusted runs may use. The same command version also
    counts untrusted runs separately, and limits each project to its share of the cluster-wide limits.
    """
    return command_version(db) >= versions.ALLOW_LISTS_SINCE


def raise_version(tx: Transaction, command: c.RaiseVersion) -> dict[str, object]:
    """Raise the cluster's command version, and run the data migrations for the new versions.

    A lower version has no effect.
    """
    before = command_version(tx.db)
    version = max(command.command_version, before)
    if before < versions.RESULTS_SINCE <= version:
        status_scopes.assign_all(tx.db)
    if before < versions.IDLE_TIME_SINCE <= version:
        idle_time.begin_all(tx.db)
    if before < versions.DATES_SINCE <= version:
        schedule_results.adopt_earlier(tx)
    if before < versions.FAILED_ATTEMPTS_SINCE <= version:
        last_passes.replace_earlier_results(tx.db)
    if before < versions.INTERVALS_SINCE <= version:
        schedule_results.adopt_intervals(tx)
    if before < versions.FAILURE_RULES_SINCE <= version:
        meta.put(tx.db, {meta.RULES_AT: str(tx.at)})
    meta.put(tx.db, {"command_version": str(version)})
    return {"command_version": version}
