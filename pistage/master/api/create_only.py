"""The create-only condition of PUT requests: with `If-None-Match: *`, a request never replaces what exists."""

from __future__ import annotations

from aiohttp import hdrs, web

from pistage.errors import Code, PistageError


def is_create_only(request: web.Request) -> bool:
    """Return whether the request may only create its resource. Raise `usage` for any other condition in that header."""
    condition = request.headers.get(hdrs.IF_NONE_MATCH)
    if condition is None:
        return False
    if condition.strip() != "*":
        raise PistageError(Code.USAGE, "the header If-None-Match of a PUT request must be *", hint="* only creates")
    return True


def already_exists(noun: str, name: str) -> PistageError:
    """Return the refusal of a create-only request, such as "the queue 'gpu' already exists"."""
    return PistageError(
        Code.CONFLICT,
        f"the {noun} {name!r} already exists, and was not changed",
        hint=f"choose another name, or edit that {noun}",
    )
