"""Makes the API read-only on a master that is running a test restore (a "trial" in identifiers)."""

from __future__ import annotations

from collections.abc import Sequence

from aiohttp import web
from aiohttp.typedefs import Middleware

from pistage.errors import Code, PistageError
from pistage.master.api.declaration import Route
from pistage.master.web.http import Handler
from pistage.master.web.permissions import Permission, Permissions, permission_for


def refuse_in_trial(routes: Sequence[Route], permissions: Permissions) -> Middleware:
    """Return middleware that rejects changes and agent requests during a test restore.

    Agents get `unavailable`, so that they try another master.
    """
    allowed = {route.handler: route.path for route in routes if route.is_in_trial or route.changes_nothing}

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        match = request.match_info
        is_of_agent = permission_for(request, permissions) in {Permission.AGENT, Permission.INVITATION}
        has_route = match.http_exception is None  # otherwise, as for a wrong method, only the path can be compared
        is_allowed = match.handler in allowed if has_route else request.path in allowed.values()
        is_forbidden_change = request.method not in {"GET", "HEAD"} and not is_allowed
        if is_of_agent or is_forbidden_change:
            raise PistageError(
                Code.UNAVAILABLE if is_of_agent else Code.CONFLICT,
                "this master is a test restore: it is read-only and runs nothing",
                hint="to work with the backup, stop the old masters and restore it without --trial",
            )
        return await handler(request)

    return middleware
