"""The middleware that records HTTP requests in the audit log. It wraps authentication and every handler.

An `AuditEntry` is a finished entry. A `RequestAuditEntry`, called `row`, builds a request's entry while its handler
runs. Inside `trail.witnessed_by(row)`, each Raft command that the handler proposes carries the latest version of that
entry, so that a change and its entry are stored together. `row.written` is the stored entry, or None.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from aiohttp import hdrs, web
from aiohttp.typedefs import Middleware

from pistage.core import commands as c
from pistage.core.access import ANONYMOUS
from pistage.core.commands import AuditEntry, AuditOutcome
from pistage.core.model import AgentInfo
from pistage.errors import PistageError
from pistage.master.access.directory import Directory
from pistage.master.audit.descriptions import (
    AGENT_JOIN_ACTION,
    SHORT_ID_CHARS,
    Details,
    details_of,
    printable,
    target_in,
)
from pistage.master.audit.recorder import AuditRecorder, RequestAuditEntry
from pistage.master.web.authentication import AGENT
from pistage.master.web.caller import ANONYMOUS_CALLER, CALLER, CONFIRM, TOKEN_PREFIX, project_named
from pistage.master.web.client_address import address_of
from pistage.master.web.http import Handler
from pistage.master.web.permissions import IN_PROJECT, INTERNAL, OPEN, Permission
from pistage.value import Frozen, Mutable, replace

#: The user name of a login attempt. It is recorded only if the user exists, because it may be a mistyped password.
CLAIMED_USER: Final = web.RequestKey("claimed_user", str)
#: The audit log entry for a rejection, set by handlers that know more than the request shows.
REFUSED_AS: Final = web.RequestKey("refused_as", AuditEntry)
#: One audit log entry for each secret that was denied to an attempt.
REFUSED_SECRETS: Final[web.RequestKey[list[AuditEntry]]] = web.RequestKey("refused_secrets")

_REJECTION_STATUSES: Final = frozenset({401, 403, 429})
# The id of the API token in an Authorization header.
_TOKEN_ID: Final = re.compile(rf"bearer +{TOKEN_PREFIX}([0-9a-f]{{12}})_", re.IGNORECASE)


class AuditedRoute(Frozen):
    """The properties of a route that the audit log needs."""

    action: str
    permission: Permission
    is_change: bool
    is_by_leader: bool
    can_create: bool  # the route responds with 201 when it creates a resource

    @property
    def is_witnessed(self) -> bool:
        """Return whether the Raft commands that this route proposes are stored together with an audit log entry.

        This is true for all routes that the leader must serve. Among the other routes, it is false for internal ones,
        such as an agent's session, and for webhook deliveries. Those write their entries separately.
        """
        return self.is_by_leader or self.permission not in {*INTERNAL, Permission.WEBHOOK}


_NO_ROUTE: Final = AuditedRoute(
    action="unknown", permission=Permission.PUBLIC, is_change=False, is_by_leader=False, can_create=False
)


def record_requests(trail: AuditRecorder, directory: Directory, routes: Mapping[Handler, AuditedRoute]) -> Middleware:
    """Return a middleware that writes an audit log entry for each write request, and counts rejections."""

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        route = routes.get(request.match_info.handler, _NO_ROUTE)
        audited = _AuditedRequest(trail, directory, request, route)
        row = RequestAuditEntry(audited.entry_for)
        try:
            with trail.witnessed_by(row if route.is_witnessed else None):
                response = await handler(request)
        except ConnectionError:  # the client disconnected during the response
            raise
        except Exception as error:
            await audited.record(row, _status_of(error))
            raise
        # A response that has already started is a stream, or was forwarded to the leader, which recorded the request.
        if not response.prepared:
            await audited.record(row, response.status)
        return response

    return middleware


def entry_of(request: web.Request, action: str) -> AuditEntry:
    """Return an audit log entry for a request, with its user, credential and client address."""
    user, credential = _sender_of(request)
    return AuditEntry(user=user, credential=credential, address=address_of(request), action=action)


def row_of_agent(request: web.Request, info: AgentInfo) -> RequestAuditEntry:
    """Prepare the audit log entry that records an agent's connection to the cluster.

    The entry is written only if the agent is new, or if its description, such as its name or labels, has changed.
    """
    is_invited = AGENT in request  # an agent with a join token was already audited when it joined
    entry = entry_of_agent(request, "agents.register" if is_invited else AGENT_JOIN_ACTION, info.name)
    return RequestAuditEntry(lambda _: replace(entry, target=printable(info.id)))


def entry_of_agent(request: web.Request, action: str, name: str) -> AuditEntry:
    """Return an audit log entry for a request from the agent with this name."""
    entry = entry_of(request, action)
    credential = entry.credential or ("cluster token" if request.headers.get(hdrs.AUTHORIZATION) else "none")
    return replace(entry, user=printable(f"agent:{name}"), credential=credential)


def _sender_of(request: web.Request) -> tuple[str, str]:
    """Return the name of a request's sender and a description of its credential."""
    caller = request.get(CALLER, ANONYMOUS_CALLER)
    if caller.name != ANONYMOUS:
        return caller.name, caller.credential
    if (agent_id := request.get(AGENT)) is not None:
        return printable(f"agent:{agent_id}"), printable(f"agent {agent_id}")
    token = _TOKEN_ID.match(request.headers.get(hdrs.AUTHORIZATION, ""))  # an expired or revoked token
    credential = f"token {token[1]}" if token else ""
    return "", credential


class _AuditedRequest(Mutable, kw_only=False):
    trail: AuditRecorder
    directory: Directory
    request: web.Request
    route: AuditedRoute

    async def record(self, row: RequestAuditEntry, status: int) -> None:
        """Record in the audit log whether an HTTP request succeeded, failed or was rejected.

        If the request has changed the state, its audit log entry `row` was stored with that change. That entry is then
        only corrected, if the HTTP `status` is an error.
        """
        is_refused = self._is_rejection(status)
        if row.written is not None:
            if status >= 400:
                await self.trail.correct(row.written, AuditOutcome.REFUSED if is_refused else AuditOutcome.FAILED)
        elif is_refused:
            await self._record_rejection(status)
        elif self._is_successful_change(status):  # no Raft command has carried an entry for it
            await self.trail.write_or_keep(self._entry(details={}))  # buffered in memory if it cannot be written now

    def _is_rejection(self, status: int) -> bool:
        # Authorization answers 404 for a project that the caller may not see. Such a request has been authenticated,
        # which sets CALLER, but has not passed authorization, which sets CONFIRM.
        is_foreign_project = status == 404 and CALLER in self.request and CONFIRM not in self.request
        return status in _REJECTION_STATUSES or is_foreign_project

    async def _record_rejection(self, status: int) -> None:
        """Write an entry for each newly denied secret. If there is none, count the rejection."""
        has_new_denials = await self.trail.write_refused(self.request.get(REFUSED_SECRETS, ()))
        if has_new_denials:
            return
        entry = self.request.get(REFUSED_AS) or self._entry(details={})
        details = {**entry.details, "status": status}
        self.trail.count_refusal(replace(entry, details=details, outcome=AuditOutcome.REFUSED))

    def _is_successful_change(self, status: int) -> bool:
        """Return whether a client with a credential has changed something. Public and internal routes do not count."""
        route = self.route
        if not route.is_change or status >= 400 or route.permission in OPEN | INTERNAL:
            return False
        is_repeat = route.can_create and status == 200  # a repeated request only returns what the first one created
        return not is_repeat

    def entry_for(self, command: c.Command) -> AuditEntry:
        """Build the audit log entry for a Raft command that this request proposes.

        If the request has no authenticated caller, as on a public route, the user is taken from the command.
        """
        return self._entry(details_of(command), None if CALLER in self.request else self._actor_of(command))

    def _actor_of(self, command: c.Command) -> tuple[str, str]:  # noqa: PLR0911 - one branch per command
        """Return the user and the credential that a command names. Each is "" if it is unknown."""
        match command:
            case c.LogIn(owner=owner, digest=digest):
                return owner, _session(digest)
            case c.UseLoginLink(digest=digest):
                return "", _session(digest)
            case c.LogOut(digest=digest) if session := self.directory.sessions.get(digest):
                return session.owner, _session(digest)
            case c.CreateToken(user=user, id=token_id):
                return user, f"token {token_id}"
            case c.SetPassword(user=user, by=digest):
                return user, f"invitation {digest[:SHORT_ID_CHARS]}"
            case c.AdmitAgent(agent_id=agent_id, invitation=digest):
                return printable(f"agent:{agent_id}"), f"invitation {digest[:SHORT_ID_CHARS]}"
            case c.RegisterMaster(node_id=node_id):
                return printable(f"master:{node_id}"), ""
            case _:
                return "", ""

    def _entry(self, details: Details, actor: tuple[str, str] | None = None) -> AuditEntry:
        """Build the audit log entry for this HTTP request.

        `actor` is a user and a credential to record instead of the request's sender.

        An unknown sender could put any text into a request. Its entry therefore has a user name or a project only if
        they exist. It has a target only on a webhook route: the name in the path, even if no such webhook exists.
        """
        request = self.request
        permission = self.route.permission
        user, credential = actor or _sender_of(request)
        request_project = project_named(request, request.get(CALLER, ANONYMOUS_CALLER))
        command_project = str(details.pop("project", ""))
        uses_request_project = permission in IN_PROJECT and request_project in self.directory.projects
        return AuditEntry(
            user=user or self._claimed_user(),
            credential=credential,
            address=address_of(request),
            project=request_project if uses_request_project else command_project,
            action=self.route.action,
            target=target_in(request.match_info) if user or permission is Permission.WEBHOOK else "",
            details=details,
        )

    def _claimed_user(self) -> str:
        name = self.request.get(CLAIMED_USER, "")
        return name if name in self.directory.accounts else ""


def _session(digest: str) -> str:
    return f"session {digest[:SHORT_ID_CHARS]}"


def _status_of(error: Exception) -> int:
    if isinstance(error, PistageError):
        return error.http_status
    return error.status if isinstance(error, web.HTTPException) else 500
