"""Explains to the administrator which changes a restore or recovery has undone, as far as the older state shows."""

from __future__ import annotations

import shlex
import sqlite3
from collections.abc import Iterator, Sequence
from typing import Final

from pistage.core.machine import meta
from pistage.core.machine.cluster import restores
from pistage.master.state.queries import backup_queries
from pistage.master.state.timestamps import rfc3339

_NAMED_MAX: Final = 50


def describe_reverted_changes(db: sqlite3.Connection) -> Iterator[str]:
    """Yield the lines of a report on what restoring a backup has undone, such as lost runs and revoked tokens that are
    valid again.

    `db` is the restored state. `restores.mark_restored` must already have been called on it.
    """
    mark = restores.mark_of(db)
    assert mark is not None, "the state was restored"
    effects = backup_queries.restore_effects(db, mark)
    yield f"everything that happened after {rfc3339(mark.state_at)} is undone:"
    yield "- later runs are lost, and a repeated request or webhook delivery starts its run again"
    if effects.cancelled_runs:
        yield "- these runs are cancelled, because they may have finished since; retry those that you still need:"
        yield from (f"    {_retry_command(title, project)}" for title, project in effects.cancelled_runs)
    if effects.skipped_downstream_runs:
        yield (
            "- these downstream runs were due, and are skipped because they may have run already:"
            f" {_listed(effects.skipped_downstream_runs)}"
        )
    yield "- later deployments are unknown, so the next one of each environment needs an admin's approval"
    if effects.due_count:
        yield f"- notifications that were pending then are repeated: {effects.due_count}"
    if effects.skipping_schedule_count:
        yield (
            "- schedules skip their occurrences until now, because these may have run already:"
            f" {effects.skipping_schedule_count}"
        )
    if effects.unseen_repositories:
        yield (
            "- commits pushed to these repositories before the masters read them again get cancelled runs,"
            f" because they may have run already; retry the runs that you need: {_listed(effects.unseen_repositories)}"
        )
    if effects.admitted_agents:
        yield f"- these agents are admitted; revoke any that you revoked since: {_listed(effects.admitted_agents)}"
    if effects.open_invitation_count:
        yield f"- join tokens are valid again, even if they were used or revoked since: {effects.open_invitation_count}"
    yield "- agents that joined later need a new join token"
    if effects.users:
        yield (
            "- these users have the passwords, roles and tokens that they had then; remove any that you "
            f"removed since: {_listed(effects.users)}"
        )
    yield "- if the cluster token was retired since, it is accepted again"
    if effects.public_projects:
        yield (
            "- anybody can read these projects, even if they were made private since:"
            f" {_listed(effects.public_projects)}"
        )
    yield (
        "- secrets, environments, branch suspensions, actions, triggers, notification channels, pins and "
        "retention are as they were then: repeat later changes"
    )
    number = meta.counted_from(db)  # a restore skips ahead, so that no number issued since the backup is reused
    if number:
        yield f"runs, and versions of actions and secrets, are numbered from {number + 1}"


def _retry_command(title: str, project: str) -> str:
    return f"pistage retry --failed --project {shlex.quote(project)} {shlex.quote(title)}"


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(names[:_NAMED_MAX]) + more
