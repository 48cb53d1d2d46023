"""Untrusted runs: each is of a stranger, and shares concurrency groups and caches only with runs of the same one."""

from __future__ import annotations

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction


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
