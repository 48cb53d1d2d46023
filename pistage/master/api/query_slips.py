"""Refuses a change whose query has a slip: ignored, `?dry_run=1` would make a run and `?tsak=a` cancel it all."""

from __future__ import annotations

import re
from typing import Final

from aiohttp import web

from pistage.errors import Code, PistageError, closest_match
from pistage.master.web.http import Handler

#: By these other APIs are asked to change nothing.
_TRIALS: Final = ("dry", "dry_run", "check", "noop", "preview", "simulate", "validate", "validate_only")
_TRIAL_HINT: Final = "leave it out to make the change; POST /api/v1/plan says what a definition would run"
#: These belong into the body.
_OF_BODY: Final = ("action", "with", "start_node", "priority", "failed", "from")


def names_in(summary: str) -> list[str]:
    """The query parameters that the documentation of a route names, as `?name=` or `&name=`."""
    return re.findall(r"[?&](\w+)=", summary)


@web.middleware
async def refuse_query_slips(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Middleware. Other unknown parameters are ignored, as those of a later version must be."""
    match = request.match_info
    is_change = request.method not in {"GET", "HEAD"} and request.path.startswith("/api/")
    if is_change and request.query_string and match.http_exception is None:
        known = ["project", *names_in(match.handler.__doc__ or "")]
        for name in request.query:
            if name not in known and (hint := _hint_for(name, known)):
                raise PistageError(Code.USAGE, f"?{name[:100]}= means nothing here; nothing was changed", hint=hint)
    return await handler(request)


def _hint_for(name: str, known: list[str]) -> str:
    if near := closest_match(name, known):
        return f"did you mean ?{near}=?"
    if name in _TRIALS or closest_match(name, _TRIALS):
        return _TRIAL_HINT
    return "send it in the JSON body" if name in _OF_BODY else ""
