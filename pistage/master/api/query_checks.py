"""Rejects modifying requests that have a misspelled or unsupported query parameter.

If such parameters were ignored, `?tsak=a` would cancel a whole run, and `?dry_run=1` would start a real one. Other
unknown parameters are ignored, for compatibility with later versions.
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
from pistage.master.api.declaration import Route
from pistage.master.web.http import Handler
from pistage.master.web.permissions import INTERNAL, Permission

#: Parameters that request a dry run in other APIs.
_DRY_RUNS: Final = frozenset({"dry", "dryrun", "noop", "preview", "simulate", "validateonly"})
#: Values that turn a dry run off, as in `?dry_run=false`. Such a request is harmless.
_DENIALS: Final = frozenset({"0", "false", "no", "off"})
#: Parameters with which some routes limit a request to part of a resource, such as one task of a run.
_NARROWING: Final = frozenset({"task", "step", "attempt", "version", "output"})
_SHORT_CHARS: Final = 3  # names up to this length resemble too many other names to be taken for typos


def with_query_check(route: Route, handler: Handler) -> Handler:
    """Wrap the handler of a modifying route so that it raises PistageError `usage` for a misspelled parameter."""
    if not route.is_change or route.permission in INTERNAL or route.permission is Permission.WEBHOOK:
        return handler  # other programs choose the query strings of these routes

    async def answer(request: web.Request) -> web.StreamResponse:
        if request.query_string:
            for name, value in request.query.items():
                if hint := _hint_for(name, value, route):
                    message = f"?{name[:100]}= is not a parameter of this route; nothing was changed"
                    raise PistageError(Code.USAGE, message, hint=hint)
        return await handler(request)

    return answer


def refuse_in_body(body: bytes, keys: Collection[str], hint: str) -> None:
    """Reject a request that sends options in a JSON body to a route that takes no body, where they would be ignored.

    Raise PistageError `invalid` if the body sets one of `keys`.
    """
    with suppress(UnreadableError):
        sent = loads(body)
        if not isinstance(sent, dict):
            return
        found = [key for key in keys if sent.get(key)]
        if found:
            raise PistageError(Code.INVALID, f"{found[0]}: there is no such key; nothing was changed", hint=hint)


def _hint_for(name: str, value: str, route: Route) -> str:
    """Return a hint on how to correct a query parameter, or "" if the parameter is known or harmless."""
    known = ["project", *route.query.split()]  # clients send their project with every request
    if name in known:
        return ""
    normalized = re.sub(r"[-_]", "", name).lower()
    near = closest_match(name, known)
    # A short name counts as the intended one only if the two differ in nothing but case, `-` and `_`.
    if near and (len(near) > _SHORT_CHARS or normalized == near):
        return f"did you mean ?{near}=?"
    if normalized in _DRY_RUNS and value.lower() not in _DENIALS:
        return "omit it to make the change; POST /api/v1/plan shows what a pipeline would run"
    if name in route.not_in_query.split():
        return "send it in the JSON body"
    return "this route has no such filter; omit it to affect everything" if name in _NARROWING else ""
