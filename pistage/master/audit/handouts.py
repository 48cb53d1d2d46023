"""The rows of secrets that are handed to an attempt."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from sqlite3 import Row

from aiohttp import hdrs, web

from pistage.core.commands import AuditEntry
from pistage.errors import Code, PistageError
from pistage.master.audit.requests import REFUSED_AS, entry_of
from pistage.master.audit.texts import SECRET_GIVEN_ACTION, printable, target_of_secret
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.attempt_queries import asking_attempt
from pistage.master.web.authentication import AGENT
from pistage.wire.secrets import RegistryLoginRequest, SecretsRequest


def handout_entries(request: web.Request, attempt: Row, names: Iterable[str]) -> list[AuditEntry]:
    """A row for each secret that the agent of this request gets. `attempt` is from `asking_attempt`."""
    entry = _entry_of_attempt(request, attempt)
    return [replace(entry, target=target_of_secret(name)) for name in names]


@asynccontextmanager
async def refusal_noted(
    request: web.Request, snapshot: Snapshot, asked: SecretsRequest | RegistryLoginRequest
) -> AsyncIterator[None]:
    """If the block refuses a secret to the attempt, the row of that refusal names its project and its run."""
    try:
        yield
    except PistageError as refusal:
        if refusal.code is Code.FORBIDDEN:
            request[REFUSED_AS] = _entry_of_attempt(request, await asking_attempt(snapshot, asked, request.get(AGENT)))
        raise


def _entry_of_attempt(request: web.Request, attempt: Row) -> AuditEntry:
    entry = entry_of(request, SECRET_GIVEN_ACTION)
    return replace(
        entry,
        user=printable(f"agent:{attempt['agent_name']}"),
        credential=entry.credential or ("cluster token" if request.headers.get(hdrs.AUTHORIZATION) else "none"),
        project=attempt["project"],
        details={
            "run": attempt["run_id"],
            "pipeline": printable(attempt["name"]),
            "task": printable(attempt["task_name"]),
            "attempt": attempt["attempt_id"],
        }
        | {key: printable(attempt[key]) for key in ("repository", "ref", "commit") if attempt["repository_id"]},
    )
