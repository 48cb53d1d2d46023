"""API routes for the audit log: listing its entries, and collecting entries from other masters on the leader."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage.api_types.audit import AuditRow
from pistage.core import codec
from pistage.core.commands import AuditEntry, AuditOutcome, RecordAudit
from pistage.core.wording import displayed_fields
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.logs.request import time_in
from pistage.master.api.pagination import limit_in, page
from pistage.master.audit.changes import changes_in
from pistage.master.audit.descriptions import action_of, printable
from pistage.master.audit.recorder import AUDIT_PATH
from pistage.master.audit.requests import AuditedRoute
from pistage.master.state.queries.access import audit_queries
from pistage.master.state.queries.access.audit_queries import AuditFilter
from pistage.master.state.timestamps import FOREVER, rfc3339
from pistage.master.web import http
from pistage.master.web.http import Handler
from pistage.master.web.permissions import Permission
from pistage.value import replace

# The time and the id of the entry before which a page starts.
_CURSOR: Final = re.compile(r"([0-9]{1,15})-([0-9]{1,18})")
_LATEST_TIME_MS: Final = FOREVER - 1  # the largest integer that SQLite can store
_LOWEST_ID: Final = 0
#: The audit action for removing a project. After it, the project's name may belong to a different project.
PROJECT_REMOVED: Final = "projects.remove"


class AuditHandlers(ClientHandlers, kw_only=False):
    """The routes that list the audit log and receive audit entries from other masters."""

    @Route(
        "GET",
        "/api/v1/audit",
        Permission.ADMIN,
        By.READ,
        query="since until user action outcome limit cursor",
        answers={200: PageOf(AuditRow)},
    )
    @summary("""List the audit log of the project, newest first; ?since= &until= &user= &action= &outcome= &limit=
    &cursor=. A cluster administrator who specifies no project gets the entries of all projects.""")
    async def list(self, request: web.Request) -> web.Response:
        is_operator = self.callers.caller_of(request).is_operator
        project = None if is_operator and "project" not in request.query else self.callers.project_of(request)
        wanted = _filter_in(request, project)
        limit = limit_in(request)
        async with self.replica.reader.snapshot() as snapshot:
            if project is not None and not is_operator:
                # Hide the entries of an earlier project that had the same name.
                removed_at = await audit_queries.last_done(snapshot, PROJECT_REMOVED, project)
                visible_since = 0 if removed_at is None else removed_at + 1
                wanted = replace(wanted, since=max(wanted.since, visible_since))
            # Read one extra row to learn whether there is a next page.
            rows = await audit_queries.newest_rows(snapshot, wanted, limit + 1)
            cursor = None
            if len(rows) > limit:
                last_shown = rows[limit - 1]
                cursor = f"{last_shown['at']}-{last_shown['id']}"
            return await page(snapshot, [_view(row) for row in rows[:limit]], cursor)

    @Route("POST", AUDIT_PATH, Permission.PEER, By.LEADER)
    @summary("Add entries from another master to the audit log.")
    async def take(self, request: web.Request) -> web.Response:
        entries = codec.from_json(tuple[AuditEntry, ...], await http.read_body(request))
        # `replaces` is the Raft log index of an earlier entry to overwrite. Clear it, so that entries are only added.
        await self.replica.propose(RecordAudit(entries=tuple(replace(one, replaces=0) for one in entries)))
        return web.Response(status=204)


def audited_routes(routes: Sequence[Route]) -> Mapping[Handler, AuditedRoute]:
    """Map each request handler to the description of its route that the audit log needs.

    The description includes the action name to record, and whether the route modifies anything.
    """
    return {
        route.handler: AuditedRoute(
            action=action_of(route.method, route.template),
            permission=route.permission,
            is_change=route.is_change and route.is_audited,
            is_by_leader=route.by is By.LEADER,
            can_create=201 in route.answers,
        )
        for route in routes
    }


def _filter_in(request: web.Request, project: str | None) -> AuditFilter:
    query = request.query
    # Entries are ordered by (time, id), and only those that sort before the pair `before` are listed. Both `until` and
    # the cursor give such a limit, and the earlier limit applies.
    before = (time_in(request, "until", _LATEST_TIME_MS), _LOWEST_ID)
    if (cursor := query.get("cursor")) is not None:
        found = _CURSOR.fullmatch(cursor)
        if found is None:
            raise PistageError(Code.USAGE, f"cursor: expected the `next` of a page, got {cursor[:50]!r}")
        before = min(before, (int(found[1]), int(found[2])))
    outcome = query.get("outcome")
    if outcome is not None and outcome not in set(AuditOutcome):
        raise PistageError(Code.USAGE, f"outcome: expected one of {', '.join(AuditOutcome)}, got {outcome[:50]!r}")
    return AuditFilter(
        since=time_in(request, "since", 0),
        before=before,
        user=printable(query["user"]) if "user" in query else None,
        action=printable(query["action"]) if "action" in query else None,
        project=project,
        outcome=None if outcome is None else AuditOutcome(outcome),
    )


def _details(row: Row) -> dict[str, str | int | bool]:
    """Decode the JSON in the `details` column of an audit log entry for display.

    Messages that Pistage generated are translated from their stored wording to the wording shown to users. Text that
    users wrote is left unchanged.
    """
    # For these two actions, Pistage generates the field `reason`. For all others, a user writes `reason`, and only
    # `unknown_starter` is generated: it says why Pistage cannot tell who started a run.
    is_own_reason = row["action"] in {"tokens.remove", "secrets.suspend"}
    generated_field = "reason" if is_own_reason else "unknown_starter"
    return displayed_fields(json.loads(row["details"]), generated_field)


def _view(row: Row) -> AuditRow:
    details = _details(row)
    return {
        "id": row["id"],
        "at": rfc3339(row["at"]),
        "user": row["user"],
        "credential": row["credential"],
        "address": row["address"],
        "project": row["project"],
        "action": row["action"],
        "target": row["target"],
        "details": details,
        "changes": changes_in(details),
        "outcome": row["outcome"],
        "count": row["count"],
        "first_at": rfc3339(row["first_at"] or row["at"]),
    }
