"""Restricts and isolates untrusted runs.

Each untrusted run belongs to an external contributor ("stranger" in identifiers). It can use only the queues and
notification channels that allow untrusted runs, and shares no concurrency groups or caches with other contributors.
"""

from __future__ import annotations

import hashlib
import sqlite3
from typing import Final

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version, has_allow_list
from pistage.core.machine.outcome import Transaction
from pistage.core.plans import untrusted
from pistage.core.plans.git import RemoteTree
from pistage.core.plans.plan import Plan

#: SQL expression: whether `run` is counted separately for run limits, because it is untrusted or part of a backfill.
#: `is_untrusted` is 1 or NULL. The subquery tests that all masters are recent enough to count such runs separately.
IS_COUNTED_SEPARATELY: Final = f"""(run.is_backfill OR run.is_untrusted IS NOT NULL AND EXISTS (
  SELECT 1 FROM meta WHERE key = 'command_version' AND CAST(value AS INTEGER) >= {versions.ALLOW_LISTS_SINCE}))"""
#: Selects the fields of `RunActivated`.
STARTED_RUNS: Final = f"SELECT id, queue, concurrency, project, {IS_COUNTED_SEPARATELY} FROM run"
# Selects a project's notification channels that allow untrusted runs. A channel with corrupt JSON does not.
_OPEN_RECEIVERS: Final = """
SELECT name FROM receiver WHERE project = ? AND IIF(json_valid(spec), json_extract(spec, '$.allows_untrusted'), 0)
"""
_CLOSED_QUEUE: Final = "SELECT 1 FROM queue WHERE name = ? AND NOT allows_untrusted"
# Selects a row if an untrusted run is forbidden to use an action.
#   ?1  the project
#   ?2  the action's name
#   ?3  the text of the run's pipeline file, or NULL. If the project has registered this text as an action, the file is
#       the project's own, and the query selects nothing.
_CLOSED_ACTION: Final = """
SELECT 1 FROM action WHERE project = ?1 AND name = ?2 AND NOT allows_untrusted
AND NOT EXISTS (SELECT 1 FROM action WHERE project = ?1 AND text = ?3)
"""


def confined(db: sqlite3.Connection, project: str, plan: Plan) -> tuple[Plan, tuple[str, ...]]:
    """Restrict the plan of an untrusted run to the queues and notification channels that allow untrusted runs.

    Return the new plan, and notes for users on what was removed.
    """
    if not has_allow_list(db):
        return plan, ()
    receivers = {name for (name,) in db.execute(_OPEN_RECEIVERS, (project,))}
    # A queue without settings is only a name, so it is always allowed.
    is_queue_open = db.execute(_CLOSED_QUEUE, (plan.queue,)).fetchone() is None
    return untrusted.confined(plan, receivers=receivers, is_queue_open=is_queue_open)


def closed_action(db: sqlite3.Connection, project: str, plan: Plan, submitted: str | None) -> str | None:
    """Return the name of a registered action that the plan uses although it is closed to untrusted runs, or None.

    `submitted` is the text of the pipeline file, or None if the file comes from a repository. If the submitted file is
    itself a registered action, it belongs to the project and may use any action.
    """
    if command_version(db) < versions.ENVIRONMENT_RULES_SINCE:  # older masters do not restrict actions
        return None
    # A pin records an action or file that the plan uses. Only the pins of registered actions have a version above 0.
    names = (pin.name for pin in plan.pins if pin.version)
    return next((name for name in names if db.execute(_CLOSED_ACTION, (project, name, submitted)).fetchone()), None)


def contributor_key(tx: Transaction, *, is_untrusted: bool, known: str | None, run_id: str) -> str | None:
    """Return the string that identifies the external contributor behind an untrusted run, such as a fork's run.

    Runs with different strings share no caches or concurrency groups. `known` is the contributor's identifier, if the
    caller has one. Without `known`, the result is unique to this run. Return None for a trusted run, and while any
    master is too old to isolate contributors.
    """
    if not is_untrusted or command_version(tx.db) < versions.CONTRIBUTOR_ISOLATION_SINCE:
        return None
    return known or f"run {run_id}"


def remote_contributor(db: sqlite3.Connection, user: str, remote: RemoteTree) -> str:
    """Return the contributor label for a user's remote runs (`pistage run --remote`) of one repository.

    An example is "remote runs of shop by ann (3f2a9c1b7d4e)". A later user or repository can get the same name, and
    must not inherit the label. The label therefore ends with a digest of the user's creation time (0 if the user has no
    row) and the repository's id.
    """
    added = db.execute("SELECT at FROM user WHERE name = ?", (user,)).fetchone()
    identity = f"{0 if added is None else added[0]} {remote.repository_id}"
    return f"remote runs of {remote.repository} by {user} ({hashlib.sha256(identity.encode()).hexdigest()[:12]})"


def of_pull_request(webhook: str, pull_request: int | None) -> str | None:
    """Return the label that groups a webhook's untrusted runs for one pull request, to isolate them from others.

    An example is "pull request 7 of NAME", where NAME identifies the webhook. Return None if there is no pull request.
    """
    return None if pull_request is None else f"pull request {pull_request} of {webhook}"


def group_namespace(project: str, stranger: str | None, repository_id: str | None = None) -> str:
    """Return the prefix that keeps a run's concurrency group apart from equally named groups elsewhere.

    Each project, repository and external contributor (`stranger`) has its own prefix. It contains no slash, because a
    slash separates it from the group name.
    """
    if stranger is not None:
        return f"{project}:{stranger.replace('/', '%2F')}"
    return project if repository_id is None else f"{project}:repository {repository_id}"
