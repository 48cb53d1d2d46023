"""Converts the reason for the state of a run, task or deployment to and from the string that the database stores.

A `Reason` is a code with fields, such as `FAIL_FAST` with `job="lint"`. All masters must store the same string, so the
format depends on the command version that all of them support. From version 7, they store the code and its fields.
Before that, they store an English sentence, such as "'lint' failed".
"""

from __future__ import annotations

import sqlite3
from typing import Final

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.machine.deployment_tests import ALREADY_REPLACED, superseded_text
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.reasons import Reason, ReasonCode, Wordings
from pistage.core.values.stable_unicode import stable_repr

#: What masters store before command version 7. Never edit or extend this; views use `core.reason_sentences`.
#: Each function gets the reason `r`. Two idioms add a text only if the field `x` is set: `text * bool(r.x)`, and
#: `r.x and text`. For example, `" and 2 more" * bool(r.more)` is "" if `more` is 0. `*` binds more tightly than `+`.
RELEASED_TEXT: Final[Wordings] = {
    ReasonCode.TASK_ENDED: lambda r: f"task {stable_repr(r.task)}: {r.cause}",
    ReasonCode.ALLOWED_FAILURES: lambda r: f"{r.count} that may fail did: {', '.join(r.tasks)}",
    ReasonCode.NOTHING_RAN: lambda r: (
        f"no step ran and nothing was reused: {'; '.join(r.causes)}" + f"; and {r.more} more" * bool(r.more)
    )[: limits.REASON_CHARS_MAX],
    ReasonCode.MATRIX_FAILED: lambda r: (
        f"{len(r.jobs) + r.more} of {r.total} legs failed: {', '.join(r.jobs)}" + f" and {r.more} more" * bool(r.more)
    ),
    ReasonCode.QUEUE_TIMEOUT: lambda r: f"it waited for a place for longer than its queue_timeout of {r.timeout_s:g} s",
    ReasonCode.VOLUMES_LOST: lambda r: f"the volumes that it shares are lost with their agent: {r.cause}",
    ReasonCode.UNMET_NEED: lambda r: f"needs {stable_repr(r.task)}, which ended {r.state}",
    ReasonCode.NO_FAILURE: lambda _: "runs only after a failure, and nothing it needs has failed",
    ReasonCode.REUSED: lambda r: f"reused from {r.run}",
    ReasonCode.KEPT: lambda r: f"kept from {r.run}",
    ReasonCode.SUPERSEDED: lambda r: f"{r.run} took its place in the concurrency group {stable_repr(r.group)}",
    ReasonCode.NEWER_COMMIT: lambda r: f"pull request {r.pull_request} has a newer commit, {r.commit[:10]}",
    ReasonCode.REF_CHANGED: lambda r: r.title + (" was reopened" if r.change == "reopened" else f" was {r.change}"),
    ReasonCode.FAIL_FAST: lambda r: f"{stable_repr(r.job)} failed",
    ReasonCode.RETRYING: lambda r: f"attempt {r.attempt} ended: {r.cause}",
    ReasonCode.APPROVAL_REJECTED: lambda r: f"rejected by {r.by}{r.comment and ': '}{r.comment}",
    ReasonCode.APPROVAL_EXPIRED: lambda _: "nobody approved it in time",
    ReasonCode.COMMIT_NOT_APPROVED: lambda _: "its commit was not approved",
    ReasonCode.ORDER_PENDING: lambda _: "waits for the leader to compare it with the deployments of its environment",
    ReasonCode.ENVIRONMENT_BUSY: lambda r: (
        f"waits for the environment {stable_repr(r.environment)}, which {r.run} holds to deploy and test"
        if r.has_tests
        else f"waits for the environment {stable_repr(r.environment)}, to which {r.run} is deploying"
    ),
    ReasonCode.ENVIRONMENT_FROZEN: lambda r: (
        f"waits for the environment {stable_repr(r.environment)}, frozen by {r.by}: {r.comment}"
    ),
    ReasonCode.DEPLOYMENT_SUPERSEDED: lambda r: f"superseded in {stable_repr(r.environment)} by {r.run}",
    ReasonCode.DEPLOYMENT_INCOMPLETE: lambda r: f"the matrix job {stable_repr(r.job)} failed",
    ReasonCode.AFTER_REFUSED_DEPLOYMENT: lambda r: f"comes after {stable_repr(r.task)}, whose deployment was refused",
    ReasonCode.TEST_SUPERSEDED: lambda r: superseded_text(r.environment, r.run) if r.run else ALREADY_REPLACED,
    ReasonCode.ROLLBACK_ONLY: lambda r: f"this run only rolls back {stable_repr(r.task)}",
    ReasonCode.ROLLBACK_FIRST: lambda r: (
        f"superseded in {stable_repr(r.environment)} by the rollback {r.run}"
        + f", which needed the slot of this run; deploy it afterwards with `pistage retry {r.retry} --failed`"
        * bool(r.retry)
    ),
}


def stored_reason(tx: Transaction, reason: Reason | str) -> str:
    """Return the value for a `reason` column or event field. A string is a message without a code."""
    if not reason:
        return ""
    coded = ReasonCode.TEXT.of(message=reason) if isinstance(reason, str) else reason
    if command_version(tx.db) >= versions.REASON_CODES_SINCE:
        return coded.dump()
    return coded.worded(RELEASED_TEXT)


def loaded_reason(db: sqlite3.Connection, stored: str) -> Reason:
    """Reverse `stored_reason`. Before command version 7, text that resembles a code is still text."""
    if command_version(db) >= versions.REASON_CODES_SINCE:
        return Reason.load(stored)
    return ReasonCode.TEXT.of(message=stored)


def task_ended(db: sqlite3.Connection, task: str, stored: str) -> Reason:
    """Return the reason of a run whose state follows from one task. `stored` is that task's reason."""
    return ReasonCode.TASK_ENDED.of(task=task, cause=loaded_reason(db, stored))
