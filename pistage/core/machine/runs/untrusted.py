"""Untrusted runs: each is of a stranger, who names only what is open, and shares no group or cache with others."""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version, has_allow_list
from pistage.core.machine.outcome import Transaction
from pistage.core.plans import untrusted
from pistage.core.plans.plan import Plan

#: Whether a run is counted apart, being untrusted or of a backfill, as an expression of SQL.
IS_APART: Final = f"""(run.is_backfill OR run.is_untrusted IS NOT NULL AND EXISTS (
  SELECT 1 FROM meta WHERE key = 'command_version' AND CAST(value AS INTEGER) >= {versions.ALLOW_LISTS_SINCE}))"""
#: Selects the fields of `RunBegun`.
BEGUN: Final = f"SELECT id, queue, concurrency, project, {IS_APART} FROM run"
_OPEN_RECEIVERS: Final = """
SELECT name FROM receiver WHERE project = ? AND IIF(json_valid(spec), json_extract(spec, '$.allows_untrusted'), 0)
"""
_CLOSED_QUEUE: Final = "SELECT 1 FROM queue WHERE name = ? AND NOT allows_untrusted"


def confined(db: sqlite3.Connection, project: str, plan: Plan) -> tuple[Plan, tuple[str, ...]]:
    """A stranger's plan with no more than the project has opened, and notes on what was left out."""
    if not has_allow_list(db):
        return plan, ()
    receivers = {name for (name,) in db.execute(_OPEN_RECEIVERS, (project,))}
    is_queue_open = db.execute(_CLOSED_QUEUE, (plan.queue,)).fetchone() is None  # without settings it is only a name
    return untrusted.confined(plan, receivers=receivers, is_queue_open=is_queue_open)


def stranger_of(tx: Transaction, *, is_untrusted: bool, known: str | None, run_id: str) -> str | None:
    """The stranger of an untrusted run: the `known` one, else the run alone.

    None for a trusted run, and while a master is too old to keep strangers apart.
    """
    if not is_untrusted or command_version(tx.db) < versions.STRANGERS_SINCE:
        return None
    return known or f"run {run_id}"


def of_pull_request(webhook: str, pull_request: int | None) -> str | None:
    """The stranger of the runs that a webhook makes for a pull request."""
    return None if pull_request is None else f"pull request {pull_request} of {webhook}"


def group_space(project: str, stranger: str | None, repository_id: str | None = None) -> str:
    """Among which runs the name of a concurrency group counts. It has no slash: the group follows after one."""
    if stranger is not None:
        return f"{project}:{stranger.replace('/', '%2F')}"
    return project if repository_id is None else f"{project}:repository {repository_id}"
