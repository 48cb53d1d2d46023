"""Audit log entries for secrets that are handed to an attempt or denied to it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from sqlite3 import Row

from aiohttp import web

from pistage.core.commands import AuditEntry, AuditOutcome
from pistage.errors import Code, PistageError
from pistage.master.audit.descriptions import SECRET_GIVEN_ACTION, printable, target_of_secret
from pistage.master.audit.requests import REFUSED_AS, REFUSED_SECRETS, entry_of_agent
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.attempt_queries import requesting_attempt
from pistage.master.web.authentication import AGENT
from pistage.value import replace
from pistage.wire.secrets import RegistryLoginRequest, SecretsRequest


def handout_entries(request: web.Request, attempt: Row, names: Iterable[str]) -> list[AuditEntry]:
    """Return one audit log entry for each secret in `names`, recording that it was sent to the requesting agent.

    An attempt is one execution of a task by an agent. `attempt` is its database row, from `requesting_attempt`.
    """
    entry = _entry_of_attempt(request, attempt)
    return [replace(entry, target=target_of_secret(name)) for name in names]


def note_refused(request: web.Request, attempt: Row, reasons: Mapping[str, str]) -> None:
    """Prepare one audit log entry for each secret that was denied to an attempt.

    The entries are attached to the HTTP request, and are written when that request is rejected. `reasons` maps the name
    of each secret to the reason for the denial.
    """
    entry = request[REFUSED_AS] = _entry_of_attempt(request, attempt)
    refused = replace(entry, outcome=AuditOutcome.REFUSED)
    request[REFUSED_SECRETS] = [
        replace(refused, target=target_of_secret(name), details={**entry.details, "reason": printable(reason)})
        for name, reason in reasons.items()
    ]


@asynccontextmanager
async def refusal_noted(
    request: web.Request,
    snapshot: Snapshot,
    asked: SecretsRequest | RegistryLoginRequest,
    explain: Callable[[Row], Awaitable[Mapping[str, str]]] | None = None,
) -> AsyncIterator[None]:
    """Audit any denial of secrets to an attempt that occurs inside the `async with` statement.

    A denial is a PistageError `forbidden`. For each denied secret, an audit log entry that names the attempt's project
    and run is attached to the request. The error is then re-raised.

    The optional callback `explain` returns the denied secrets with their reasons. By default, the secret's name is
    taken from the error's `secret` detail.
    """
    try:
        yield
    except PistageError as refusal:
        if refusal.code is Code.FORBIDDEN:
            attempt = await requesting_attempt(snapshot, asked, request.get(AGENT))
            reasons = {str(refusal.details["secret"]): refusal.message} if "secret" in refusal.details else {}
            note_refused(request, attempt, reasons if explain is None else await explain(attempt))
        raise


def _entry_of_attempt(request: web.Request, attempt: Row) -> AuditEntry:
    entry = entry_of_agent(request, SECRET_GIVEN_ACTION, attempt["agent_name"])
    details = {
        "run": attempt["run_id"],
        "pipeline": printable(attempt["name"]),
        "task": printable(attempt["task_name"]),
        "attempt": attempt["attempt_id"],
    }
    if attempt["repository_id"]:
        details |= {key: printable(attempt[key]) for key in ("repository", "ref", "commit")}
    return replace(entry, project=attempt["project"], details=details)
