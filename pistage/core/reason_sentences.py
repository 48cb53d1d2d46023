"""Turns the stored reasons of runs, tasks and deployments into sentences and API values.

A reason has a code and fields, from which `SENTENCES` builds the sentence. Some reasons hold a finished `message`
instead. Stored messages can never be edited, so `displayed` rewrites them into the wording that users should see.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, Final

from pistage.core import limits
from pistage.core.reasons import Reason, ReasonCode, Wordings, problem_in
from pistage.core.wording import displayed, reason_in

#: The sentence for each code, built from the reason's fields `r`. The sentences are not stored, so their wording may
#: change. Keep the prefixes "task ", "needs ", "reused from " and "waits", which released clients match.
#: `r.more` is the number of entries that were left out of a long list. `r.cause` is the sentence of a nested reason.
SENTENCES: Final[Wordings] = {
    ReasonCode.TASK_ENDED: lambda r: f"task {r.task!r}: {r.cause}",
    ReasonCode.ALLOWED_FAILURES: lambda r: f"allowed failures ({r.count}): {', '.join(r.tasks)}",
    ReasonCode.NOTHING_RAN: lambda r: (
        f"no step ran and nothing was reused: {'; '.join(r.causes)}" + (f"; and {r.more} more" if r.more else "")
    )[: limits.REASON_CHARS_MAX],
    ReasonCode.MATRIX_FAILED: lambda r: (
        f"{len(r.jobs) + r.more} of {r.total} matrix jobs failed: {', '.join(r.jobs)}"
        + (f" and {r.more} more" if r.more else "")
    ),
    ReasonCode.ITEMS_FAILED: lambda r: (
        f"{len(r.names) + r.more} of {r.total} items failed: {', '.join(r.names)}"
        + (f" and {r.more} more" if r.more else "")
    ),
    ReasonCode.CALL_ENDED: lambda r: f"is part of the call {r.task!r}, which ended {r.state}",
    ReasonCode.QUEUE_TIMEOUT: lambda r: (
        f"it waited for an agent for longer than its queue_timeout of {r.timeout_s:g} s"
    ),
    ReasonCode.RUN_DEADLINE: lambda r: f"the run exceeded its run_timeout of {r.timeout_s:g} s",
    ReasonCode.VOLUMES_LOST: lambda r: f"its shared volumes were lost with their agent: {r.cause}",
    ReasonCode.VOLUME_REMOVED: lambda r: f"the volume {r.volume!r} was removed, with the files of earlier tasks",
    ReasonCode.DRAIN_DEADLINE: lambda r: f"agent {r.agent} was drained, and the deadline has passed",
    ReasonCode.PROVIDER_TIMEOUT: lambda r: (
        f"the Git provider was unavailable for longer than the provider_wait of {r.timeout_s:g} s: {r.cause}"
    ),
    ReasonCode.UNMET_NEED: lambda r: f"needs {r.task!r}, which ended {r.state}",
    ReasonCode.NO_FAILURE: lambda _: "runs only after a failure, and nothing it needs has failed",
    ReasonCode.REUSED: lambda r: f"reused from {r.run}",
    ReasonCode.KEPT: lambda r: f"kept from {r.run}",
    ReasonCode.SUPERSEDED: lambda r: f"superseded by {r.run} in the concurrency group {r.group!r}",
    ReasonCode.NEWER_COMMIT: lambda r: f"pull request {r.pull_request} has a newer commit, {r.commit[:10]}",
    ReasonCode.REF_CHANGED: lambda r: f"{r.title} was {r.change}",
    ReasonCode.FAIL_FAST: lambda r: f"{r.job!r} failed",
    ReasonCode.RETRYING: lambda r: f"attempt {r.attempt} ended: {r.cause}",
    ReasonCode.WAITS_FOR_PROVIDER: lambda r: f"waits for the Git provider until {r.until}: {r.cause}",
    ReasonCode.WAITS_FOR_RUNS: lambda r: f"waits for {', '.join(r.causes)}; times out at {r.until}",
    ReasonCode.WAITS_FOR_TIME: lambda r: f"waits until {r.until}",
    ReasonCode.WAITS_FOR_PROBE: lambda r: (
        f"waits for its probe: attempt {r.attempts} exited with 75; repeats every {r.every_s:g} s until {r.until}"
    ),
    ReasonCode.RUN_MISSING: lambda r: f"{r.pipeline} of {r.time} ({_gap_text(r)})",
    ReasonCode.RUNS_TIMEOUT: lambda r: f"timed out waiting for {', '.join(r.causes)}",
    ReasonCode.PROBE_TIMEOUT: lambda r: (
        f"timed out waiting for its probe to succeed, after attempt {r.attempts}"
        if r.attempts
        else "timed out before any agent ran its probe"
    ),
    ReasonCode.APPROVAL_REJECTED: lambda r: f"rejected by {r.by}{r.comment and ': '}{r.comment}",
    ReasonCode.APPROVAL_EXPIRED: lambda _: "the approval timed out",
    ReasonCode.COMMIT_NOT_APPROVED: lambda _: "its commit was not approved",
    ReasonCode.ORDER_PENDING: lambda _: "waits for the leader to check the deployment order of its environment",
    ReasonCode.ENVIRONMENT_BUSY: lambda r: (
        f"waits for the environment {r.environment!r}, which {r.run} holds to deploy and test"
        if r.has_tests
        else f"waits for the environment {r.environment!r}, to which {r.run} is deploying"
    ),
    ReasonCode.ENVIRONMENT_FROZEN: lambda r: (
        f"waits for the environment {r.environment!r}, frozen by {r.by}: {r.comment}"
    ),
    ReasonCode.ENVIRONMENT_PAUSED: lambda r: (
        f"{pause_sentence(r.environment, r.pauses)}; "
        + ("check that nothing is still deploying, then " if "lost" in r.pauses else "")
        + f"let it through with `pistage environment resume {shlex.quote(r.environment)} --only {r.run_id}`"
    ),
    ReasonCode.ENVIRONMENT_MISSPELT: lambda r: (
        f"the new environment {r.environment!r} differs from the protected {r.similar!r} only in case or punctuation; "
        "correct `deploys`, or ask an admin to create it with `pistage environment set`"
    ),
    ReasonCode.DEPLOYMENT_SUPERSEDED: lambda r: f"superseded in {r.environment!r} by {r.run}",
    ReasonCode.DEPLOYMENT_INCOMPLETE: lambda r: f"the matrix job {r.job!r} failed",
    ReasonCode.AFTER_REFUSED_DEPLOYMENT: lambda r: f"comes after {r.task!r}, whose deployment was refused",
    ReasonCode.TEST_SUPERSEDED: lambda r: (
        f"superseded in {r.environment!r} by {r.run}, so this task cannot test its own deployment"
        if r.run
        else "superseded: the deployment that this task tests has been replaced; start a new run"
    ),
    ReasonCode.ROLLBACK_ONLY: lambda r: f"this run only rolls back {r.task!r}",
    ReasonCode.ROLLBACK_FIRST: lambda r: (
        f"superseded in {r.environment!r} by the rollback {r.run}"
        + (
            f", which needed the slot of this run; deploy it afterwards with `pistage retry {r.retry} --failed`"
            if r.retry
            else ""
        )
    ),
}


def sentence_of(stored: str) -> str:
    """Return the sentence for a stored reason of any release."""
    try:
        return Reason.load(stored).worded(SENTENCES, displayed)
    except AttributeError, KeyError, TypeError, ValueError:
        # An older master has stored a user's text that looks like a coded reason, but lacks the expected fields.
        return stored


def pause_sentence(environment: str, kinds: Sequence[str]) -> str:
    """Say that a deployment waits for a paused environment. The sentence does not say how to resume it."""
    return f"waits for the environment {environment!r}, which is {paused_text(kinds)}"


def paused_text(kinds: Sequence[str]) -> str:
    """Describe the pauses of an environment, as in "paused by a freeze and a rollback"."""
    return "paused by " + " and ".join("a lost deployment" if kind == "lost" else f"a {kind}" for kind in kinds)


def cause_of(stored: str) -> dict[str, Any] | None:
    """Return the code and the fields of a stored reason, or None if it is empty."""
    if not stored:
        return None
    reason = Reason.load(stored)
    if reason.code is ReasonCode.TEXT:  # older masters stored sentences, from some of which the code can be recovered
        reason = reason_in(stored)
    return _with_problem(reason.as_json(displayed))


def _with_problem(cause: dict[str, Any]) -> dict[str, Any]:
    """Decode the field `problem`, which is stored as a string, in a cause and in the cause that it wraps."""
    if "problem" in cause:
        cause["problem"] = problem_in(cause["problem"])
    if isinstance(cause.get("cause"), dict):
        _with_problem(cause["cause"])
    return cause


def _gap_text(gap: SimpleNamespace) -> str:
    """Describe why a scheduled run that a task waits for is missing. `gap` holds the fields of `RUN_MISSING`.

    If nothing will start that run by itself, `gap` has a `schedule`, and the text adds the command that starts it.
    """
    texts = {
        "missing": "no run",
        "backfilling": "a backfill has still to run it",
        "backfill_stopped": "a backfill stopped before it; use `pistage schedule backfill` with --resume or --cancel",
    }
    state: str = texts.get(gap.state, gap.state)
    if not hasattr(gap, "schedule"):
        return state
    return f"{state}; run it with `pistage schedule run {shlex.quote(gap.schedule)} --at {gap.time}`"
