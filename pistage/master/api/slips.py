"""Refuses a change that has a slip: ignored, `?dry_run=1` would make a run, and `?tsak=a` cancel all of one.

Other unknown parameters are ignored, as those of a later version must be.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from aiohttp import web

from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import loads
from pistage.errors import Code, PistageError, closest_match
from pistage.master.web.http import Handler

_WITHOUT_EFFECT: Final = frozenset({"/api/v1/lint", "/api/v1/plan"})
#: By these other APIs are asked to change nothing.
_TRIALS: Final = frozenset({"dry", "dryrun", "noop", "preview", "simulate", "validateonly"})
_DENIALS: Final = frozenset({"0", "false", "no", "off"})
#: By these other routes are told to do less.
_NARROWING: Final = frozenset({"task", "step", "attempt", "version", "output"})
_SHORT_CHARS: Final = 3  # of names that resemble too many others


def names_in(summary: str) -> list[str]:
    """The query parameters that the documentation of a route names, as `?name=` or `&name=`."""
    return re.findall(r"[?&](\w+)=", summary)


@web.middleware
async def refuse_query_slips(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Middleware: PistageError `usage` for a change whose query has a slip."""
    match, path = request.match_info, request.path
    is_change = request.method not in {"GET", "HEAD"} and path.startswith("/api/") and path not in _WITHOUT_EFFECT
    if is_change and request.query_string and match.http_exception is None:
        for name, value in request.query.items():
            if hint := _hint_for(name, value, match.handler.__doc__ or ""):
                raise PistageError(Code.USAGE, f"?{name[:100]}= means nothing here; nothing was changed", hint=hint)
    return await handler(request)


def refuse_in_body(body: bytes, keys: Collection[str], hint: str) -> None:
    """PistageError `invalid` if the body of a route that takes none has one of these keys."""
    with suppress(UnreadableError):
        sent = loads(body)
        if isinstance(sent, dict) and (found := [key for key in keys if sent.get(key)]):
            raise PistageError(Code.INVALID, f"{found[0]}: there is no such key; nothing was changed", hint=hint)


def _hint_for(name: str, value: str, summary: str) -> str:
    """What to do instead; "" if the parameter is known, or harmless."""
    known, spelt = ["project", *names_in(summary)], re.sub(r"[-_]", "", name).lower()
    if name in known:
        return ""
    if (near := closest_match(name, known)) and (len(near) > _SHORT_CHARS or spelt == near):
        return f"did you mean ?{near}=?"
    if spelt in _TRIALS and value.lower() not in _DENIALS:
        return "leave it out to make the change; POST /api/v1/plan says what a definition would run"
    if f'"{name}":' in summary:
        return "send it in the JSON body"
    return "this route is for the whole; leave it out if that is meant" if name in _NARROWING else ""
