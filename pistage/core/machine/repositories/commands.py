"""Dispatches the commands about repositories."""

from __future__ import annotations

from pistage.core import commands as c
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories import heads, setup


def carry_out(tx: Transaction, command: c.RepositoryCommand) -> dict[str, object]:
    """Apply any of these commands."""
    if isinstance(command, c.SetupCommand):
        return setup.carry_out(tx, command)
    return heads.carry_out(tx, command)
