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
    # Some routes are allowed although their method is not GET or HEAD. This maps their handlers to their paths.
    allowed = {route.handler: route.path for route in routes if route.is_in_trial or route.changes_nothing}

    def is_allowed(request: web.Request) -> bool:
        if request.method in {"GET", "HEAD"}:
            return True
        if request.match_info.http_exception is None:  # a route matches the request
            return request.match_info.handler in allowed
        # No route matches, for example because the method is wrong. On an allowed path, let the usual error report it.
        return request.path in allowed.values()

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        is_of_agent = permission_for(request, permissions) in {Permission.AGENT, Permission.INVITATION}
        if is_of_agent or not is_allowed(request):
            raise PistageError(
                Code.UNAVAILABLE if is_of_agent else Code.CONFLICT,
                "this master is a test restore: it is read-only and runs nothing",
                hint="to work with the backup, stop the old masters and restore it without --trial",
            )
        return await handler(request)

    return middleware
