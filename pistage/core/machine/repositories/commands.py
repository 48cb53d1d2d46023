"""Dispatches repository commands to the modules that apply them."""

from __future__ import annotations

from pistage.core import commands as c
from pistage.core.machine import commit_statuses, pull_comments
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories import file_schedules, heads, identities, setup


def carry_out(tx: Transaction, command: c.RepositoryCommand) -> dict[str, object]:
    """Apply a command for Git providers, repositories, refs, commit statuses or comments."""
    if isinstance(command, c.SetupCommand):
        return setup.carry_out(tx, command)
    if isinstance(command, c.IdentityCommand):
        return identities.carry_out(tx, command)
    if isinstance(command, c.FollowSchedules):
        return file_schedules.follow(tx, command)
    if isinstance(command, c.RecordStatus):
        return commit_statuses.record(tx, command)
    if isinstance(command, c.RecordComment):
        return pull_comments.record(tx, command)
    return heads.carry_out(tx, command)
