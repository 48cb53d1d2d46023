"""Marks a run as debugged before a user gets a debug shell in it.

Downstream runs inherit the mark, and so do retries that take over anything from the run. No command removes it.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.approvals import ApprovalTerms
from pistage.core.debug_marks import DebugMark, mark_in
from pistage.core.machine.outcome import Transaction
from pistage.core.plans.plan import Task
from pistage.core.plans.variants import and_variants
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError
from pistage.value import replace

_LIVE: Final = "SELECT 1 FROM attempt WHERE id = ? AND run_id = ? AND state = 'running'"
_TITLE: Final = "SELECT name || '#' || number FROM run WHERE id = ?"
_WAITING: Final = "SELECT position, terms FROM approval WHERE run_id = ? AND state = 'waiting' ORDER BY position"


def mark(tx: Transaction, command: c.MarkDebugged) -> dict[str, object]:
    """Record on a run that a user is about to open a debug shell in one of its attempts.

    Rejected if the attempt has finished, or if too many users have had a shell in the run.
    """
    if tx.db.execute(_LIVE, (command.attempt_id, command.run_id)).fetchone() is None:
        raise PistageError(
            Code.CONFLICT, f"the task {stable_repr(command.task)} has just ended", hint="see pistage why"
        )
    people = (command.owner, *command.known_by)
    if not all(add_debugger(tx, one, run_id=command.run_id, task=command.task, step=command.step) for one in people):
        raise PistageError(Code.CONFLICT, f"{limits.DEBUGGERS_MAX} people have had a shell in this run: no more may")
    return {}


def add_debugger(tx: Transaction, person: str, *, run_id: str, task: str, step: str) -> bool:
    """Record on a run that the user `person` opened a debug shell in it, unless that is already recorded.

    Return False if the run already lists the maximum number of such users.
    """
    (title,) = tx.db.execute(_TITLE, (run_id,)).fetchone()
    known = load_mark(tx.db, run_id) or DebugMark(by=(), at=tx.at, run=title, task=task)
    if person not in known.by:
        if len(known.by) >= limits.DEBUGGERS_MAX:
            return False
        _write(tx, run_id, replace(known, by=(*known.by, person)))
        _count_as_starter(tx, run_id, person)
        tx.record(run_id, "run_debugged", task=task, step=step, owner=person)
    return True


def load_mark(db: sqlite3.Connection, run_id: str) -> DebugMark | None:
    """Return the run's debug mark, or None if the run was not debugged."""
    row = db.execute("SELECT debugged FROM run WHERE id = ?", (run_id,)).fetchone()
    return None if row is None else mark_in(row[0])


def copy_to_retry(tx: Transaction, command: c.RetryRun) -> None:
    """Mark a retry as debugged if a user had a debug shell in the original run and may have affected the retry.

    That is the case if the retry inherits task results or checkpoints, or if the shell was in an upstream run.
    """
    known = load_mark(tx.db, command.retry_of)
    if known is None:
        return
    was_shell_upstream = known.is_of_cause
    if was_shell_upstream or command.kept or _has_checkpoints(tx.db, command.retry_of):
        _write(tx, command.run_id, known)


def copy_to_downstream(tx: Transaction, run_id: str, earlier_id: str) -> None:
    """Copy a run's debug mark to a downstream run, because the shell may have changed the upstream run's result."""
    if (known := load_mark(tx.db, earlier_id)) is not None:
        _write(tx, run_id, replace(known, is_of_cause=True))


def _has_checkpoints(db: sqlite3.Connection, run_id: str) -> bool:
    specs = db.execute("SELECT spec FROM task WHERE run_id = ? AND leg_of IS NULL", (run_id,)).fetchall()
    tasks: list[Task | None] = [codec.from_json_or_none(Task, spec) for (spec,) in specs]
    if None in tasks:  # an unreadable task might have a checkpoint
        return True
    variants = and_variants(filter(None, tasks))
    return any(artifact.is_resumed for task in variants for artifact in task.artifacts)


def _write(tx: Transaction, run_id: str, known: DebugMark) -> None:
    tx.db.execute("UPDATE run SET debugged = ? WHERE id = ?", (codec.to_json(DebugMark, known), run_id))


def _count_as_starter(tx: Transaction, run_id: str, owner: str) -> None:
    """Stop the user `owner`, who opened a debug shell in a run, from being that run's independent approver.

    The user may have modified the run. All pending approvals of the run therefore treat the user as having started the
    run.
    """
    for position, text in tx.db.execute(_WAITING, (run_id,)).fetchall():
        terms: ApprovalTerms = codec.from_json(ApprovalTerms, text)
        changed = codec.to_json(ApprovalTerms, replace(terms, starters=tuple(sorted({*terms.starters, owner}))))
        tx.db.execute("UPDATE approval SET terms = ? WHERE run_id = ? AND position = ?", (changed, run_id, position))
